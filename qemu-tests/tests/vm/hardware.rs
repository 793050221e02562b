//! Hardware that differs from a plain VM: many and late devices, thin and enlarged disks, and NIC offloads.

mod crowded;
mod native;
mod thin_disks;

use podium_qemu_tests::scenario::Rig;

/// A pod in the host's network, with the host's root directory at `/host`.
const HOST_POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: host}
spec:
  hostNetwork: true
  terminationGracePeriodSeconds: 1
  volumes: [{name: root, hostPath: {path: /}}]
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sleep, '1000000']
    securityContext: {privileged: true}
    volumeMounts: [{name: root, mountPath: /host}]
";

fn start_host_pod(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(HOST_POD)?;
    rig.wait_for_pods("default", &["host"])
}

fn run_on_host(rig: &Rig, script: &str) -> anyhow::Result<String> {
    rig.strict_shell("default", "host", script)
}
