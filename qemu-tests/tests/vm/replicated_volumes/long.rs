//! A new 4 GiB replicated volume: failover after its first fsync, a sparse rebuild, and the minimum of in-sync replicas.

use std::time::Instant;

use anyhow::{Context as _, ensure};
use podium_local_cluster::links::machine_name;
use podium_qemu_tests::postgres::Database;
use podium_qemu_tests::scenario::{ReplicaStatus, Rig};

const POD: &str = "ledger-0";
const CLAIM: &str = "data-ledger-0";

const LEDGER: &str = "
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: quick-rebuild}
provisioner: replicated.podium.dev
parameters: {rebuildAfterSeconds: '1'}
volumeBindingMode: WaitForFirstConsumer
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: ledger}
spec:
  selector: {matchLabels: {app: ledger}}
  template:
    metadata: {labels: {app: ledger}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: busybox
        command: [sleep, '1000000']
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {storageClassName: quick-rebuild, accessModes: [ReadWriteOnce], resources: {requests: {storage: 4Gi}}}
";

#[test]
fn new_volume_survives_power_loss_after_its_first_fsync() -> anyhow::Result<()> {
    let mut rig = Rig::boot(&Database::machines("vm-replicated-new")?)?;
    let result = fail_over(&mut rig).and_then(|sum| rebuild_and_enforce_minimum(&mut rig, &sum));
    result.with_context(|| rig.cluster.consoles())
}

/// Returns the checksum of the data.
fn fail_over(rig: &mut Rig) -> anyhow::Result<String> {
    rig.until("the driver", |rig| rig.kubectl.run(&["get", "sc", "replicated"]).map(Some))?;
    rig.apply(LEDGER)?;
    let primary = rig.until("the pod to be scheduled", |rig| rig.machine_of(POD).map(Some))?;
    let write =
        "head -c 65536 /dev/urandom >/data/first; md5sum /data/first; sync /data/first /data";
    let sum =
        rig.until("the first fsync", |rig| rig.strict_shell("default", POD, write).map(Some))?;
    rig.cluster.machine(primary).cut_power()?;
    let began = Instant::now();
    expect_data_away_from(rig, primary, &sum)?;
    println!("the data was read on another machine after {:.1?}", began.elapsed());
    rig.wait_for_volume(CLAIM, "the rebuild", |it| it.told["state"] == "Protected")?;
    println!("the lost replica was rebuilt after {:.1?}", began.elapsed());
    Ok(sum)
}

/// Loses the second original replica too. The rebuilt one may serve the pod only once it has a partner again.
fn rebuild_and_enforce_minimum(rig: &mut Rig, sum: &str) -> anyhow::Result<()> {
    let primary = rig.machine_of(POD)?;
    let is_erasing = |it: &ReplicaStatus| it.told["copies"][0]["state"] == "Erasing";
    let replicas =
        rig.wait_for_volume(CLAIM, "the lost replica to be dropped", is_erasing)?.in_sync;
    let spare = machine_name((0..3).find(|it| !replicas.contains(it)).context("no spare machine")?);
    rig.kubectl.run(&["cordon", &spare])?;
    rig.cluster.power_on()?;
    rig.wait_for_answers(&[0, 1, 2])?;
    rig.wait_for_ready(&[0, 1, 2])?;
    rig.wait_for_copies(CLAIM)?;
    rig.kubectl.run(&[
        "annotate",
        "replicatedvolumes",
        "--all",
        "podium.dev/min-in-sync-copies=2",
    ])?;
    rig.cluster.machine(primary).cut_power()?;
    rig.until("the mount to be rejected", |rig| {
        let events = rig.kubectl.run(&["get", "events"])?;
        ensure!(events.contains("1 of 2 are in sync, and minInSyncCopies is 2"), "{events}");
        Ok(Some(()))
    })?;
    rig.kubectl.run(&["uncordon", &spare])?;
    expect_data_away_from(rig, primary, sum)
}

fn expect_data_away_from(rig: &mut Rig, lost: u16, sum: &str) -> anyhow::Result<()> {
    let found = rig.until("the pod to run on another machine", |rig| {
        ensure!(rig.machine_of(POD)? != lost, "{}", rig.podium_volumes(&[])?);
        rig.strict_shell("default", POD, "md5sum /data/first").map(Some)
    })?;
    ensure!(found == sum, "{sum} became {found}");
    Ok(())
}
