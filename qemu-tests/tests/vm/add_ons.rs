//! Tests of the node features that add-ons rely on. Each pod in `fixtures/add-ons` succeeds only if its feature works.

mod long;

use std::time::{Duration, Instant};

use anyhow::ensure;
use podium_qemu_tests::scenario::{Rig, project};

/// Under emulation, Docker takes minutes to unpack and start.
const POD_TIMEOUT: Duration = Duration::from_secs(900);

/// Runs the pod of a fixture to its end, and deletes it.
pub(crate) fn run_pod(rig: &Rig, name: &str) -> anyhow::Result<()> {
    rig.apply(&std::fs::read_to_string(
        project().join(format!("qemu-tests/fixtures/add-ons/{name}.yaml")),
    )?)?;
    let (pod, started) = (format!("pod/{name}"), Instant::now());
    while rig
        .kubectl
        .run(&["wait", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=20s", &pod])
        .is_err()
    {
        ensure!(
            started.elapsed() < POD_TIMEOUT
                && rig.field("default", &pod, ".status.phase")? != "Failed",
            "{}\n{}",
            rig.kubectl.run(&["describe", &pod])?,
            rig.kubectl
                .run(&["logs", &pod, "--all-containers", "--ignore-errors"])
                .unwrap_or_default()
        );
    }
    rig.kubectl.run(&["delete", &pod]).map(drop)
}

pub(crate) fn unknown_handler_fails_on_the_node(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(
        "apiVersion: node.k8s.io/v1\nkind: RuntimeClass\nmetadata: {name: kata}\nhandler: kata",
    )?;
    let class = r#"--overrides={"spec": {"runtimeClassName": "kata"}}"#;
    rig.kubectl.run(&["run", "kata", "--image=busybox", class])?;
    rig.until("the event", |rig| {
        let events = rig.kubectl.run(&[
            "get",
            "events",
            "--field-selector=reason=FailedCreatePodSandBox",
        ])?;
        Ok(events.contains(r#"no runtime for the handler "kata""#).then_some(()))
    })?;
    ensure!(rig.field("default", "pod/kata", ".status.phase")? == "Pending");
    rig.kubectl.run(&["delete", "pod/kata"]).map(drop)
}
