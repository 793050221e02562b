//! Tests of `kubectl debug` for pods and nodes, in-place pod resize, and logs of deleted pods.

use anyhow::ensure;
use podium_qemu_tests::scenario::Rig;
use serde_json::json;

use super::expect_kubectl;

const TOOLS: &str = "--image=busybox --image-pull-policy=IfNotPresent --profile=general";

/// Runs a line in a `kubectl debug` shell and checks its output.
fn debug(rig: &Rig, what: &str, line: &str, words: &str) -> anyhow::Result<()> {
    let command = format!("debug {what} {TOOLS} -i -- sh");
    let said =
        rig.kubectl.feed(&command.split(' ').collect::<Vec<_>>(), &format!("{line}; exit\n"))?;
    ensure!(said.contains(words), "{command} does not say {words:?}:\n{said}");
    Ok(())
}

pub(super) fn a_pod_is_debugged_resized_and_heard_after_its_end(
    rig: &mut Rig,
) -> anyhow::Result<()> {
    let container = json!({
        "name": "c", "image": "busybox", "imagePullPolicy": "IfNotPresent",
        "command": ["sh", "-c", "echo range $(cat /proc/sys/net/ipv4/ip_local_port_range) in $(ls /all); exec sleep 54321"],
        "env": [{"name": "PART", "value": "mine"}],
        "volumeMounts": [{"name": "v", "mountPath": "/all"}, {"name": "v", "mountPath": "/part", "subPathExpr": "$(PART)"}],
        "resources": {"requests": {"cpu": "10m", "memory": "8Mi"}, "limits": {"memory": "64Mi"}},
    });
    let sysctls = json!([{"name": "net.ipv4.ip_local_port_range", "value": "40000 50000"}]);
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "patient"}, "spec": {
        "containers": [container], "volumes": [{"name": "v"}], "securityContext": {"sysctls": sysctls}, "terminationGracePeriodSeconds": 1,
    }});
    rig.apply(&pod.to_string())?;
    expect_kubectl(
        rig,
        &[("wait --for=condition=Ready pod/patient --timeout=300s", "condition met")],
    )?;
    debug(rig, "patient --target=c -c look", "ps", "sleep 54321")?;
    let limits = json!({"cpu": "900m", "memory": "48Mi"});
    let patch = json!({"spec": {"containers": [{"name": "c", "resources": {"limits": limits}}]}});
    let resize = format!("patch pod patient --subresource=resize -p {patch}");
    let commands = [
        ("logs patient -c look", "sleep 54321"),
        (resize.as_str(), "patched"),
        (
            "wait --for=jsonpath={.status.containerStatuses[0].resources.limits.memory}=48Mi pod/patient --timeout=300s",
            "condition met",
        ),
        (
            "exec patient -c c -- cat /sys/fs/cgroup/cpu.max /sys/fs/cgroup/memory.max",
            "90000 100000\n50331648",
        ),
        (
            "get pod patient -o jsonpath=restarts={.status.containerStatuses[0].restartCount}",
            "restarts=0",
        ),
        ("delete pod patient --timeout=300s", "deleted"),
    ];
    expect_kubectl(rig, &commands)?;
    let log = "get --raw /api/v1/namespaces/default/pods/patient/log?deleted=true&container=c";
    rig.until("the kept log", |rig| {
        expect_kubectl(rig, &[(log, "range 40000 50000 in mine")]).map(Some)
    })
}

pub(super) fn a_node_gets_a_shell(rig: &mut Rig) -> anyhow::Result<()> {
    debug(
        rig,
        "node/n1",
        "ps | grep -q '[k]threadd' && ls /host/var/log/pods",
        "default_node-debugger-n1-",
    )
}
