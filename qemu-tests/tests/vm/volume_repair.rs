//! The kernel records an error in a volume's file system, and e2fsck repairs it before the next mount.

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
const ERRORS: &str = "cat /sys/fs/ext4/loop*/errors_count";

#[test]
fn volume_with_a_recorded_error_is_repaired() -> anyhow::Result<()> {
    let rig = &mut Rig::boot(&blank("volume-repair")?)?;
    rig.until("the ServiceAccount", |rig| rig.apply(POD).map(Some))?;
    rig.wait_for_pods("default", &["user"])?;
    assert!(
        rig.strict_shell("default", "user", "ls -l /links/by-partuuid")?.contains("../../vda1")
    );
    rig.strict_shell(
        "default",
        "user",
        "echo kept > /data/file; sync; echo test | tee /sys/fs/ext4/loop*/trigger_fs_error",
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
    Ok(())
}
