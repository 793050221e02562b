use std::time::Duration;

use podium_types::k8s::api::core::v1::Pod;
use podium_types::k8s::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use podium_types::kinds::resources;
use podium_types::{ObjectKey, Propagation, Step};
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::objects;
use crate::{assert_at_rest, cluster};

fn budget(amounts: &Value) -> Value {
    let mut budget = json!({
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {"selector": {"matchLabels": {"app": "web"}}},
    });
    for (field, amount) in amounts.as_object().expect("amounts") {
        budget["spec"][field] = amount.clone();
    }
    budget
}

fn status(cluster: &Cluster) -> PodDisruptionBudgetStatus {
    let (_, budget) = cluster.api.typed::<PodDisruptionBudget>().remove(0);
    budget.status.expect("a status")
}

/// The PDB's expected, desired healthy and currently healthy pods, and its allowed disruptions.
fn counts(cluster: &Cluster) -> [i32; 4] {
    let status = status(cluster);
    let all = [
        status.expected_pods,
        status.desired_healthy,
        status.current_healthy,
        status.disruptions_allowed,
    ];
    all.map(Option::unwrap_or_default)
}

#[test]
fn pdb_status_is_computed_from_desired_replicas() {
    let mut cluster = cluster(1);
    cluster.put(objects::replica_set("web", 4));
    cluster.put(budget(&json!({"maxUnavailable": "30%"})));
    cluster.settle();
    // 30 % of four are rounded up.
    assert_eq!(counts(&cluster), [4, 2, 4, 2]);
    let changed = budget(&json!({"minAvailable": 4, "maxUnavailable": null}));
    cluster.patch(&objects::key_of(&changed), None, changed);
    cluster.settle();
    assert_eq!(counts(&cluster), [4, 4, 4, 0]);
    let conditions = status(&cluster).conditions.expect("conditions");
    assert_eq!((&*conditions[0].status, &*conditions[0].reason), ("False", "InsufficientPods"));
    assert_at_rest(&cluster);
}

#[test]
fn pdb_counts_deleted_pod_as_unhealthy_until_replaced() {
    let mut cluster = cluster(1);
    cluster.put(objects::replica_set("web", 2));
    cluster.put(budget(&json!({"minAvailable": 1})));
    cluster.settle();
    assert_eq!(counts(&cluster), [2, 1, 2, 1]);
    let pods = cluster.api.typed::<Pod>();
    let key: ObjectKey = pods[0].0.clone();
    let uid = cluster.api.uid(&key);
    let propagation = Propagation::Background;
    cluster.call(Step::Delete { key, uid, grace_seconds: None, propagation }).expect("deleted");
    cluster.settle_controllers();
    assert_eq!(counts(&cluster)[2..], [1, 0]);
    cluster.settle();
    assert_eq!(counts(&cluster)[2..], [2, 1]);
    assert_at_rest(&cluster);
}

#[test]
fn pdb_disrupted_pod_entry_expires() {
    let mut cluster = cluster(1);
    cluster.put(objects::replica_set("web", 2));
    cluster.put(budget(&json!({"minAvailable": 1})));
    cluster.settle();
    let pods = cluster.api.typed::<Pod>();
    let name = pods[0].0.name.clone();
    let key = ObjectKey::new(resources::POD_DISRUPTION_BUDGETS, "default", "web");
    let evicted = json!({name: podium_types::time::print_time(cluster.now().wall)});
    cluster.patch(&key, Some("status"), json!({"status": {"disruptedPods": evicted}}));
    cluster.settle_controllers();
    assert_eq!(counts(&cluster)[2..], [1, 0]);
    cluster.settle_for(Duration::from_secs(121));
    assert_eq!(counts(&cluster)[2..], [2, 1]);
    assert_eq!(status(&cluster).disrupted_pods, None);
}
