//! Tests of user namespaces, shared PID namespaces, image volumes and host ports on the shipped kernel. The shim's tests cover the details.

use anyhow::ensure;
use podium_qemu_tests::scenario::Rig;

const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: apart}
spec:
  hostUsers: false
  shareProcessNamespace: true
  terminationGracePeriodSeconds: 0
  volumes:
    - {name: tools, image: {reference: busybox, pullPolicy: Always}}
    - {name: pages, emptyDir: {}}
  containers:
    - name: web
      image: busybox
      imagePullPolicy: IfNotPresent
      command: [sh, -c, "echo hello > /pages/index.html; exec httpd -f -h /pages"]
      ports: [{containerPort: 80, hostPort: 8099}]
      volumeMounts: [{name: pages, mountPath: /pages}]
    - name: shell
      image: busybox
      imagePullPolicy: IfNotPresent
      command: [sleep, "1000000"]
      env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}]
      volumeMounts: [{name: pages, mountPath: /pages}, {name: tools, mountPath: /tools}]
"#;

/// Commands, each with the line that it prints.
const CHECKS: [(&str, &str); 6] = [
    // The node chooses one of the 4,096 ranges from 0x70000000 at random.
    (
        "read own host count < /proc/self/uid_map; printf '%s %x %s\\n' $own $((host & ~0x0fff0000)) $count",
        "0 70000000 65536",
    ),
    (
        "stat -L -c %u / /bin/sh /pages/index.html /tools/bin /var/run/secrets/kubernetes.io/serviceaccount/token | sort -u",
        "0",
    ),
    ("cat /proc/1/comm", "pause"),
    ("ps -o comm | grep -m 1 httpd", "httpd"),
    ("/tools/bin/busybox touch /tools/x 2>&1", "touch: /tools/x: Read-only file system"),
    ("grep -o favordynmods /proc/mounts", "favordynmods"),
];

pub(crate) fn a_pod_has_its_own_users_one_set_of_processes_an_image_volume_and_a_host_port(
    rig: &mut Rig,
) -> anyhow::Result<()> {
    rig.apply(POD)?;
    let ready = rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/apart", "--timeout=300s"]);
    ensure!(ready.is_ok(), "{}", rig.kubectl.run(&["describe", "pod", "apart"])?);
    let shell = |rig: &Rig, script: &str| {
        rig.kubectl.run(&["exec", "apart", "-c", "shell", "--", "sh", "-c", script])
    };
    let page = rig.until("the host port", |rig| shell(rig, "wget -qO- $NODE:8099").map(Some))?;
    ensure!(page.trim() == "hello", "the host port answers {page:?}");
    let said = shell(rig, &CHECKS.map(|(command, _)| command).join("; "))?;
    ensure!(said.lines().eq(CHECKS.map(|(_, line)| line)), "the pod says:\n{said}");
    rig.kubectl.run(&["delete", "pod", "apart", "--timeout=300s"]).map(drop)
}
