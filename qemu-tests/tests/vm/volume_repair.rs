//! Damaged file systems and hung disks.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use podium_local_cluster::disk::partition;
use podium_qemu_tests::scenario::volumes::{claim, tune_for_storage};
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, blank};

const POD: &str = r#"
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 32Mi}}}}
---
apiVersion: v1
kind: Pod
metadata: {name: user}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: shell
    image: busybox
    command: [sleep, "3600"]
    securityContext: {privileged: true}
    volumeMounts: [{name: data, mountPath: /data}, {name: links, mountPath: /links}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}, {name: links, hostPath: {path: /dev/disk}}]
"#;
const ERRORS: &str = "cat /sys/fs/ext4/dm-*/errors_count";

#[test]
fn volume_with_a_recorded_error_and_state_without_a_superblock_are_repaired() -> anyhow::Result<()>
{
    let rig = &mut Rig::boot(&blank("volume-repair")?)?;
    rig.until("the ServiceAccount", |rig| rig.apply(POD).map(Some))?;
    rig.wait_for_pods("default", &["user"])?;
    assert!(
        rig.strict_shell("default", "user", "ls -l /links/by-partuuid")?.contains("../../vda1")
    );
    rig.strict_shell(
        "default",
        "user",
        "echo kept > /data/file; sync; echo test | tee /sys/fs/ext4/dm-*/trigger_fs_error",
    )?;
    rig.until("the error", |rig| {
        Ok((rig.strict_shell("default", "user", ERRORS)? != "0").then_some(()))
    })?;

    rig.kubectl.run(&["delete", "pod/user", POD_LIMIT])?;
    rig.until("the volume to be closed", |rig| {
        Ok((!rig.podium(&["machine", "get", "n1", "mounts"])?.contains("pvc-")).then_some(()))
    })?;
    rig.apply(POD)?;
    rig.wait_for_pods("default", &["user"])?;
    assert_eq!(
        rig.strict_shell("default", "user", &format!("touch /data/new; cat /data/file; {ERRORS}"))?,
        "kept\n0"
    );
    wait_for_event(rig, "FileSystemRepaired", ".e2undo")?;

    rig.podium(&["volume", "repair", "data", "--yes"])?;
    rig.cluster.shut_down(Duration::from_secs(300))?;
    let disk = rig.cluster.machine(0).disk();
    File::options()
        .write(true)
        .open(&disk)?
        .write_all_at(&[0; 4096], partition(&disk, 1)?.start)?;
    rig.cluster.power_on()?;
    rig.wait_ready()?;
    wait_for_event(rig, "DiskRepair", "repaired the file system of /var; the undo file is /var/")?;
    rig.kubectl.run(&["delete", "pod/user", "--ignore-not-found", POD_LIMIT])?;
    rig.apply(POD)?;
    rig.wait_for_pods("default", &["user"])?;
    assert_eq!(rig.strict_shell("default", "user", "cat /data/file")?, "kept");
    rig.until("the requested repair", |rig| {
        let storage = rig.list("/apis/podium.dev/v1/allotments")?.remove(0);
        let request = &storage["metadata"]["annotations"]["podium.dev/repair"];
        Ok((storage["status"]["repair"]["request"] == *request).then_some(()))
    })
}

fn wait_for_event(rig: &mut Rig, reason: &str, words: &str) -> anyhow::Result<()> {
    let selector = format!("--field-selector=reason={reason}");
    rig.until(reason, |rig| {
        Ok(rig.kubectl.run(&["get", "events", &selector])?.contains(words).then_some(()))
    })
}

/// A writer that prefers `n2`.
const WRITER: &str = r#"---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: writer}
spec:
  selector: {matchLabels: {app: writer}}
  template:
    metadata: {labels: {app: writer}}
    spec:
      terminationGracePeriodSeconds: 1
      affinity: {nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [
        {weight: 100, preference: {matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [n2]}]}}]}}
      containers:
      - name: shell
        image: busybox
        command: [sh, -c, "while sleep 1; do date > /data/time; sync /data/time; done"]
        volumeMounts: [{name: data, mountPath: /data}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
"#;

/// Overwrites the group descriptors of the replica on `n2`.
const DAMAGE: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: damage}
spec:
  nodeName: n2
  restartPolicy: Never
  containers:
  - name: shell
    image: busybox
    command: [sh, -c, "yes | dd of=$(ls /files/*.ext4-copy) bs=4096 seek=257 count=1 conv=notrunc,fsync"]
    volumeMounts: [{name: files, mountPath: /files}]
  volumes: [{name: files, hostPath: {path: /var/lib/podium/volumes}}]
"#;

fn wait_for_writer(rig: &mut Rig, node: &str) -> anyhow::Result<()> {
    rig.until(&format!("the writer on {node}"), |rig| {
        Ok((rig.field("default", "pod/writer-0", ".spec.nodeName")? == node).then_some(()))
    })?;
    rig.wait_for_pods("default", &["writer-0"])
}

#[test]
fn replicated_volume_survives_a_damaged_replica_and_a_hung_disk() -> anyhow::Result<()> {
    const VOLUMES: &str = "/apis/podium.dev/v1/replicatedvolumes";
    let rig = &mut Rig::boot(&tune_for_storage(blank("volume-faults")?.with_workers(1)))?;
    rig.apply(&(claim("data", "replicated", "32Mi", "") + WRITER))?;
    wait_for_writer(rig, "n2")?;
    rig.strict_shell("default", "writer-0", "echo kept > /data/file")?;
    rig.kubectl.run(&["scale", "statefulset/writer", "--replicas=0"])?;
    rig.until("the volume to be closed", |rig| {
        Ok((rig.list(VOLUMES)?[0]["status"]["open"] != true).then_some(()))
    })?;
    rig.apply(DAMAGE)?;
    rig.kubectl.run(&[
        "wait",
        "--for=jsonpath={.status.phase}=Succeeded",
        "pod/damage",
        POD_LIMIT,
    ])?;
    rig.kubectl.run(&["scale", "statefulset/writer", "--replicas=1"])?;
    wait_for_writer(rig, "n2")?;
    wait_for_event(rig, "ReplicaDamaged", "damaged on n2")?;
    rig.wait_for_copies("data")?;

    rig.podium(&["volume", "discard-replica", "data", "--machine", "n1", "--yes"])?;
    rig.wait_for_copies("data")?;
    assert_eq!(rig.list(VOLUMES)?[0]["spec"]["lastCopy"], 3);

    rig.cluster.machine(1).stall_disk()?;
    wait_for_writer(rig, "n1")?;
    assert_eq!(rig.strict_shell("default", "writer-0", "cat /data/file")?, "kept");
    rig.cluster.machine(1).release_disk()?;
    rig.wait_for_copies("data").map(drop)
}
