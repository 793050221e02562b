//! Tests for tenant fair sharing, bin packing, image locality and rebalancing.

use std::time::Duration;

use podium_types::feature_annotations::REBALANCE;
use podium_types::kinds::core::namespace::WEIGHT;
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::objects;
use crate::{assert_at_rest, cluster};

/// Creates a namespace that requests twelve pods, the capacity of two nodes.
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
    ["a", "b", "c"].map(|name| cluster.api.cache().pod_counts(name).map(|(_, it)| it.ready).sum())
}

#[test]
fn tenant_borrows_idle_capacity_and_returns_it() {
    let mut cluster = cluster(2);
    for (name, weight, shares) in
        [("a", "1", [12, 0, 0]), ("b", "1", [6, 6, 0]), ("c", "2", [3, 3, 6])]
    {
        ask(&mut cluster, name, Some(weight));
        assert_eq!(running(&cluster), shares);
    }
    assert_eq!(cluster.event_messages("Preempted").len(), 12, "none in vain");
    assert_at_rest(&cluster);
}

#[test]
fn unweighted_namespace_is_exempt_from_fair_sharing() {
    for [first, second] in [[None, Some("9")], [Some("1"), None]] {
        let mut cluster = cluster(2);
        ask(&mut cluster, "a", first);
        ask(&mut cluster, "b", second);
        assert_eq!(running(&cluster), [12, 0, 0]);
    }
}

#[test]
fn bin_packing_scheduler_fills_one_node_before_the_next() {
    let mut cluster = cluster(3);
    let mut set = objects::replica_set("web", 6);
    set["spec"]["template"]["spec"] = objects::pod_spec("image:1", 500);
    set["spec"]["template"]["spec"]["schedulerName"] = json!("packing-scheduler");
    cluster.put(set);
    cluster.settle();
    assert_eq!(cluster.hosts(), ["n1", "n1", "n1", "n1", "n2", "n2"]);
}

#[test]
fn image_locality_is_preferred_but_does_not_dominate() {
    let mut cluster = cluster(2);
    let image = json!({"names": ["docker.io/library/image:1"], "sizeBytes": 1 << 30});
    cluster.patch(&objects::node_key("n2"), Some("status"), json!({"status": {"images": [image]}}));
    for (replicas, hosts) in [(1, &["n2"][..]), (2, &["n1", "n2"])] {
        cluster.put(objects::replica_set("web", replicas));
        cluster.settle();
        assert_eq!(cluster.hosts(), hosts);
    }
}

/// Runs five replicas on n1, then adds n2.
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
fn pods_rebalance_one_at_a_time_to_stable_new_node() {
    let mut cluster = lopsided(|_| {});
    assert_eq!([290, 15, 15, 1000].map(|seconds| moved_after(&mut cluster, seconds)), [0, 1, 2, 2]);
    assert_eq!(cluster.event_messages("Rebalanced").len(), 2);
    assert_at_rest(&cluster);
}

#[test]
fn rebalancer_respects_pdbs_local_storage_selectors_and_opt_out() {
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
        assert_eq!(
            (moved_after(&mut cluster, 400), cluster.event_messages("Rebalanced").len()),
            (0, 0)
        );
    }
}
