//! Tests of sidecar container start and stop order.

use std::time::Duration;

use podium_pod_lifecycle::Phase;
use serde_json::json;

use super::fake_runtime::{Behaviour, Node, Script, pod};

/// Starts a pod in which the sidecar `proxy` is up after five seconds, `setup` then takes two, and `logs` and `main`
/// follow.
fn started(policy: &str, behaviours: &[(&str, Behaviour)]) -> Node {
    let mut pod = pod(&["proxy", "setup", "logs"], &["main"], policy);
    let init = &mut pod["spec"]["initContainers"];
    init[0]["restartPolicy"] = json!("Always");
    init[0]["startupProbe"] = json!({"tcpSocket": {"port": 80}, "initialDelaySeconds": 5});
    init[2]["restartPolicy"] = json!("Always");
    let all = behaviours.iter().cloned().chain([("setup", Behaviour::exit(2, 0))]);
    let containers = all.map(|(name, it)| (name.to_owned(), vec![it])).collect();
    let mut node = Node::new(pod, Script { containers, ..Script::default() });
    node.bind(Ok(()));
    node.run_until("running", |node| node.is_running("main"));
    node
}

fn starts(node: &Node, attempt: u32) -> Vec<(&str, u64)> {
    let starts = node.start_times.iter().filter(|(instance, _)| instance.attempt == attempt);
    starts.map(|(instance, at)| (&*instance.container, at.as_secs())).collect()
}

fn stop_signals(node: &Node) -> Vec<(&str, u64)> {
    let gentle = node.signals.iter().filter(|(_, _, force)| !force);
    gentle.map(|(at, instance, _)| (&*instance.container, at.as_secs())).collect()
}

fn stops_after(seconds: Option<u64>) -> Behaviour {
    Behaviour { stops_after: seconds.map(Duration::from_secs), ..Behaviour::default() }
}

#[test]
fn sidecars_start_in_order_even_after_reboot() {
    let mut node = started("Always", &[]);
    assert_eq!(starts(&node, 0), [("logs", 7), ("main", 7), ("proxy", 0), ("setup", 5)]);
    node.restart_agent();
    assert_eq!([node.condition("Initialized").0, node.condition("Ready").0], ["True", "True"]);
    node.reboot();
    node.run_for(Duration::from_secs(60));
    assert_eq!(starts(&node, 1), [("logs", 14), ("main", 14), ("proxy", 7), ("setup", 12)]);
}

#[test]
fn sidecars_stop_last_in_reverse_order() {
    let mut node =
        started("Always", &[("main", stops_after(Some(3))), ("logs", stops_after(Some(1)))]);
    node.delete(30);
    node.run_until("gone", |node| node.forgotten);
    assert_eq!(stop_signals(&node), [("main", 7), ("logs", 10), ("proxy", 11)]);
}

#[test]
fn sidecars_get_stop_signal_even_after_grace_period_expires() {
    let mut node = started("Always", &[("main", stops_after(None))]);
    node.delete(10);
    node.run_until("gone", |node| node.forgotten);
    assert_eq!(stop_signals(&node), [("main", 7), ("proxy", 17), ("logs", 17)]);
    assert_eq!(node.signals.iter().filter(|(_, _, force)| *force).count(), 1);
}

#[test]
fn sidecars_restart_and_do_not_affect_pod_phase() {
    let mut node =
        started("Never", &[("main", Behaviour::exit(20, 0)), ("logs", Behaviour::exit(1, 1))]);
    node.run_until("a crash loop", |node| node.waiting_reason("logs").is_some());
    assert_eq!([node.condition("Initialized").0, node.condition("Ready").0], ["True", "False"]);
    node.run_until("the end", |node| node.phase().is_terminal());
    assert_eq!((node.phase(), node.live_count()), (Phase::Succeeded, 0));
    assert_eq!(node.container("logs").restart_count, 2);
}
