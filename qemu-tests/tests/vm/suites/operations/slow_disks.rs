//! Tests for low-end disks: idle machines write little, and voters with failing disks step down. The disk theft test is in the bare-metal
//! suite, whose image supports a TPM.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::fault::Fault;
use podium_local_cluster::links::machine_name;
use podium_local_cluster::vm::Vm;
use podium_qemu_tests::scenario::{Rig, blank, client_on};
use podium_qemu_tests::timing::print_time;

use crate::suites::parameters;

const BYTES_A_DAY: u64 = 10_000_000;
/// Time for post-boot writes to finish: ext4's lazy inode table initialization and store compaction.
const SETTLES: Duration = Duration::from_secs(600);

/// Measures a voter and a worker with one pod. `PODIUM_IDLE_SECONDS` extends the measurement, to include less frequent writes.
#[test]
fn idle_machines_write_next_to_nothing() -> anyhow::Result<()> {
    let seconds = parameters::idle_seconds()?;
    let (span, budget) = (Duration::from_secs(seconds), BYTES_A_DAY * seconds / 86_400);
    let mut rig = Rig::boot(&blank("years-idle")?.with_workers(1))?;
    rig.apply(&client_on("client", "n2"))?;
    rig.wait_for_pods("default", &["client"])?;
    let written = |rig: &mut Rig| {
        let machines = rig.cluster.machines().iter_mut();
        machines.map(Vm::written_bytes).collect::<anyhow::Result<Vec<u64>>>()
    };
    let begun = Instant::now();
    let (mut since, mut before) = (begun, written(&mut rig)?);
    loop {
        std::thread::park_timeout(Duration::from_secs(1));
        let now = written(&mut rig)?;
        let bytes: Vec<u64> = now.iter().zip(&before).map(|(now, before)| now - before).collect();
        if bytes.iter().any(|it| *it > budget) {
            ensure!(begun.elapsed() < SETTLES, "still {bytes:?} bytes in {:?}", since.elapsed());
            (since, before) = (Instant::now(), now);
        } else if since.elapsed() >= span {
            ensure!(now.iter().all(|it| *it > 0), "nothing is counted");
            let after = (since - begun).as_secs();
            println!(
                "from {after}s after the pod's start, voter and worker write {bytes:?} bytes in {seconds}s"
            );
            return Ok(());
        }
    }
}

/// Uses three voters and a spare machine. The spare replaces the first voter whose disk fails. The second has no replacement, and the
/// cluster stays available.
#[test]
fn voters_with_dying_disks_step_back_and_say_so() -> anyhow::Result<()> {
    let mut rig = Rig::boot(&ClusterOptions { machines: 4, ..blank("years-dying")? })?;
    let told = a_slow_leader_gives_up_lead_and_seat(&mut rig)
        .and_then(|gone| a_leader_whose_disk_fails_says_so_at_last(&mut rig, gone));
    told.with_context(|| rig.cluster.consoles())
}

fn a_slow_leader_gives_up_lead_and_seat(rig: &mut Rig) -> anyhow::Result<u16> {
    let victim = rig.leader()?;
    let others: Vec<u16> = (0..4).filter(|it| *it != victim).collect();
    let voters = rig.voters()?;
    let witness = others.iter().find(|it| voters.contains(&machine_name(**it)));
    let witness = *witness.context("no other voter")?;
    rig.cluster.inject(&Fault::SlowDisk(victim, Some(1)))?;
    let (begun, mut count) = (Instant::now(), 0);
    rig.until("the slow disk to be taken for dying", |rig| {
        // Write more than the disk can handle before the next poll, so that it stays busy.
        for _ in 0..3 {
            count += 1;
            rig.write(witness, &format!("busy-{count}"))?;
        }
        says(rig, witness, victim, "StaysSlow")
    })?;
    print_time(rig, "a disk that stays slow is told", begun);
    rig.cluster.inject(&Fault::SlowDisk(victim, None))?;
    rig.wait_for_voters(&others)?;
    print_time(rig, "another has its seat", begun);
    ensure!(rig.leader()? != victim, "the machine with the failing disk is still the leader");
    // The machine has restarted as a worker, and its disk is fast again.
    says(rig, witness, victim, "StaysSlow")?
        .context("the disk condition was lost in the restart")?;
    Ok(victim)
}

fn a_leader_whose_disk_fails_says_so_at_last(rig: &mut Rig, gone: u16) -> anyhow::Result<()> {
    let victim = rig.leader()?;
    let witness = (0..4).find(|it| ![victim, gone].contains(it)).context("no other voter")?;
    let node = machine_name(victim);
    rig.apply(&format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: vandal, namespace: kube-system}}, spec: {{nodeName: {node},
          volumes: [{{name: sys, hostPath: {{path: /sys}}}}],
          containers: [{{name: shell, image: busybox, command: [sleep, '1000000'], securityContext: {{privileged: true}},
            volumeMounts: [{{name: sys, mountPath: /host}}]}}]}}}}"
    ))?;
    rig.wait_for_pods("kube-system", &["vandal"])?;
    // Trigger ext4's response to a disk error. The node may exit before it responds.
    let script = "for it in /host/fs/ext4/vd*; do echo dying > $it/trigger_fs_error; done";
    let (broken, begun) = (rig.shell("kube-system", "vandal", script), Instant::now());
    let told = rig.until("its last words", |rig| {
        rig.write(witness, &format!("after-{}", begun.elapsed().as_millis()))?;
        says(rig, witness, victim, "Errors")
    });
    told.with_context(|| format!("the script: {broken:?}"))?;
    print_time(rig, "a disk that fails is told", begun);
    rig.until("a write", |rig| Ok(rig.write(witness, "goes-on")?.then_some(())))?;
    let kubectl = rig.kubectl_of(witness)?;
    let troubles = kubectl.run(&["get", "troubles", "--all-namespaces", "--output=json"])?;
    ensure!(troubles.contains("the store cannot write to the node's disk"), "{troubles}");
    Ok(())
}

/// Checks whether a machine's Node has a failing-disk condition with this reason.
fn says(rig: &mut Rig, witness: u16, machine: u16, reason: &str) -> anyhow::Result<Option<()>> {
    let path = format!("/api/v1/nodes/{}", machine_name(machine));
    let node = rig.cluster.api_of(witness)?.get(&path)?.json()?;
    let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
    Ok(conditions.any(|it| it["type"] == "DiskFailing" && it["reason"] == reason).then_some(()))
}
