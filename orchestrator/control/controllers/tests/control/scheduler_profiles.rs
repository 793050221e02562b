//! Tests for scheduler profiles and extenders. The tests supply the extenders' responses.

use std::time::Duration;

use podium_controllers::scheduler::extenders::{
    ExtenderRequest, ExtenderScores, ExtenderVerb, Outcome,
};
use podium_types::step::Binding;
use podium_types::{Propagation, Step};
use serde_json::{Value, json};

use crate::{Cluster, assert_at_rest, cluster, objects};

const GPU: &str = "example.com/gpu";

fn profile(name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "podium.dev/v1", "kind": "SchedulerProfile", "metadata": {"name": name}, "spec": spec})
}

/// A cluster whose profile `mine` has a filter extender with these additional fields.
fn extended(nodes: usize, mut extender: Value) -> Cluster {
    let mut cluster = cluster(nodes);
    extender["name"] = json!("e");
    extender["clientConfig"] = json!({"url": "https://e.example"});
    extender["filterVerb"] = json!("filter");
    cluster.put(profile("mine", &json!({"extenders": [extender]})));
    cluster
}

fn make(cluster: &mut Cluster, name: &str, milli_cpu: u32, scheduler: &str) {
    cluster.make_with(objects::pod(name, name, milli_cpu), json!({"schedulerName": scheduler}));
    cluster.settle();
}

/// Takes the only pending extender request.
#[track_caller]
fn question(cluster: &mut Cluster, pod: &str) -> ExtenderRequest {
    let question = cluster.questions.pop().expect("a question");
    assert_eq!((&*question.pod.name, cluster.questions.len()), (pod, 0));
    question
}

fn advice(nodes: &[(&str, i64)]) -> Outcome {
    let nodes = nodes.iter().map(|(node, points)| ((*node).into(), *points)).collect();
    Outcome::Advised(ExtenderScores { nodes, reasons: [("too warm".to_owned(), 1)].into() })
}

#[track_caller]
fn answer(cluster: &mut Cluster, pod: &str, outcome: Outcome) {
    let question = question(cluster, pod);
    cluster.answer(question.answer(outcome));
}

fn node_of(cluster: &Cluster, pod: &str) -> String {
    cluster.pod(pod)["spec"]["nodeName"].as_str().unwrap_or_default().to_owned()
}

#[test]
fn pods_are_ignored_until_their_scheduler_profile_exists() {
    let mut cluster = cluster(3);
    let mut set = objects::replica_set("web", 5);
    set["spec"]["template"]["spec"] = objects::pod_spec("image:1", 500);
    set["spec"]["template"]["spec"]["schedulerName"] = json!("mine");
    cluster.put(set);
    cluster.settle();
    assert_eq!(cluster.hosts(), [""; 5]);
    assert_eq!(cluster.event_messages("FailedScheduling"), [Value::Null; 0]);
    cluster.put(profile("mine", &json!({"strategy": "MostAllocated"})));
    cluster.settle();
    assert_eq!(cluster.hosts(), ["n1", "n1", "n1", "n1", "n2"]);
    assert_at_rest(&cluster);
}

#[test]
fn profile_weights_apply_to_default_scheduler() {
    for (weights, hosts) in [(json!({}), ["n1", "n2"]), (json!({"images": 100}), ["n2", "n2"])] {
        let mut cluster = cluster(2);
        let image = json!({"names": ["docker.io/library/image:1"], "sizeBytes": 1 << 30});
        cluster.patch(
            &objects::node_key("n2"),
            Some("status"),
            json!({"status": {"images": [image]}}),
        );
        cluster.put(profile("default-scheduler", &json!({"weights": weights})));
        cluster.put(objects::replica_set("web", 2));
        cluster.settle();
        assert_eq!(cluster.hosts(), hosts);
    }
}

#[test]
fn extender_chooses_among_feasible_nodes_one_pod_at_a_time() {
    let mut cluster = extended(4, json!({}));
    make(&mut cluster, "large", 2000, "default-scheduler");
    make(&mut cluster, "a", 100, "mine");
    make(&mut cluster, "b", 100, "mine");
    let offered = ["n2", "n3", "n4"].map(std::sync::Arc::<str>::from);
    assert!(
        matches!(&cluster.questions[0].task, ExtenderVerb::Advise { nodes, .. } if *nodes == offered)
    );
    answer(&mut cluster, "a", advice(&[("n3", 0), ("n4", 1)]));
    answer(&mut cluster, "b", advice(&[("n3", 0), ("n4", 0)]));
    assert_eq!([node_of(&cluster, "a"), node_of(&cluster, "b")], ["n4", "n3"]);
    assert_eq!(cluster.questions, []);
    assert_at_rest(&cluster);
}

#[test]
fn hung_extender_blocks_only_its_pods_and_keeps_reservation() {
    let managed = json!([{"name": GPU, "ignoredByScheduler": true}]);
    let mut cluster = extended(1, json!({"managedResources": managed}));
    let mut pod = objects::pod("gpu", "gpu", 1000);
    pod["spec"]["containers"][0]["resources"] =
        json!({"requests": {"cpu": "1", GPU: "1"}, "limits": {GPU: "1"}});
    cluster.make_with(pod, json!({"schedulerName": "mine"}));
    cluster.settle();
    make(&mut cluster, "plain", 600, "mine");
    make(&mut cluster, "late", 600, "default-scheduler");
    assert_eq!(["gpu", "plain", "late"].map(|it| node_of(&cluster, it)), ["", "n1", ""]);
    answer(&mut cluster, "gpu", advice(&[("n1", 0)]));
    assert_eq!(node_of(&cluster, "gpu"), "n1", "no node says that it has one");
    assert!(cluster.unfinished().is_empty());
}

#[test]
fn extender_failure_is_reported_and_pod_is_retried_last() {
    let mut cluster = extended(1, json!({}));
    make(&mut cluster, "a", 100, "mine");
    make(&mut cluster, "b", 100, "mine");
    answer(&mut cluster, "a", advice(&[]));
    assert_eq!(
        cluster.event_messages("FailedScheduling"),
        ["0/1 nodes are available: 1 too warm."]
    );
    answer(&mut cluster, "b", Outcome::Failed("it is down".to_owned()));
    let condition = cluster.pod("b")["status"]["conditions"][0].take();
    assert_eq!([&condition["reason"], &condition["message"]], ["SchedulerError", "it is down"]);
    assert_eq!(cluster.questions, []);
    cluster.settle_for(Duration::from_secs(2));
    make(&mut cluster, "c", 100, "mine");
    let first = cluster.questions[0].pod.name.clone();
    for pod in [first.as_str(), "c", if first == "a" { "b" } else { "a" }] {
        answer(&mut cluster, pod, advice(&[("n1", 0)]));
    }
    assert_eq!(cluster.hosts(), ["n1"; 3]);
    assert_at_rest(&cluster);
}

#[test]
fn stale_extender_response_is_revalidated_or_dropped() {
    let mut cluster = extended(2, json!({}));
    make(&mut cluster, "a", 1500, "mine");
    make(&mut cluster, "other", 1500, "default-scheduler");
    answer(&mut cluster, "a", advice(&[("n2", 0)]));
    cluster.settle_for(Duration::from_millis(10));
    assert_eq!([node_of(&cluster, "a"), node_of(&cluster, "other")], ["", "n2"]);
    cluster.delete_pod("a");
    make(&mut cluster, "b", 100, "mine");
    answer(&mut cluster, "a", advice(&[("n1", 0)]));
    // The extender is removed while its request is in flight.
    let late = question(&mut cluster, "b");
    cluster.put(profile("mine", &json!({})));
    cluster.settle();
    cluster.answer(late.answer(advice(&[("n2", 0)])));
    assert_eq!(node_of(&cluster, "b"), "n1");
    assert_at_rest(&cluster);
}

#[test]
fn preemption_precedes_extender_call_and_reserves_capacity() {
    let mut cluster = extended(1, json!({}));
    let mut set = objects::replica_set("web", 1);
    set["spec"]["template"]["spec"] = objects::pod_spec("image:1", 1500);
    cluster.put(set);
    cluster.put(json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "high"}, "value": 9}));
    cluster.settle();
    let spec = json!({"schedulerName": "mine", "priorityClassName": "high"});
    let key = cluster.make_with(objects::pod("grand", "grand", 1500), spec);
    cluster.settle();
    answer(&mut cluster, "grand", advice(&[("n1", 0)]));
    assert_eq!(
        (node_of(&cluster, "grand"), cluster.event_messages("Preempted").len()),
        ("n1".to_owned(), 1)
    );
    cluster.delete(&key, Propagation::Background);
    cluster.settle();
    assert_eq!(cluster.hosts(), ["n1"]);
}

#[test]
fn pod_bound_by_extender_counts_as_scheduled_only_once_binding_is_observed() {
    let mut cluster = extended(2, json!({"bindVerb": "bind"}));
    make(&mut cluster, "a", 100, "mine");
    answer(&mut cluster, "a", advice(&[("n2", 0)]));
    assert!(
        matches!(&cluster.questions[0].task, ExtenderVerb::Bind { node, .. } if &**node == "n2")
    );
    answer(&mut cluster, "a", Outcome::Bound);
    cluster.settle_for(Duration::from_secs(12));
    assert_eq!(
        (node_of(&cluster, "a"), cluster.event_messages("FailedScheduling").len()),
        (String::new(), 1)
    );

    answer(&mut cluster, "a", advice(&[("n2", 0)]));
    let pod = objects::pod_key("default", "a");
    let pods = vec![Binding { pod, uid: String::new(), node: "n2".to_owned() }];
    cluster.call(Step::Bind { pods }).expect("bound");
    cluster.settle();
    answer(&mut cluster, "a", Outcome::Bound);
    assert_eq!(cluster.event_messages("Scheduled"), ["Successfully assigned default/a to n2"]);

    make(&mut cluster, "b", 100, "mine");
    answer(&mut cluster, "b", advice(&[("n2", 0)]));
    answer(&mut cluster, "b", Outcome::Ignored);
    assert_eq!(node_of(&cluster, "b"), "n2");
    assert_at_rest(&cluster);
}
