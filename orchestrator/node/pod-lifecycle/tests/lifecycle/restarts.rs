//! Tests of container restarts: restart rules, backoff annotations and node-initiated termination.

use std::sync::Arc;
use std::time::Duration;

use podium_pod_lifecycle::{Phase, PodEvent, Rejection};
use podium_types::kinds::core::pod::restart_delay::{FIRST, LONGEST};
use serde_json::{Value, json};

use super::fake_runtime::{Behaviour, Node, Script, pod};

const A_WHILE: Duration = Duration::from_secs(20);
const DISRUPTED: &str = "DisruptionTarget TerminationByKubelet";

fn running(pod: Value, behaviours: Vec<Behaviour>) -> Node {
    let containers = [("c".to_owned(), behaviours)].into();
    let mut node = Node::new(pod, Script { containers, ..Script::default() });
    node.bind(Ok(()));
    node.run_until("running", |node| node.is_running("c"));
    node
}

/// Returns the restart delay in seconds after each of these runs of a container.
fn waits(annotations: Value, runs: &[u64]) -> Vec<u64> {
    let crashes = runs.iter().map(|seconds| Behaviour::exit(*seconds, 1)).collect();
    let mut node = running(pod(&[], &["c"], "Always"), crashes);
    node.edit(|pod| pod["metadata"]["annotations"] = annotations);
    node.run_until("a crash loop", |node| node.waiting_reason("c").is_some());
    node.restart_agent();
    node.run_until("all runs", |node| node.start_times.len() > runs.len());
    let times: Vec<_> = node.start_times.values().map(Duration::as_secs).collect();
    times.windows(2).zip(runs).map(|(pair, ran)| pair[1] - pair[0] - ran).collect()
}

#[test]
fn pod_annotations_set_crash_backoff_bounds() {
    assert_eq!(waits(json!({FIRST: "2", LONGEST: "5"}), &[1; 5]), [0, 2, 4, 5, 5]);
    assert_eq!(waits(json!({LONGEST: "1"}), &[5; 3]), [0, 1, 1]);
    assert_eq!(waits(json!({FIRST: "900"}), &[1; 3]), [0, 900, 900]);
}

#[test]
fn healthy_run_shortens_crash_backoff() {
    assert_eq!(waits(json!({}), &[1, 1, 59, 60, 1, 1, 1]), [0, 10, 20, 0, 1, 2, 4]);
}

#[test]
fn restart_count_rises_with_the_run_that_it_counts() {
    let mut node = running(pod(&[], &["c"], "Always"), vec![Behaviour::exit(2, 1); 3]);
    node.run_until("the fourth run", |node| node.is_running("c") && node.start_times.len() == 4);
    let mut seen = Vec::new();
    for container in
        node.statuses.iter().flat_map(|status| status.container_statuses.iter().flatten())
    {
        let state = container.state.clone().unwrap_or_default();
        if let Some(terminated) = &state.terminated {
            assert_eq!(terminated.container_id, container.container_id);
        }
        let name = match state.waiting {
            Some(waiting) => waiting.reason.unwrap_or_default(),
            None if state.running.is_some() => "running".to_owned(),
            None => "terminated".to_owned(),
        };
        seen.push(format!("{} {name}", container.restart_count));
    }
    seen.dedup();
    let expected = "0 ContainerCreating, 0 running, 0 terminated, 1 running, 1 CrashLoopBackOff, \
                    2 running, 2 CrashLoopBackOff, 3 running";
    assert_eq!(seen.join(", "), expected);
}

#[test]
fn restart_rules_override_container_and_pod_policy() {
    for (operator, code, starts) in [("In", 42, 2), ("In", 1, 1), ("NotIn", 42, 1), ("NotIn", 0, 2)]
    {
        let mut pod = pod(&[], &["c"], "Always");
        let rule =
            json!({"action": "Restart", "exitCodes": {"operator": operator, "values": [42]}});
        pod["spec"]["containers"][0]["restartPolicy"] = json!("Never");
        pod["spec"]["containers"][0]["restartPolicyRules"] = json!([rule]);
        let mut node = running(pod, vec![Behaviour::exit(1, code), Behaviour::default()]);
        node.run_for(A_WHILE);
        assert_eq!((node.start_times.len(), node.phase().is_terminal()), (starts, starts == 1));
    }
}

/// Terminates a pod whose container exits with 0, then reboots. `is_reported` selects whether the API received the
/// status before the reboot.
fn ended_by(event: PodEvent, policy: &str, is_reported: bool) -> Node {
    let mut node = running(pod(&[], &["c"], policy), Vec::new());
    let before = Arc::clone(&node.pod);
    node.feed(event);
    node.run_for(A_WHILE);
    if !is_reported {
        node.pod = before;
        node.statuses.clear();
    }
    node.reboot();
    node.run_for(A_WHILE);
    node
}

#[test]
fn pod_interrupted_by_shutdown_restarts_or_fails_as_disrupted() {
    for is_reported in [true, false] {
        let shutdown = PodEvent::NodeStopping { limit: A_WHILE };
        let node = ended_by(shutdown.clone(), "OnFailure", is_reported);
        assert!(node.is_running("c") && node.extra_conditions().is_empty());
        let node = ended_by(shutdown, "Never", is_reported);
        assert_eq!((node.phase(), node.start_times.len()), (Phase::Failed, 1));
        assert_eq!(node.extra_conditions(), [DISRUPTED]);
    }
}

#[test]
fn evicted_pod_fails_and_is_marked_disrupted_unless_it_exceeded_its_own_limit() {
    let evicted = |message: &str, is_reported| {
        let verdict = Rejection { reason: "Evicted".to_owned(), message: message.to_owned() };
        let node = ended_by(PodEvent::Evicted(verdict), "Never", is_reported);
        assert_eq!(node.phase(), Phase::Failed);
        node.extra_conditions()
    };
    assert_eq!(evicted("The node was low on resource: inodes.", true), [DISRUPTED]);
    for is_reported in [true, false] {
        assert!(evicted("Container c exceeded its limit", is_reported).is_empty());
    }
}

#[test]
fn restart_all_containers_reruns_init_containers_and_siblings() {
    for (code, starts) in [(42, 6), (1, 3)] {
        let mut pod = pod(&["setup"], &["c", "sibling"], "Never");
        let rule = json!({"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}});
        pod["spec"]["containers"][0]["restartPolicy"] = json!("Never");
        pod["spec"]["containers"][0]["restartPolicyRules"] = json!([rule]);
        let containers = [
            ("setup".to_owned(), vec![Behaviour::exit(1, 0); 2]),
            ("c".to_owned(), vec![Behaviour::exit(5, code), Behaviour::default()]),
        ]
        .into();
        let mut node = Node::new(pod, Script { containers, ..Script::default() });
        node.bind(Ok(()));
        node.run_for(A_WHILE);
        assert_eq!((node.start_times.len(), node.phase()), (starts, Phase::Running));
    }
}
