//! Tests for PodRosters, which give nodes the pod identities needed for NetworkPolicies.

use podium_types::kind::resources;
use podium_types::{ObjectKey, Propagation};
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::objects::{self, pod_key};
use crate::{assert_at_rest, cluster};

/// The pod identities in the only node's PodRoster, excluding that of the gateway (the Ingress proxy).
fn identities(cluster: &Cluster) -> Option<Vec<Value>> {
    let roster = cluster.api.get(&ObjectKey::new(resources::POD_ROSTERS, "", "n1"))?;
    let all = roster["identities"].as_array().cloned().unwrap_or_default();
    Some(all.into_iter().filter(|it| it["namespace"] == "default").collect())
}

fn has_address(cluster: &mut Cluster, address: &str) {
    let status = json!({"status": {"podIP": address, "podIPs": [{"ip": address}]}});
    cluster.patch(&pod_key("default", "a"), Some("status"), status);
    cluster.settle_controllers();
}

#[test]
fn rosters_exist_with_policies_and_list_only_node_addresses() {
    let mut cluster = cluster(0);
    let mut node = objects::node("n1", 2000, 20);
    node["spec"] = json!({"podCIDR": "10.244.0.0/24", "podCIDRs": ["10.244.0.0/24"]});
    cluster.put(node);
    let mut pod = objects::pod("a", "web", 10);
    pod["metadata"]["labels"]["customer"] = "secret".into();
    cluster.put(pod);
    cluster.settle();
    has_address(&mut cluster, "10.244.0.7");
    assert_eq!(identities(&cluster), None);
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"namespace": "default", "name": "web"},
        "spec": {"ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "web"}}}]}]},
    });
    cluster.put(policy.clone());
    cluster.settle_controllers();
    let pods =
        json!([{"uid": cluster.api.uid(&pod_key("default", "a")), "addresses": ["10.244.0.7"]}]);
    let web = json!({"namespace": "default", "labels": {"app": "web"}, "otherLabels": ["customer"], "pods": pods});
    assert_eq!(identities(&cluster), Some(vec![web]));
    has_address(&mut cluster, "10.244.1.7");
    assert_eq!(identities(&cluster), Some(Vec::new()), "that is another node's");
    has_address(&mut cluster, "10.244.0.8");
    assert_eq!(identities(&cluster).map(|all| all.len()), Some(1));
    cluster.exit("a", 0);
    cluster.settle_controllers();
    assert_eq!(identities(&cluster), Some(Vec::new()), "its address is free");
    cluster.delete(&objects::key_of(&policy), Propagation::Background);
    cluster.settle();
    assert_eq!(identities(&cluster), None);
    assert_at_rest(&cluster);
}
