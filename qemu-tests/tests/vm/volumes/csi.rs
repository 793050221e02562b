//! Tests of the host paths and mount propagation that CSI node plugins need. The agent's tests cover the protocol, and `make suite ONLY=volumes`
//! a complete driver.

use anyhow::ensure;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, Scenario};

pub(crate) const SCENARIOS: &[Scenario] = &[
    (
        "a_driver_finds_the_paths_that_its_manifest_names",
        a_driver_finds_the_paths_that_its_manifest_names,
    ),
    ("what_a_driver_mounts_reaches_a_pod", what_a_driver_mounts_reaches_a_pod),
    (
        "a_pod_whose_driver_is_missing_says_so_and_can_be_deleted",
        a_pod_whose_driver_is_missing_says_so_and_can_be_deleted,
    ),
];

/// A pod with the host mounts of a typical CSI node plugin, and a pod whose driver is not installed.
const PODS: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: csi, labels: {pod-security.kubernetes.io/enforce: privileged}}
---
apiVersion: v1
kind: Pod
metadata: {name: driver, namespace: csi}
spec:
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sleep, '1000000']
    securityContext: {privileged: true}
    volumeMounts:
    - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
    - {name: registration, mountPath: /registration}
    - {name: dev, mountPath: /dev}
    - {name: sys, mountPath: /sys}
    - {name: modules, mountPath: /lib/modules, readOnly: true}
    - {name: run, mountPath: /run/mount}
  volumes:
  - {name: kubelet, hostPath: {path: /var/lib/kubelet, type: Directory}}
  - {name: registration, hostPath: {path: /var/lib/kubelet/plugins_registry/, type: Directory}}
  - {name: dev, hostPath: {path: /dev, type: Directory}}
  - {name: sys, hostPath: {path: /sys}}
  - {name: modules, hostPath: {path: /lib/modules}}
  - {name: run, hostPath: {path: /run/mount}}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: absent.example.com}
spec: {attachRequired: false, volumeLifecycleModes: [Ephemeral]}
---
apiVersion: v1
kind: Pod
metadata: {name: waiting, namespace: csi}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: shell, image: busybox, imagePullPolicy: IfNotPresent, volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, csi: {driver: absent.example.com}}]
";

const READER: &str = "
apiVersion: v1
kind: PersistentVolume
metadata: {name: csi-mounted}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Mi}
  storageClassName: csi-mounted
  local: {path: /var/lib/kubelet/plugins/test}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [n1]}]}]}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: csi}
spec: {storageClassName: csi-mounted, volumeName: csi-mounted, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: reader, namespace: csi}
spec:
  restartPolicy: Never
  hostUsers: false
  securityContext: {runAsUser: 1000, fsGroup: 2000}
  containers:
  - {name: shell, image: busybox, imagePullPolicy: IfNotPresent, command: [cat, /data/row], volumeMounts: [{name: data, mountPath: /data, subPath: part}]}
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
";

fn kubectl(rig: &Rig, arguments: &[&str]) -> anyhow::Result<String> {
    Ok(rig.kubectl_in("csi", arguments)?.trim().to_owned())
}

fn a_driver_finds_the_paths_that_its_manifest_names(rig: &mut Rig) -> anyhow::Result<()> {
    rig.until("the pods", |rig| rig.apply(PODS).map(Some))?;
    rig.wait_for_pods("csi", &["driver"])?;
    // Disks that are attached later appear only in the machine's own /dev.
    let script = "test -d /var/lib/kubelet/pods; test -c /dev/null; test -d /sys/block; \
        awk '$2 == \"/dev\" {kind = $3} END {print kind}' /proc/mounts";
    let kind = rig.strict_shell("csi", "driver", script)?;
    ensure!(kind == "devtmpfs", "its /dev is a {kind}");
    Ok(())
}

fn what_a_driver_mounts_reaches_a_pod(rig: &mut Rig) -> anyhow::Result<()> {
    let mount = "cd /var/lib/kubelet/plugins; mkdir test; mount -t tmpfs disk test; \
        umask 077; mkdir test/part; echo mounted > test/part/row";
    rig.strict_shell("csi", "driver", mount)?;
    rig.apply(READER)?;
    kubectl(rig, &["wait", "--for=jsonpath={.status.phase}=Succeeded", POD_LIMIT, "pod/reader"])?;
    let row = kubectl(rig, &["logs", "reader"])?;
    ensure!(row == "mounted", "the pod has read {row:?}");
    kubectl(rig, &["delete", "pod/reader"])?;
    rig.strict_shell("csi", "driver", "cd /var/lib/kubelet/plugins; umount test; rmdir test")
        .map(drop)
}

fn a_pod_whose_driver_is_missing_says_so_and_can_be_deleted(rig: &mut Rig) -> anyhow::Result<()> {
    let why = "driver name absent.example.com not found in the list of registered CSI drivers";
    let message = "jsonpath={.status.containerStatuses[0].state.waiting.message}";
    rig.until("the pod's reason", |rig| {
        Ok(kubectl(rig, &["get", "pod/waiting", "-o", message])?.contains(why).then_some(()))
    })?;
    let all =
        ["pod/waiting", "pod/driver", "pvc/data", "pv/csi-mounted", "csidriver/absent.example.com"];
    kubectl(rig, &[&["delete", POD_LIMIT], &all[..]].concat()).map(drop)
}
