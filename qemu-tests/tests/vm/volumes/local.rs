//! Tests of the `local` StorageClass: size limits, expansion, snapshots, block mode and deletion.

use anyhow::ensure;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, Scenario};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("a_full_local_volume_harms_no_other", a_full_local_volume_harms_no_other),
    ("a_local_volume_grows_under_load", a_local_volume_grows_under_load),
    ("a_local_snapshot_is_restored", a_local_snapshot_is_restored),
    ("local_files_go_with_their_claims", local_files_go_with_their_claims),
];

/// A namespace with three PVCs of the default StorageClass.
const STAGE: &str = r"
apiVersion: v1
kind: Namespace
metadata: {name: local, labels: {pod-security.kubernetes.io/enforce: privileged}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: small, namespace: local}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: local}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 32Mi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: raw, namespace: local}
spec: {accessModes: [ReadWriteOnce], volumeMode: Block, resources: {requests: {storage: 4Mi}}}
";

const PODS: &str = r"
apiVersion: v1
kind: Pod
metadata: {name: writer, namespace: local, labels: {has: claims}}
spec:
  terminationGracePeriodSeconds: 1
  restartPolicy: Never
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    securityContext: {capabilities: {drop: [ALL]}}
    command: [sh, -ec, 'while true; do dd if=/dev/zero of=/data/load bs=64k count=1 conv=fsync 2>/dev/null; echo >> /data/rounds; sleep 0.1; done']
    volumeMounts: [{name: small, mountPath: /small}, {name: data, mountPath: /data}]
    volumeDevices: [{name: raw, devicePath: /dev/raw}]
  volumes:
  - {name: small, persistentVolumeClaim: {claimName: small}}
  - {name: data, persistentVolumeClaim: {claimName: data}}
  - {name: raw, persistentVolumeClaim: {claimName: raw}}
---
apiVersion: v1
kind: Pod
metadata: {name: files, namespace: local}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - {name: shell, image: busybox, imagePullPolicy: IfNotPresent, command: [sleep, '1000000'], volumeMounts: [{name: files, mountPath: /files}]}
  volumes: [{name: files, hostPath: {path: /var/lib/podium/volumes, type: DirectoryOrCreate}}]
";

const SNAPSHOT: &str = r"
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {name: monday, namespace: local}
spec: {source: {persistentVolumeClaimName: data}}
";

const RESTORE: &str = r"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: restored, namespace: local}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 512Mi}}
  dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: monday}
---
apiVersion: v1
kind: Pod
metadata: {name: reader, namespace: local, labels: {has: claims}}
spec:
  restartPolicy: Never
  securityContext: {runAsUser: 1000}
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sh, -ec, 'cat /data/day; fallocate -l 400M /data/large']
    volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: restored}}]
";

/// Creates the shared objects if needed, because any scenario may run first.
fn stage(rig: &mut Rig) -> anyhow::Result<()> {
    if rig.kubectl_in("local", &["get", "pod", "writer"]).is_ok() {
        return Ok(());
    }
    rig.apply(STAGE)?;
    rig.until("the namespace's account", |rig| rig.apply(PODS).map(Some))?;
    rig.wait_for_pods("local", &["writer", "files"])
}

fn a_full_local_volume_harms_no_other(rig: &mut Rig) -> anyhow::Result<()> {
    stage(rig)?;
    let script = "dd if=/dev/zero of=/small/all bs=1M count=17 2>&1 | grep -c 'No space left'
        dd if=/dev/zero of=/data/some bs=1M count=4 conv=fsync 2>/dev/null
        echo raw | dd of=/dev/raw conv=fsync 2>/dev/null; head -n 1 /dev/raw; blockdev --getsize64 /dev/raw";
    let said = rig.strict_shell("local", "writer", script)?;
    ensure!(said == "1\nraw\n4194304", "{said}");
    Ok(())
}

fn a_local_volume_grows_under_load(rig: &mut Rig) -> anyhow::Result<()> {
    stage(rig)?;
    let more = r#"{"spec": {"resources": {"requests": {"storage": "320Mi"}}}}"#;
    rig.kubectl_in("local", &["patch", "pvc/data", "pvc/raw", "-p", more])?;
    let grown = "--for=jsonpath={.status.capacity.storage}=320Mi";
    rig.kubectl_in("local", &["wait", grown, "pvc/data", "pvc/raw", POD_LIMIT])?;
    // The writer pod exits on its first failed write.
    let script = "fallocate -l 250M /data/large; rm /data/large; rm /data/rounds
        until test -s /data/rounds; do sleep 0.1; done; blockdev --getsize64 /dev/raw";
    let said = rig.strict_shell("local", "writer", script)?;
    ensure!(said == (320 << 20).to_string(), "{said}");
    Ok(())
}

fn a_local_snapshot_is_restored(rig: &mut Rig) -> anyhow::Result<()> {
    stage(rig)?;
    rig.strict_shell("local", "writer", "echo monday > /data/day")?;
    rig.apply(SNAPSHOT)?;
    rig.kubectl_in(
        "local",
        &["wait", "--for=jsonpath={.status.readyToUse}=true", "volumesnapshot/monday", POD_LIMIT],
    )?;
    rig.strict_shell("local", "writer", "echo tuesday > /data/day; sync /data/day")?;
    rig.apply(RESTORE)?;
    let phase = rig.until("the reader's end", |rig| {
        let phase = rig.field("local", "pod/reader", ".status.phase")?;
        Ok(Some(phase).filter(|it| it == "Succeeded" || it == "Failed"))
    })?;
    let said = rig.kubectl_in("local", &["logs", "reader"])?;
    ensure!(phase == "Succeeded" && said == "monday\n", "{phase}: {said}");
    Ok(())
}

fn local_files_go_with_their_claims(rig: &mut Rig) -> anyhow::Result<()> {
    stage(rig)?;
    let allotments = rig.list("/apis/podium.dev/v1/allotments")?;
    let ours = allotments
        .iter()
        .filter(|it| it["spec"]["claim"].as_str().is_some_and(|it| it.starts_with("local/")));
    let names: Vec<&str> = ours.filter_map(|it| it["metadata"]["name"].as_str()).collect();
    let before = rig.strict_shell("local", "files", "ls /files")?;
    ensure!(
        names.len() >= 3 && names.iter().all(|name| before.contains(name)),
        "{names:?} in {before}"
    );
    rig.kubectl_in("local", &["delete", "pods", "-l", "has=claims", "--wait=false"])?;
    rig.kubectl_in("local", &["delete", "pvc,volumesnapshot", "--all", POD_LIMIT])?;
    rig.until("the PersistentVolumes to be deleted", |rig| {
        let left = rig.kubectl.run(&["get", "pv", "-o=name"])?;
        Ok((!names.iter().any(|name| left.contains(name))).then_some(()))
    })?;
    let kept = rig.strict_shell("local", "files", "ls /files")?;
    let mut of_claims = names.iter().filter(|name| name.starts_with("pvc-"));
    ensure!(of_claims.all(|name| kept.contains(name)), "the trash lacks one of {names:?}: {kept}");
    rig.podium(&["trash", "purge", "--all", "--yes"])?;
    rig.until("the volumes' end", |rig| {
        let left = rig.kubectl.run(&["get", "allotments,pv", "-o=name"])?;
        Ok((!names.iter().any(|name| left.contains(name))).then_some(()))
    })?;
    let after = rig.strict_shell(
        "local",
        "files",
        "ls /files /files/open; cat /sys/block/loop*/loop/backing_file 2>/dev/null || true",
    )?;
    ensure!(!names.iter().any(|name| after.contains(name)), "{after}");
    rig.kubectl.run(&["delete", "namespace", "local", "--wait=false"]).map(drop)
}
