use podium_types::object;
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::objects;
use crate::{assert_at_rest, cluster};

const HOST: &str = "kubernetes.io/hostname";
const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

fn term(app: &str, key: &str) -> Value {
    json!({"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": key})
}

fn web(cluster: &mut Cluster, replicas: i32, affinity: Value) {
    let mut set = objects::replica_set("web", replicas);
    set["spec"]["template"]["spec"]["affinity"] = affinity;
    cluster.put(set);
    cluster.settle();
    assert_at_rest(cluster);
}

#[test]
fn anti_affine_pods_get_separate_nodes_or_report_failure() {
    let mut cluster = cluster(3);
    web(&mut cluster, 5, json!({"podAntiAffinity": {REQUIRED: [term("web", HOST)]}}));
    assert_eq!(cluster.hosts(), ["", "", "n1", "n2", "n3"]);
    let why = "0/3 nodes are available: 3 node(s) didn't match pod anti-affinity rules.";
    assert_eq!(cluster.event_messages("FailedScheduling"), [why; 2]);
}

#[test]
fn anti_affinity_of_running_pod_applies_only_to_namespaces_it_selects() {
    for (reach, node) in [
        (json!({}), "n1"),
        (json!({"namespaces": ["default"]}), ""),
        (json!({"namespaceSelector": {}}), ""),
    ] {
        let (mut cluster, mut term, mut reach) = (cluster(1), term("a", HOST), reach);
        object::ensure_map(&mut term).append(object::ensure_map(&mut reach));
        cluster.put(objects::namespace("other"));
        let hermit = objects::within("other", objects::pod("hermit", "h", 100));
        cluster.make_with(hermit, json!({"affinity": {"podAntiAffinity": {REQUIRED: [term]}}}));
        cluster.settle();
        ["a", "b"].into_iter().for_each(|app| cluster.put(objects::pod(app, app, 100)));
        cluster.settle();
        assert_eq!(cluster.pod("a")["spec"]["nodeName"].as_str().unwrap_or_default(), node);
        assert_eq!(cluster.pod("b")["spec"]["nodeName"], "n1");
    }
}

#[test]
fn pod_affinity_waits_for_target_and_joins_its_domain() {
    let mut cluster = cluster(4);
    for (node, rack) in [("n1", "a"), ("n2", "b"), ("n3", "b")] {
        cluster.patch(
            &objects::node_key(node),
            None,
            json!({"metadata": {"labels": {"rack": rack}}}),
        );
    }
    web(&mut cluster, 4, json!({"podAffinity": {REQUIRED: [term("db", "rack")]}}));
    assert_eq!(cluster.hosts(), [""; 4]);
    cluster.make_with(objects::pod("db", "db", 100), json!({"nodeName": "n3"}));
    cluster.settle();
    assert_eq!(cluster.hosts(), ["n2", "n2", "n3", "n3", "n3"]);
}

#[test]
fn first_of_mutually_affine_pods_is_schedulable() {
    let mut cluster = cluster(3);
    web(&mut cluster, 4, json!({"podAffinity": {REQUIRED: [term("web", HOST)]}}));
    assert_eq!(cluster.hosts(), ["n1"; 4]);
}

#[test]
fn preferred_pod_affinity_outweighs_default_spreading() {
    for (kind, nodes) in
        [("podAffinity", ["n2", "n2", "n2"]), ("podAntiAffinity", ["n1", "n1", "n2"])]
    {
        let mut cluster = cluster(2);
        cluster.make_with(objects::pod("db", "db", 100), json!({"nodeName": "n2"}));
        let wish = json!({"weight": 1, "podAffinityTerm": term("db", HOST)});
        web(
            &mut cluster,
            2,
            json!({kind: {"preferredDuringSchedulingIgnoredDuringExecution": [wish]}}),
        );
        assert_eq!(cluster.hosts(), nodes);
    }
}
