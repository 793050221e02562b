use std::time::Duration;

use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::Event;
use podium_types::kind::resources;
use podium_types::{Propagation, Step};
use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::objects::{self, namespace_key, pod_key};
use crate::{assert_at_rest, cluster};

fn delete(cluster: &mut Cluster, key: ObjectKey) {
    let uid = cluster.api.uid(&key);
    let propagation = Propagation::Background;
    cluster.call(Step::Delete { key, uid, grace_seconds: None, propagation }).expect("deleted");
}

#[test]
fn namespace_defaults_are_created_and_restored() {
    let mut cluster = cluster(0);
    let account = ObjectKey::new(resources::SERVICE_ACCOUNTS, "default", "default");
    let ca = ObjectKey::new(resources::CONFIG_MAPS, "default", "kube-root-ca.crt");
    assert!(cluster.api.get(&account).is_some());
    assert_eq!(cluster.api.get(&ca).expect("the CA")["data"], json!({"ca.crt": "PEM"}));
    delete(&mut cluster, account.clone());
    cluster.patch(&ca, None, json!({"data": {"ca.crt": "forged", "more": "x"}}));
    cluster.settle();
    assert!(cluster.api.get(&account).is_some());
    assert_eq!(cluster.api.get(&ca).expect("the CA")["data"], json!({"ca.crt": "PEM"}));
    assert_at_rest(&cluster);
}

#[test]
fn namespace_deletion_removes_pods_first() {
    let mut cluster = cluster(1);
    cluster.put(objects::namespace("shop"));
    cluster.put(objects::within("shop", objects::deployment("web", 2, "image:1")));
    cluster.put(objects::within("shop", objects::service("web", "web")));
    cluster.put(json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s", "namespace": "shop"},
    }));
    cluster.settle();
    delete(&mut cluster, namespace_key("shop"));
    cluster.pass(Duration::from_secs(5));
    let secret = ObjectKey::new(resources::SECRETS, "shop", "s");
    for choice in 0..4000 {
        cluster.turn(choice * 5 % 64);
        let pods = cluster.api.list(&resources::PODS).len();
        assert!(pods == 0 || cluster.api.get(&secret).is_some(), "the secret went before the pods");
    }
    cluster.settle();
    assert!(cluster.api.get(&namespace_key("shop")).is_none());
    assert_at_rest(&cluster);
}

/// `kubectl delete -f` of KEDA's manifests deletes their namespace, and then each object in it.
#[test]
fn contents_of_a_deleted_namespace_remain_for_five_seconds() {
    let mut cluster = cluster(0);
    cluster.put(objects::namespace("shop"));
    cluster.settle();
    delete(&mut cluster, namespace_key("shop"));
    cluster.settle_for(Duration::from_secs(3));
    let account = ObjectKey::new(resources::SERVICE_ACCOUNTS, "shop", "default");
    assert!(cluster.api.get(&account).is_some());
    cluster.settle_for(Duration::from_secs(2));
    assert!(cluster.api.get(&namespace_key("shop")).is_none());
}

#[test]
fn deletion_time_in_the_future_does_not_delay_namespace_deletion() {
    let mut cluster = cluster(0);
    cluster.put(objects::namespace("shop"));
    delete(&mut cluster, namespace_key("shop"));
    cluster.api.clock().set_forward(jiff::SignedDuration::from_hours(-1));
    cluster.settle();
    assert!(cluster.api.get(&namespace_key("shop")).is_none());
}

#[test]
fn terminating_namespace_reports_remaining_finalizers() {
    let mut cluster = cluster(1);
    cluster.put(objects::namespace("shop"));
    let mut stuck = objects::within("shop", objects::pod("stuck", "a", 10));
    stuck["metadata"]["finalizers"] = json!(["example.com/hold"]);
    cluster.put(stuck);
    cluster.settle();
    delete(&mut cluster, namespace_key("shop"));
    cluster.pass(Duration::from_secs(5));
    for choice in 0..1000 {
        cluster.turn(choice * 5 % 64);
    }
    let found = cluster.api.get(&namespace_key("shop")).expect("still there");
    let conditions = found["status"]["conditions"].as_array().expect("conditions");
    let message = |kind: &str| {
        let condition = conditions.iter().find(|condition| condition["type"] == kind);
        condition.map(|c| (c["status"].clone(), c["message"].clone())).expect("the condition")
    };
    assert_eq!(message("NamespaceFinalizersRemaining").0, "True");
    assert_eq!(
        message("NamespaceFinalizersRemaining").1,
        "Some content in the namespace has finalizers remaining: example.com/hold in 1 resource instances"
    );
    cluster.patch(&pod_key("shop", "stuck"), None, json!({"metadata": {"finalizers": null}}));
    cluster.settle();
    assert!(cluster.api.get(&namespace_key("shop")).is_none());
}

#[test]
fn events_are_removed_an_hour_after_they_last_occurred() {
    let mut cluster = cluster(1);
    cluster.put(objects::pod("a", "a", 10));
    cluster.settle();
    assert_eq!(cluster.api.typed::<Event>().len(), 1);
    cluster.settle_for(Duration::from_secs(3590));
    assert_eq!(cluster.api.typed::<Event>().len(), 1);
    cluster.settle_for(Duration::from_secs(20));
    assert_eq!(cluster.api.typed::<Event>().len(), 0);
    assert_at_rest(&cluster);
}
