//! Tests for ClusterRole aggregation, including nested aggregation.

use podium_types::ObjectKey;
use podium_types::kind::resources;
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::{assert_at_rest, cluster};

fn key(name: &str) -> ObjectKey {
    ObjectKey::new(resources::CLUSTER_ROLES, "", name)
}

fn role(name: &str, part_of: &str, rules: &Value) -> Value {
    json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
        "metadata": {"name": name, "labels": {"part-of": part_of}}, "rules": rules,
    })
}

fn whole(name: &str, part_of: &str) -> Value {
    let mut role = role(name, part_of, &Value::Null);
    let selector = json!({"matchLabels": {"part-of": name}});
    role["aggregationRule"] = json!({"clusterRoleSelectors": [selector]});
    role
}

fn rules(cluster: &Cluster, name: &str) -> Value {
    cluster.api.get(&key(name)).expect("the role")["rules"].clone()
}

#[test]
fn aggregated_role_tracks_its_source_roles() {
    let mut cluster = cluster(1);
    let read = |resource: &str| json!({"verbs": ["get"], "apiGroups": ["acme.com"], "resources": [resource]});
    cluster.put(whole("reader", "writer"));
    cluster.put(whole("writer", ""));
    cluster.put(role("gadgets", "reader", &json!([read("gadgets")])));
    cluster.settle();
    assert_eq!(rules(&cluster, "reader"), json!([read("gadgets")]));
    assert_eq!(rules(&cluster, "writer"), json!([read("gadgets")]));
    cluster.put(role("widgets", "reader", &json!([read("widgets")])));
    cluster.patch(&key("gadgets"), None, json!({"metadata": {"labels": {"part-of": "writer"}}}));
    cluster.settle();
    assert_eq!(rules(&cluster, "reader"), json!([read("widgets")]));
    assert_eq!(rules(&cluster, "writer"), json!([read("gadgets"), read("widgets")]));
    assert_at_rest(&cluster);
}
