//! Tests of updates to running pods: ephemeral containers and in-place resize.

use std::time::Duration;

use podium_pod_lifecycle::{Phase, PodEvent, Rejection};
use serde_json::{Value, json};

use super::fake_runtime::{Behaviour, Node, Script, pod};

const A_WHILE: Duration = Duration::from_secs(20);

fn debug(node: &mut Node, names: &[&str]) {
    let added: Value = names.iter().map(|name| json!({"name": name, "image": "tools:1"})).collect();
    node.edit(|pod| pod["spec"]["ephemeralContainers"] = added);
    node.run_for(A_WHILE);
}

#[test]
fn ephemeral_containers_run_once_and_do_not_affect_the_pod() {
    let ends = [("c", Behaviour::exit(100, 0)), ("d1", Behaviour::exit(1, 1))];
    let containers = ends.map(|(name, it)| (name.to_owned(), vec![it])).into();
    let mut node =
        Node::new(pod(&[], &["c"], "OnFailure"), Script { containers, ..Script::default() });
    node.bind(Ok(()));
    debug(&mut node, &["d1"]);
    debug(&mut node, &["d1", "d2"]);
    node.restart_agent();
    node.run_for(A_WHILE);
    assert_eq!(["c", "d1", "d2"].map(|it| node.is_running(it)), [true, false, true]);
    assert_eq!(node.condition("Ready").0, "True");
    node.run_until("the end", |node| node.phase().is_terminal());
    assert_eq!((node.phase(), node.live_count(), node.start_times.len()), (Phase::Succeeded, 0, 3));
}

#[test]
fn ephemeral_container_starts_while_an_init_container_hangs() {
    let mut node = Node::new(pod(&["i"], &["c"], "Always"), Script::default());
    node.bind(Ok(()));
    debug(&mut node, &["d"]);
    assert_eq!(["i", "c", "d"].map(|it| node.is_running(it)), [true, false, true]);
    node.reboot();
    node.run_for(A_WHILE);
    assert_eq!(["i", "c", "d"].map(|it| node.is_running(it)), [true, false, false]);
}

/// A pod whose container requests one core and 1Gi, and restarts on memory resize.
fn sized() -> Node {
    let mut pod = pod(&[], &["c"], "OnFailure");
    let container = &mut pod["spec"]["containers"][0];
    container["resources"] = json!({"requests": {"cpu": "1", "memory": "1Gi"}});
    container["resizePolicy"] =
        json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
    let mut node = Node::new(pod, Script::default());
    node.bind(Ok(()));
    node.run_for(A_WHILE);
    node
}

fn resize(node: &mut Node, name: &str, amount: &str) {
    node.edit(|pod| pod["spec"]["containers"][0]["resources"]["requests"][name] = json!(amount));
    node.run_for(Duration::from_secs(1));
}

/// The container's allocated amount, applied amount and restart count.
fn size(node: &Node, name: &str) -> Value {
    let it = json!(node.container("c"));
    json!([it["allocatedResources"][name], it["resources"]["requests"][name], it["restartCount"]])
}

#[test]
fn resize_restarts_container_only_as_resize_policy_requires() {
    let mut node = sized();
    for (name, amount, restarts) in
        [("cpu", "2", 0), ("memory", "1024Mi", 0), ("memory", "2Gi", 1), ("memory", "3Gi", 2)]
    {
        resize(&mut node, name, amount);
        assert_eq!(size(&node, name), json!([amount, amount, restarts]));
        assert!(
            node.is_running("c") && node.extra_conditions().is_empty(),
            "{:?}",
            node.extra_conditions()
        );
    }
}

#[test]
fn deferred_resize_is_not_applied_after_crash_or_reboot() {
    let mut node = sized();
    node.script.resize_rejection =
        Some(Rejection { reason: "Deferred".to_owned(), message: String::new() });
    resize(&mut node, "cpu", "8");
    node.kill_container("c");
    node.run_for(A_WHILE);
    node.reboot();
    node.run_for(A_WHILE);
    assert_eq!(size(&node, "cpu"), json!(["1", "1", 2]));
    assert_eq!(node.extra_conditions(), ["PodResizePending Deferred"]);
    resize(&mut node, "cpu", "1");
    assert!(node.extra_conditions().is_empty());
    resize(&mut node, "cpu", "8");
    node.feed(PodEvent::ResizeAdmission(Ok(())));
    node.run_for(A_WHILE);
    assert_eq!((size(&node, "cpu"), node.extra_conditions()), (json!(["8", "8", 2]), Vec::new()));
}

#[test]
fn failed_resize_is_reported_and_retried() {
    let mut node = sized();
    node.script.resize_fails = Some("no".to_owned());
    resize(&mut node, "cpu", "2");
    node.restart_agent();
    node.run_for(A_WHILE);
    assert_eq!(size(&node, "cpu"), json!(["2", "1", 0]));
    assert_eq!(node.extra_conditions(), ["PodResizeInProgress Error"]);
    node.script.resize_fails = None;
    node.run_for(A_WHILE);
    assert_eq!((size(&node, "cpu"), node.extra_conditions()), (json!(["2", "2", 0]), Vec::new()));
}
