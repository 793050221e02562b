//! Mutation tests: the invariant checks detect each injected bug.

use podium_controllers::planted_bugs::{Bug, plant};
use podium_types::{Propagation, Step};
use serde_json::json;

use crate::cluster;
use crate::support::invariants::Invariant;
use crate::support::objects::{self, deployment_key, pod_key};

fn broken_by(bug: Bug) -> Vec<Invariant> {
    let mut cluster = cluster(2);
    let mut web = objects::deployment("web", 3, "image:1");
    web["spec"]["strategy"] =
        json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}});
    cluster.put(web);
    let mut foreign = objects::pod("foreign", "web2", 10);
    foreign["metadata"]["ownerReferences"] = json!([{
        "apiVersion": "v1", "kind": "Node", "name": "n1", "controller": true,
        "uid": cluster.api.uid(&objects::node_key("n1")),
    }]);
    cluster.put(foreign);
    cluster.put(objects::pod("full", "full", 1500));
    cluster.settle();
    plant(Some(bug));
    let patch = json!({"spec": {"template": {"spec": objects::pod_spec("image:2", 100)}}});
    cluster.patch(&deployment_key("default", "web"), None, patch);
    cluster.put(objects::replica_set("web2", 1));
    let full = pod_key("default", "full");
    let uid = cluster.api.uid(&full);
    let propagation = Propagation::Background;
    cluster
        .call(Step::Delete { key: full, uid, grace_seconds: None, propagation })
        .expect("deleted");
    cluster.put(objects::pod("next1", "next", 1500));
    cluster.put(objects::pod("next2", "next", 1500));
    for _ in 0..500 {
        // The nodes are idle, and an injected bug may never converge.
        cluster.advance();
    }
    plant(None);
    cluster.broken().to_vec()
}

#[test]
fn invariants_detect_injected_double_binding() {
    let broken = broken_by(Bug::DoubleBind);
    assert!(broken.iter().any(|p| matches!(p, Invariant::BoundOnce(_))), "{broken:?}");
}

#[test]
fn invariants_detect_injected_max_surge_violation() {
    let broken = broken_by(Bug::ExceedSurge);
    assert!(broken.iter().any(|p| matches!(p, Invariant::WithinSurge(_))), "{broken:?}");
}

#[test]
fn invariants_detect_injected_adoption_of_another_controllers_pod() {
    let broken = broken_by(Bug::AdoptForeignPod);
    assert!(broken.iter().any(|p| matches!(p, Invariant::OwnerStays(_))), "{broken:?}");
}

#[test]
fn invariants_detect_overcommit_when_scheduler_ignores_terminating_pods() {
    let broken = broken_by(Bug::ForgetTerminatingPods);
    assert!(broken.iter().any(|p| matches!(p, Invariant::NodeNotOverfull(_))), "{broken:?}");
}

#[test]
fn invariants_hold_without_an_injected_bug() {
    // The control case, with no bug injected.
    plant(None);
    let mut cluster = cluster(2);
    cluster.put(objects::deployment("web", 3, "image:1"));
    cluster.settle();
    assert_eq!(cluster.broken(), []);
}
