//! Volume lifecycle test with an in-cluster CSI driver (`fixtures/csi/driver.py`). A voter runs the controller plugin. Two workers receive
//! only the objects that their volumes need, and one of them fails.

use std::time::Instant;

use anyhow::{Context as _, ensure};
use podium_local_cluster::links::machine_name;
use podium_local_cluster::registry::content;
use podium_qemu_tests::client_compat::wheels;
use podium_qemu_tests::scenario::{Rig, blank, project};

const NAMESPACE: &str = "csi-test";
const DRIVER: &str = include_str!("../../../../fixtures/csi/driver.yaml");

/// An unprivileged database that can write only through its `fsGroup`.
const DATABASE: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {storageClassName: test, accessModes: [ReadWriteOnce], resources: {requests: {storage: 4Mi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext: {runAsUser: 1000, runAsGroup: 1000, fsGroup: 2000}
      containers:
      - {name: shell, image: busybox, imagePullPolicy: IfNotPresent, command: [sleep, '1000000'], volumeMounts: [{name: data, mountPath: /data}]}
      volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
";

const SNAPSHOT: &str = "
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {name: before}
spec: {volumeSnapshotClassName: test, source: {persistentVolumeClaimName: data}}
";

/// A pod with a generic ephemeral volume.
const READER: &str = "
apiVersion: v1
kind: Pod
metadata: {name: reader}
spec:
  restartPolicy: Never
  containers:
  - {name: shell, image: busybox, imagePullPolicy: IfNotPresent, command: [cat, /data/row], volumeMounts: [{name: data, mountPath: /data}]}
  volumes:
  - name: data
    ephemeral:
      volumeClaimTemplate:
        spec:
          storageClassName: test
          accessModes: [ReadWriteOnce]
          resources: {requests: {storage: 8Mi}}
          dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: before}
";

const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

#[test]
fn a_csi_driver_serves_and_outlives_its_node() -> anyhow::Result<()> {
    let mut rig = Rig::boot(&blank("disks-csi")?.with_workers(2))?;
    life(&mut rig).with_context(|| {
        let logs = kubectl(&rig, "logs -l app=driver --prefix --tail=40 --ignore-errors");
        let events = kubectl(&rig, "get events");
        format!("{}\n{}", logs.unwrap_or_default(), events.unwrap_or_default())
    })
}

fn life(rig: &mut Rig) -> anyhow::Result<()> {
    install(rig)?;
    let begun = Instant::now();
    create(rig, DATABASE)?;
    let (pod, first) = database(rig, 0)?;
    println!("from claim to Running: {:.1}s", begun.elapsed().as_secs_f64());
    let disk = format!("configmap/{}", rig.field(NAMESPACE, "pvc/data", ".spec.volumeName")?);
    write(rig, &pod, &disk, "first")?;
    grow(rig, &pod, first)?;

    create(rig, SNAPSHOT)?;
    until(rig, "volumesnapshot/before", ".status.readyToUse", "true")?;
    write(rig, &pod, &disk, "second")?;
    create(rig, READER)?;
    until(rig, "pod/reader", ".status.phase", "Succeeded")?;
    let restored = kubectl(rig, "logs reader")?;
    ensure!(restored == "first", "the snapshot has {restored:?}");
    kubectl(rig, "delete pod/reader volumesnapshot/before")?;

    let second = lose(rig, first)?;
    kubectl(rig, "delete deployment/db")?;
    until(rig, &disk, ".data.node", "")?;
    let (a, b) = (machine_name(first), machine_name(second));
    let wanted = format!(
        "create attach@{a} stage@{a} publish@{a} expand expand@{a} detach attach@{b} stage@{b} publish@{b} \
         unpublish@{a} unstage@{a} unpublish@{b} unstage@{b} detach"
    );
    let history = rig.field(NAMESPACE, &disk, ".data.history")?.replace("machine-", "");
    ensure!(history == wanted, "the driver was asked\n  {history}\nand not\n  {wanted}");
    kubectl(rig, "delete pvc/data")?;
    until(rig, "pv,volumeattachments,volumesnapshotcontents", ".items[*].metadata.name", "")?;
    let logs = kubectl(rig, "logs -l app=driver --tail=-1")?;
    ensure!(!logs.contains("VIOLATION"), "the driver has refused calls");
    Ok(())
}

fn install(rig: &mut Rig) -> anyhow::Result<()> {
    let cache = rig.cluster.layout().cache();
    let image = content::python(&cache, "library/csi-driver")?
        .with("usr/lib/python3/dist-packages", &wheels(&cache.join("csi-h2"), "h2")?)?
        .with("driver.py", &project().join("qemu-tests/fixtures/csi/driver.py"))?;
    rig.cluster.registry().context("a registry")?.push(&image)?;
    // The snapshot CRDs are installed shortly after bootstrap.
    rig.until("the driver's manifests", |rig| rig.apply(DRIVER).map(Some))?;
    for node in ["n2", "n3"] {
        let id = format!("machine-{node}");
        until(rig, &format!("csinode/{node}"), ".spec.drivers[*].nodeID", &id)?;
    }
    Ok(())
}

/// Expands the PVC online and checks the size that the node reports.
fn grow(rig: &mut Rig, pod: &str, machine: u16) -> anyhow::Result<()> {
    kubectl(rig, r#"patch pvc/data -p {"spec":{"resources":{"requests":{"storage":"8Mi"}}}}"#)?;
    until(rig, "pvc/data", ".status.capacity.storage", "8Mi")?;
    let seen = rig.strict_shell(NAMESPACE, pod, "df -Pk /data | awk 'END {print $2}'")?;
    ensure!(seen == "8192", "the pod has {seen} KiB");
    let page = format!("get --raw /api/v1/nodes/{}/proxy/stats/summary", machine_name(machine));
    rig.until("the claim in the node's summary", |rig| {
        let summary: serde_json::Value = serde_json::from_str(&kubectl(rig, &page)?)?;
        let mut volumes =
            summary["pods"].as_array().into_iter().flatten().map(|it| &it["volume"][0]);
        let is_it = |it: &&serde_json::Value| it["pvcRef"]["name"] == "data";
        Ok(volumes.find(is_it).filter(|it| it["capacityBytes"] == 8 << 20).map(drop))
    })
}

/// Powers off the database's machine until another has the volume, and returns that other machine.
fn lose(rig: &mut Rig, machine: u16) -> anyhow::Result<u16> {
    let (name, begun) = (machine_name(machine), Instant::now());
    rig.cluster.machine(machine).cut_power()?;
    until(
        rig,
        &format!("node/{name}"),
        r#".status.conditions[?(@.type=="Ready")].status"#,
        "Unknown",
    )?;
    let attached = rig.field(NAMESPACE, "volumeattachments", ".items[*].spec.nodeName")?;
    ensure!(
        attached.contains(&name),
        "nobody has said that {name} is off, and it has lost its volume"
    );
    kubectl(rig, &format!("taint node {name} {OUT_OF_SERVICE}=nodeshutdown:NoExecute"))?;
    let (pod, heir) = database(rig, machine)?;
    println!("from the power cut to Running elsewhere: {:.1}s", begun.elapsed().as_secs_f64());
    let row = rig.strict_shell(NAMESPACE, &pod, "cat /data/row")?;
    ensure!(row == "second", "the database finds {row:?}");
    rig.cluster.machine(machine).power_on()?;
    kubectl(rig, &format!("taint node {name} {OUT_OF_SERVICE}-"))?;
    until(rig, &format!("node/{name}"), ".status.volumesInUse[*]", "")?;
    Ok(heir)
}

/// Waits until the database runs on a machine other than `not_on`, and returns its pod and machine.
fn database(rig: &mut Rig, not_on: u16) -> anyhow::Result<(String, u16)> {
    rig.until("the database", |rig| {
        let pods = rig.list("/api/v1/namespaces/csi-test/pods?labelSelector=app%3Ddb")?;
        Ok(pods.iter().filter(|pod| pod["status"]["phase"] == "Running").find_map(|pod| {
            let machine = (0..3).find(|it| pod["spec"]["nodeName"] == machine_name(*it))?;
            let name = pod["metadata"]["name"].as_str()?.to_owned();
            (machine != not_on).then_some((name, machine))
        }))
    })
}

/// Writes a row, and waits until the driver has it.
fn write(rig: &mut Rig, pod: &str, disk: &str, row: &str) -> anyhow::Result<()> {
    rig.strict_shell(NAMESPACE, pod, &format!("printf {row} > /data/row"))?;
    until(rig, disk, ".data.files", &format!(r#"{{"row": "{row}"}}"#))
}

fn kubectl(rig: &Rig, line: &str) -> anyhow::Result<String> {
    let arguments: Vec<&str> = line.split(' ').collect();
    Ok(rig.kubectl_in(NAMESPACE, &arguments)?.trim().to_owned())
}

fn create(rig: &Rig, manifest: &str) -> anyhow::Result<()> {
    rig.kubectl.feed(&["-n", NAMESPACE, "create", "-f", "-"], manifest).map(drop)
}

fn until(rig: &mut Rig, object: &str, path: &str, wanted: &str) -> anyhow::Result<()> {
    rig.until(&format!("{path} of {object} to be {wanted:?}"), |rig| {
        let found = rig.field(NAMESPACE, object, path)?;
        ensure!(found == wanted, "unexpected value {found:?}");
        Ok(Some(()))
    })
}
