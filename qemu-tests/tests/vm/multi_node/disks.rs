//! Disk failure tests: the cluster stays available when one disk is corrupt or full, and that machine recovers.

use anyhow::{Context as _, ensure};
use podium_local_cluster::disk::flip_bits_where;
use podium_local_cluster::fault::Fault;
use podium_local_cluster::links::machine_name;
use podium_qemu_tests::register_clients::read_what_was_written;
use podium_qemu_tests::scenario::{FILL, POD_LIMIT, Rig, Scenario, WAIT_TIMEOUT};

use super::ALL;

pub(crate) const SCENARIOS: [Scenario; 2] = [
    ("a flipped bit in a log is repaired from the others", a_flipped_bit_is_repaired),
    ("a full disk stops one machine alone, until there is room", a_full_disk_stops_one_alone),
];

/// Returns a follower, so that an election does not mask the fault.
fn follower(rig: &mut Rig) -> anyhow::Result<u16> {
    let leader = rig.leader()?;
    ALL.into_iter().find(|machine| *machine != leader).context("a follower")
}

fn a_flipped_bit_is_repaired(rig: &mut Rig) -> anyhow::Result<()> {
    const MARKER: &str = "a-record-that-rots-on-one-disk";
    rig.wait_for_answers(&ALL)?;
    // The log is encrypted, so the record is identified by its length.
    let filling = "x".repeat(0xb000);
    let object = format!(
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: rot}}\ndata: {{key: {MARKER}, filling: {filling}}}\n"
    );
    rig.kubectl.feed(&["create", "-f", "-"], &object)?;
    let victim = follower(rig)?;
    // The entry is on all disks once every machine has served a later read.
    read_what_was_written(&mut rig.cluster, &ALL, 1, WAIT_TIMEOUT)?;
    rig.cluster.inject(&Fault::PowerOff(victim))?;
    // Matches a frame's length, any checksum, and the tag of a version 3 entry.
    let is_it = |head: &[u8]| matches!(head, [_, 0xb0..=0xb7, 0, 0, _, _, _, _, 2, 3]);
    let flipped = flip_bits_where(&rig.cluster.machine(victim).disk(), 10, is_it)?;
    ensure!(flipped > 0, "the record is not on {}'s disk", machine_name(victim));
    rig.cluster.inject(&Fault::PowerOn(victim))?;
    rig.wait_for_line(victim, &["damaged; replicating without voting"])?;
    rig.wait_for_line(victim, &["the log is repaired"])?;
    rig.wait_for_answers(&ALL)?;
    let kubectl = rig.kubectl_of(victim)?;
    let read = kubectl.run(&["get", "configmap", "rot", "-o", "jsonpath={.data.key}"])?;
    ensure!(read == MARKER, "{read}");
    rig.kubectl.run(&["delete", "configmap", "rot"]).map(|_| ())
}

/// A pod that fills its node's disk with fallocate. Its system priority exempts it from eviction.
fn filler(machine: u16) -> String {
    let node = machine_name(machine);
    format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: filler}}
spec:
  nodeName: {node}
  priorityClassName: system-node-critical
  tolerations: [{{operator: Exists}}]
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sleep, '1000000']
    volumeMounts: [{{name: state, mountPath: /fill}}]
  volumes:
  - {{name: state, emptyDir: {{}}}}
"
    )
}

fn a_full_disk_stops_one_alone(rig: &mut Rig) -> anyhow::Result<()> {
    rig.wait_for_answers(&ALL)?;
    let victim = follower(rig)?;
    let others: Vec<u16> = ALL.into_iter().filter(|machine| *machine != victim).collect();
    rig.apply(&filler(victim))?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/filler", POD_LIMIT])?;
    let full = rig.kubectl.run(&["exec", "filler", "--", "sh", "-c", FILL])?;
    println!("{}: {}", machine_name(victim), full.trim());
    ensure!(full.split_whitespace().nth(3) == Some("0"), "the disk is not full: {full}");
    read_what_was_written(&mut rig.cluster, &others, 50, WAIT_TIMEOUT)
        .context("the others do not go on")?;
    // The machine's own API server may be unavailable now, but a running shell still works.
    rig.until("room again", |rig| {
        let empty = ["exec", "filler", "--", "sh", "-c", "rm -f /fill/*"];
        Ok(rig.kubectl.run(&empty).ok())
    })?;
    rig.wait_for_answers(&ALL)?;
    read_what_was_written(&mut rig.cluster, &ALL, 5, WAIT_TIMEOUT)
        .context("it does not come back")?;
    rig.kubectl.run(&["delete", "pod", "filler", "--now", POD_LIMIT]).map(|_| ())
}
