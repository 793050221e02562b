//! How the room of a cluster is shared: between tenants, between nodes, and anew when a node comes.

use std::time::Duration;

use podium_types::feature_annotations::REBALANCE;
use podium_types::kinds::core::namespace::WEIGHT;
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::objects;
use crate::{assert_at_rest, cluster};

/// A namespace that asks for twelve pods; two nodes have room for as many.
fn ask(cluster: &mut Cluster, name: &str, weight: Option<&str>) {
    let mut namespace = objects::namespace(name);
    podium_types::object::set_annotation(&mut namespace, WEIGHT, weight);
    cluster.put(namespace);
    cluster.settle();
    let mut set = objects::within(name, objects::replica_set("web", 12));
    set["spec"]["template"]["spec"] = objects::pod_spec("image:1", 333);
    cluster.put(set);
    cluster.scramble(|_| {});
}

fn running(cluster: &Cluster) -> [usize; 3] {
    ["a", "b", "c"].map(|name| cluster.api.world().tallies(name).map(|(_, it)| it.ready).sum())
}

#[test]
fn a_tenant_uses_what_others_leave_and_gives_it_back() {
    let mut cluster = cluster(2);
    for (name, weight, shares) in
        [("a", "1", [12, 0, 0]), ("b", "1", [6, 6, 0]), ("c", "2", [3, 3, 6])]
    {
        ask(&mut cluster, name, Some(weight));
        assert_eq!(running(&cluster), shares);
    }
    assert_eq!(cluster.told("Preempted").len(), 12, "none in vain");
    assert_at_rest(&cluster);
}

#[test]
fn a_namespace_without_a_weight_neither_yields_nor_takes() {
    for [first, second] in [[None, Some("9")], [Some("1"), None]] {
        let mut cluster = cluster(2);
        ask(&mut cluster, "a", first);
        ask(&mut cluster, "b", second);
        assert_eq!(running(&cluster), [12, 0, 0]);
    }
}

#[test]
fn packing_fills_one_node_after_the_other() {
    let mut cluster = cluster(3);
    let mut set = objects::replica_set("web", 6);
    set["spec"]["template"]["spec"] = objects::pod_spec("image:1", 500);
    set["spec"]["template"]["spec"]["schedulerName"] = json!("packing-scheduler");
    cluster.put(set);
    cluster.settle();
    assert_eq!(cluster.hosts(), ["n1", "n1", "n1", "n1", "n2", "n2"]);
}

#[test]
fn a_node_that_has_the_image_comes_first_and_does_not_get_all() {
    let mut cluster = cluster(2);
    let image = json!({"names": ["docker.io/library/image:1"], "sizeBytes": 1 << 30});
    cluster.patch(&objects::node_key("n2"), Some("status"), json!({"status": {"images": [image]}}));
    for (replicas, hosts) in [(1, &["n2"][..]), (2, &["n1", "n2"])] {
        cluster.put(objects::replica_set("web", replicas));
        cluster.settle();
        assert_eq!(cluster.hosts(), hosts);
    }
}

/// Five replicas are on n1 when n2 comes.
fn lopsided(change: impl FnOnce(&mut Value)) -> Cluster {
    let (mut cluster, mut web) = (cluster(1), objects::deployment("web", 5, "image:1"));
    change(&mut web);
    cluster.put(web);
    cluster.settle_for(Duration::from_secs(5));
    let mut node = objects::node("n2", 2000, 20);
    node["status"]["conditions"][0]["lastTransitionTime"] = cluster.now().time().into();
    cluster.put(node);
    cluster
}

fn moved_after(cluster: &mut Cluster, seconds: u64) -> usize {
    cluster.settle_for(Duration::from_secs(seconds));
    cluster.hosts().iter().filter(|host| *host == "n2").count()
}

#[test]
fn pods_are_spread_again_one_by_one_when_a_machine_has_stayed() {
    let mut cluster = lopsided(|_| {});
    assert_eq!([290, 15, 15, 1000].map(|seconds| moved_after(&mut cluster, seconds)), [0, 1, 2, 2]);
    assert_eq!(cluster.told("Rebalanced").len(), 2);
    assert_at_rest(&cluster);
}

#[test]
fn budgets_files_selectors_and_a_word_keep_pods_where_they_are() {
    let mut budgeted = lopsided(|_| {});
    budgeted.put(json!({
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "web", "namespace": "default"},
        "spec": {"minAvailable": 5, "selector": {"matchLabels": {"app": "web"}}},
    }));
    let with = |field: &str, value| lopsided(|web| web["spec"]["template"]["spec"][field] = value);
    for mut cluster in [
        budgeted,
        with("volumes", json!([{"name": "v", "emptyDir": {}}])),
        with("nodeSelector", json!({"kubernetes.io/hostname": "n1"})),
        lopsided(|web| web["metadata"]["annotations"][REBALANCE] = json!("false")),
    ] {
        assert_eq!((moved_after(&mut cluster, 400), cluster.told("Rebalanced").len()), (0, 0));
    }
}
