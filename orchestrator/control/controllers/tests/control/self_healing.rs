use std::time::Duration;

use podium_types::ObjectKey;
use podium_types::feature_annotations::{ROLL_BACK, ROLL_ON_CHANGE};
use podium_types::kind::resources::{CONFIG_MAPS, REPLICA_SETS};
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::objects;
use crate::{assert_at_rest, cluster};

const USED: &str = "/spec/volumes/0/configMap/name";

fn configure(cluster: &mut Cluster, kind: &str, value: &str) {
    let metadata = json!({"name": "settings", "namespace": "default"});
    cluster
        .put(json!({"apiVersion": "v1", "kind": kind, "metadata": metadata, "data": {"a": value}}));
}

/// A workload with one pod, which uses a ConfigMap and a Secret.
fn configured(kind: &str, annotations: Value) -> (Cluster, ObjectKey) {
    let mut cluster = cluster(1);
    configure(&mut cluster, "ConfigMap", "good");
    configure(&mut cluster, "Secret", "good");
    let mut workload = objects::workload(kind, "web");
    workload["metadata"]["annotations"] = annotations;
    workload["spec"]["template"]["spec"]["volumes"] = json!([{"name": "a", "configMap": {"name": "settings"}}, {"name": "b", "secret": {"secretName": "settings"}}]);
    let key = cluster.make_with(workload, json!({}));
    cluster.settle();
    (cluster, key)
}

fn value(cluster: &Cluster, name: &str) -> Value {
    cluster.api.get(&ObjectKey::new(CONFIG_MAPS, "default", name)).expect("there")["data"]["a"]
        .take()
}

#[test]
fn config_change_restarts_opted_in_workloads() {
    for (kind, asks) in
        [("Deployment", true), ("StatefulSet", true), ("DaemonSet", true), ("Deployment", false)]
    {
        let (mut cluster, _) = configured(kind, json!({ROLL_ON_CHANGE: asks.to_string()}));
        let label = json!({"metadata": {"labels": {"only": "a-label"}}});
        cluster.patch(&ObjectKey::new(CONFIG_MAPS, "default", "settings"), None, label);
        cluster.settle();
        assert!(cluster.event_messages("ConfigurationChanged").is_empty());
        for source in ["ConfigMap", "Secret"] {
            let before = cluster.of_active("/metadata/uid");
            configure(&mut cluster, source, "next");
            cluster.settle();
            assert_eq!(cluster.of_active("/metadata/uid") != before, asks, "{kind} {source}");
        }
        assert_at_rest(&cluster);
    }
}

#[test]
fn timed_out_rollout_rolls_back_with_previous_config() {
    let (mut cluster, key) =
        configured("Deployment", json!({ROLL_BACK: "true", ROLL_ON_CHANGE: "true"}));
    configure(&mut cluster, "ConfigMap", "evil");
    cluster.set_image(&key, "never-ready");
    cluster.settle_for(Duration::from_secs(590));
    assert_eq!(cluster.images().len(), 2);
    cluster.settle_for(Duration::from_secs(2000));
    assert_eq!(cluster.images(), ["image:1"]);
    assert_eq!(
        [&*cluster.of_active(USED)[0], "settings"].map(|it| value(&cluster, it)),
        ["good", "evil"]
    );
    assert_eq!(cluster.event_messages("RolledBack").len(), 1);
    assert_at_rest(&cluster);

    cluster
        .respec(&key, json!({"revisionHistoryLimit": 0, "template": {"spec": {"volumes": null}}}));
    cluster.settle();
    assert_eq!(cluster.names(&CONFIG_MAPS), ["kube-root-ca.crt", "settings"]);
}

#[test]
fn rollback_with_unchanged_config_keeps_pods() {
    for asks in [true, false] {
        let (mut cluster, key) = configured("Deployment", json!({ROLL_BACK: asks.to_string()}));
        let before = cluster.active();
        // The same bad rollout is rolled back every time.
        for _ in 0..2 {
            cluster.set_image(&key, "never-ready");
            cluster.settle_for(Duration::from_secs(610));
            assert_eq!(cluster.active() == before, asks);
        }
        assert_eq!(cluster.names(&REPLICA_SETS).len(), 2);
        assert_at_rest(&cluster);
    }
}
