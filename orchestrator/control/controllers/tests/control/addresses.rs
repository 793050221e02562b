//! Tests for Endpoints, EndpointSlice mirroring, IPAddresses and ServiceCIDRs.

use podium_controllers::machines::voters::list_candidates;
use podium_types::k8s::api::core::v1::{Endpoints, Node};
use podium_types::k8s::api::discovery::v1::EndpointSlice;
use podium_types::kind::resources;
use podium_types::{ObjectKey, Propagation, Step, VoterEligibility, object};
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::objects::{self, pod_key, service_key};
use crate::{assert_at_rest, cluster};

fn delete(cluster: &mut Cluster, key: ObjectKey) {
    let uid = cluster.api.uid(&key);
    let propagation = Propagation::Background;
    cluster.call(Step::Delete { key, uid, grace_seconds: None, propagation }).expect("deleted");
}

fn key_of(name: &str) -> ObjectKey {
    ObjectKey::new(resources::ENDPOINTS, "default", name)
}

/// The ready and not-ready address counts, and the first port.
fn endpoint_counts(cluster: &Cluster, name: &str) -> Option<(usize, usize, Option<i32>)> {
    let endpoints: Endpoints =
        podium_types::from_value(&cluster.api.get(&key_of(name))?).expect("its shape");
    let subset = endpoints.subsets.unwrap_or_default().into_iter().next().unwrap_or_default();
    let count = |list: Option<Vec<_>>| list.map_or(0, |list| list.len());
    let port = subset.ports.and_then(|ports| Some(ports.first()?.port));
    Some((count(subset.addresses), count(subset.not_ready_addresses), port))
}

fn mirrored(cluster: &Cluster) -> Vec<EndpointSlice> {
    cluster.api.typed::<EndpointSlice>().into_iter().map(|(_, slice)| slice).collect()
}

#[test]
fn endpoints_of_a_service_follow_its_pods() {
    let mut cluster = cluster(1);
    cluster.put(objects::service("web", "web"));
    cluster.settle();
    assert_eq!(
        endpoint_counts(&cluster, "web"),
        Some((0, 0, None)),
        "one without pods has an empty one"
    );
    cluster.put(objects::pod("a", "web", 10));
    cluster.put(objects::pod("b", "web", 10));
    cluster.settle();
    assert_eq!(endpoint_counts(&cluster, "web"), Some((2, 0, Some(8080))));
    let unready = json!({"status": objects::readiness(false, cluster.now())});
    cluster.patch(&pod_key("default", "a"), Some("status"), unready);
    cluster.settle_controllers();
    assert_eq!(endpoint_counts(&cluster, "web"), Some((1, 1, Some(8080))));
    delete(&mut cluster, pod_key("default", "b"));
    cluster.settle_controllers();
    assert_eq!(endpoint_counts(&cluster, "web"), Some((0, 1, Some(8080))), "one that ends is none");
    cluster.settle();
    delete(&mut cluster, key_of("web"));
    cluster.settle();
    assert!(endpoint_counts(&cluster, "web").is_some(), "it comes back");
    delete(&mut cluster, service_key("default", "web"));
    cluster.settle();
    assert_eq!(endpoint_counts(&cluster, "web"), None);
    assert_at_rest(&cluster);
}

#[test]
fn user_written_endpoints_are_mirrored_to_slices() {
    let mut cluster = cluster(1);
    let mut manual = objects::service("db", "");
    manual["spec"]["selector"] = Value::Null;
    cluster.put(manual);
    let endpoints = |addresses: Value| {
        json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": "db", "namespace": "default", "labels": {"a": "b"}},
            "subsets": [{"addresses": addresses, "notReadyAddresses": [{"ip": "192.0.2.9"}], "ports": [{"name": "sql", "port": 5432}]}]})
    };
    cluster.put(endpoints(json!([{"ip": "192.0.2.7"}, {"ip": "2001:db8::7"}])));
    cluster.settle();
    let slices = mirrored(&cluster);
    let families: Vec<_> = slices.iter().map(|slice| slice.address_type.as_str()).collect();
    assert_eq!(families.len(), 2, "{families:?}");
    let four = slices.iter().find(|slice| slice.address_type == "IPv4").expect("one of IPv4");
    let labels = four.metadata.labels.clone().expect("labels");
    assert_eq!(labels["kubernetes.io/service-name"], "db");
    assert_eq!(
        labels["endpointslice.kubernetes.io/managed-by"],
        "endpointslicemirroring-controller.k8s.io"
    );
    let ready = |slice: &EndpointSlice| -> Vec<_> {
        let endpoints = slice.endpoints.iter().flatten();
        let ready = |it: &podium_types::k8s::api::discovery::v1::Endpoint| {
            (it.addresses[0].clone(), it.conditions.as_ref().and_then(|it| it.ready))
        };
        endpoints.map(ready).collect()
    };
    let said = [("192.0.2.7".to_owned(), Some(true)), ("192.0.2.9".to_owned(), Some(false))];
    assert_eq!(ready(four), said);
    assert_eq!(four.ports.as_ref().and_then(|ports| ports[0].port), Some(5432));

    cluster.put(endpoints(json!([{"ip": "192.0.2.8"}])));
    cluster.settle();
    let slices = mirrored(&cluster);
    assert_eq!((slices.len(), ready(&slices[0])[0].0.as_str()), (1, "192.0.2.8"));
    assert_eq!(slices[0].metadata.uid, four.metadata.uid, "it is changed, not replaced");

    let alone =
        json!({"metadata": {"labels": {"endpointslice.kubernetes.io/skip-mirror": "true"}}});
    cluster.patch(&key_of("db"), None, alone);
    cluster.settle();
    assert_eq!(mirrored(&cluster), []);
    cluster.put(endpoints(json!([{"ip": "192.0.2.8"}])));
    cluster.settle();
    assert_eq!(mirrored(&cluster).len(), 1);
    delete(&mut cluster, key_of("db"));
    cluster.settle();
    assert_eq!(mirrored(&cluster), []);
    cluster.put(endpoints(json!([{"ip": "192.0.2.8"}])));
    cluster.settle();
    delete(&mut cluster, service_key("default", "db"));
    cluster.settle();
    assert_eq!(
        (endpoint_counts(&cluster, "db"), mirrored(&cluster)),
        (None, Vec::new()),
        "all go together"
    );
    cluster.put(endpoints(json!([{"ip": "192.0.2.8"}])));
    cluster.settle();
    assert!(endpoint_counts(&cluster, "db").is_some(), "one that never had a service stays");
    assert_at_rest(&cluster);
}

#[test]
fn third_party_slices_are_left_alone() {
    let mut cluster = cluster(1);
    cluster.put(objects::service("web", "web"));
    cluster.put(objects::pod("a", "web", 10));
    let own = |name: &str, labels: Value| {
        json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
            "metadata": {"name": name, "namespace": "default", "labels": labels},
            "endpoints": [{"addresses": ["192.0.2.7"]}], "ports": [{"name": "http", "port": 80}]})
    };
    let service = "kubernetes.io/service-name";
    cluster.put(own("plain", json!({service: "web"})));
    let by = "endpointslice.kubernetes.io/managed-by";
    cluster.put(own("managed", json!({service: "web", by: "somebody.example.com"})));
    cluster.settle();
    delete(&mut cluster, pod_key("default", "a"));
    cluster.settle();
    for name in ["plain", "managed"] {
        let key = ObjectKey::new(resources::ENDPOINT_SLICES, "default", name);
        let slice = cluster.api.get(&key).expect("it stays");
        assert_eq!(object::generation(&slice), 1, "nobody has changed {name}");
    }
    assert_eq!(
        endpoint_counts(&cluster, "web"),
        Some((0, 0, None)),
        "an Endpoints tells of pods alone"
    );
    assert_at_rest(&cluster);
}

#[test]
fn deleted_ip_address_object_is_recreated() {
    let mut cluster = cluster(1);
    cluster.put(objects::service("web", "web"));
    cluster.settle();
    let service = cluster.api.get(&service_key("default", "web")).expect("a service");
    let address = service["spec"]["clusterIP"].as_str().expect("an address");
    let key = ObjectKey::new(resources::IP_ADDRESSES, "", address);
    let first = cluster.api.uid(&key);
    delete(&mut cluster, key.clone());
    cluster.settle();
    let again = cluster.api.get(&key).expect("made again");
    assert_ne!(object::uid(&again), first);
    assert_eq!(again["spec"]["parentRef"]["name"], "web");
    assert_at_rest(&cluster);
}

#[test]
fn service_cidr_is_removed_once_unused() {
    let mut cluster = cluster(1);
    let key = |name: &str| ObjectKey::new(resources::SERVICE_CIDRS, "", name);
    let range = |name: &str, cidr: &str| json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": name}, "spec": {"cidrs": [cidr]}});
    cluster.put(range("more", "203.0.113.0/24"));
    let mut service = objects::service("web", "web");
    service["spec"]["clusterIP"] = json!("203.0.113.10");
    cluster.put(service);
    cluster.settle();
    let ready = |cluster: &Cluster, name: &str| {
        let range = cluster.api.get(&key(name))?;
        let condition = range["status"]["conditions"][0].clone();
        assert_eq!(condition["type"], "Ready");
        Some((condition["status"].as_str()?.to_owned(), condition["reason"].as_str()?.to_owned()))
    };
    let endpoint_counts = |status: &str, reason: &str| Some((status.to_owned(), reason.to_owned()));
    assert_eq!(ready(&cluster, "more"), endpoint_counts("True", "Ready"));
    delete(&mut cluster, key("more"));
    cluster.settle();
    assert_eq!(ready(&cluster, "more"), endpoint_counts("False", "Terminating"));
    assert_at_rest(&cluster);

    // A second range that covers the address unblocks the deletion.
    cluster.put(range("wide", "203.0.112.0/23"));
    cluster.settle();
    assert_eq!(ready(&cluster, "more"), None);
    delete(&mut cluster, key("wide"));
    cluster.settle();
    assert_eq!(ready(&cluster, "wide"), endpoint_counts("False", "Terminating"));
    delete(&mut cluster, service_key("default", "web"));
    cluster.settle();
    assert_eq!(ready(&cluster, "wide"), None);
    assert_at_rest(&cluster);
}

#[test]
fn nodes_get_ipv6_pod_cidrs_when_cluster_is_dual_stack() {
    let mut cluster = cluster(1);
    let key = cluster.api.typed::<Node>().remove(0).0;
    cluster.patch(&key, None, json!({"spec": {"podCIDRs": ["10.244.1.0/24"]}}));
    cluster.settle();
    cluster.put(json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR",
        "metadata": {"name": "ipv6", "annotations": {"podium.dev/pod-cidr": "fd00:244::/64"}},
        "spec": {"cidrs": ["fd00:96::/112"]},
    }));
    cluster.settle();
    let node = cluster.api.get(&key).expect("the node");
    assert_eq!(node["spec"]["podCIDRs"], json!(["10.244.1.0/24", "fd00:244::af4:100/120"]));
    assert_at_rest(&cluster);
}

#[test]
fn machine_behind_nat_cannot_be_a_voter() {
    let mut cluster = cluster(1);
    let key = cluster.api.typed::<Node>().remove(0).0;
    cluster.put(json!({
        "apiVersion": "podium.dev/v1", "kind": "Machine", "metadata": {"name": key.name},
        "spec": {"identityKey": "CQ==", "voting": "Preferred"},
    }));
    let voting = |cluster: &Cluster| list_candidates(cluster.api.cache())[0].voting;
    assert_eq!(voting(&cluster), Some(VoterEligibility::Preferred));
    cluster.patch(&key, None, json!({"metadata": {"labels": {"podium.dev/behind-nat": "true"}}}));
    assert_eq!(voting(&cluster), Some(VoterEligibility::Denied));
}
