//! Load balancer tests: address allocation, announcer selection and coexistence with cloud load balancers.

use std::time::Duration;

use podium_types::kind::resources;
use podium_types::kinds::podium::address_pool::{CLASS, PUBLISHED, WANTED_ADDRESSES, WANTED_POOL};
use podium_types::kinds::podium::announcement::OFFER;
use podium_types::{ObjectKey, Propagation};
use serde_json::{Value, json};

use crate::assert_at_rest;
use crate::support::cluster::Cluster;
use crate::support::objects::{self, node_key, service_key};

const NONE: [&str; 0] = [];

fn own(kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": "podium.dev/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
}

fn pool(name: &str, addresses: &str) -> Value {
    own("AddressPool", name, json!({"addresses": [addresses]}))
}

fn offer(cluster: &mut Cluster, node: &str, offer: Option<Value>) {
    let annotations = json!({OFFER: offer.map(|it| it.to_string())});
    cluster.patch(&node_key(node), None, json!({"metadata": {"annotations": annotations}}));
    cluster.settle();
}

/// Creates three nodes on 192.0.2.0/24, and the AddressPool `lan` with 192.0.2.200 to 192.0.2.202.
fn cluster() -> Cluster {
    let mut cluster = crate::cluster(3);
    for node in ["n1", "n2", "n3"] {
        offer(&mut cluster, node, Some(json!({"networks": ["192.0.2.0/24"]})));
    }
    cluster.put(pool("lan", "192.0.2.200-192.0.2.202"));
    cluster
}

fn balanced(cluster: &mut Cluster, name: &str, annotations: Value, mut spec: Value) -> ObjectKey {
    let mut service = objects::service(name, name);
    service["metadata"]["annotations"] = annotations;
    spec["type"] = json!("LoadBalancer");
    let key = cluster.make_with(service, spec);
    cluster.settle();
    key
}

fn plain(cluster: &mut Cluster, name: &str) -> ObjectKey {
    balanced(cluster, name, json!({}), json!({}))
}

/// A Service's address, or the reason why it has none.
fn has(cluster: &Cluster, service: &ObjectKey) -> String {
    let status = cluster.status(service);
    let address = status["loadBalancer"]["ingress"][0]["ip"].as_str();
    address.or(status["conditions"][0]["reason"].as_str()).unwrap_or_default().to_owned()
}

fn announcers(cluster: &Cluster, address: &str) -> Vec<String> {
    let given = cluster.api.get(&ObjectKey::new(resources::ANNOUNCEMENTS, "", address));
    serde_json::from_value(given.expect("given")["spec"]["nodes"].take()).unwrap_or_default()
}

#[test]
fn load_balancer_address_is_unique_stable_and_reused_after_release() {
    let mut cluster = cluster();
    let own = json!({"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.201"}]}});
    cluster.patch(&node_key("n1"), Some("status"), own);
    let [a, b, c] = ["a", "b", "c"].map(|name| plain(&mut cluster, name));
    let all = |cluster: &Cluster| [&a, &b, &c].map(|it| has(cluster, it));
    assert_eq!(all(&cluster), ["192.0.2.200", "192.0.2.202", "PoolExhausted"]);
    assert_eq!(cluster.event_messages("PoolExhausted").len(), 1);
    let lan = ObjectKey::new(resources::ADDRESS_POOLS, "", "lan");
    assert_eq!(cluster.status(&lan), json!({"size": 3, "used": 2}));
    cluster.respec(&a, json!({"type": "ClusterIP"}));
    cluster.settle();
    assert_eq!(all(&cluster), ["", "192.0.2.202", "192.0.2.200"]);
    let record = ObjectKey::new(resources::ANNOUNCEMENTS, "", "192.0.2.202");
    cluster.delete(&record, Propagation::Background);
    cluster.delete(&c, Propagation::Background);
    cluster.settle();
    assert_eq!(has(&cluster, &b), "192.0.2.202", "its record is made anew");
    assert_eq!(cluster.names(&resources::ANNOUNCEMENTS), ["192.0.2.202"]);
    cluster.delete(&lan, Propagation::Background);
    cluster.settle();
    assert_eq!(has(&cluster, &b), "");
    assert_eq!(cluster.names(&resources::ANNOUNCEMENTS), NONE);
    assert_at_rest(&cluster);
}

#[test]
fn concurrent_services_get_distinct_addresses() {
    let mut cluster = cluster();
    let names = ["a", "b", "c", "d"];
    for name in names {
        cluster.make_with(objects::service(name, name), json!({"type": "LoadBalancer"}));
    }
    cluster.scramble(|_| {});
    let mut all = names.map(|name| has(&cluster, &service_key("default", name)));
    all.sort();
    assert_eq!(all, ["192.0.2.200", "192.0.2.201", "192.0.2.202", "PoolExhausted"]);
    assert_at_rest(&cluster);
}

#[test]
fn service_gets_requested_address_if_permitted() {
    let mut cluster = cluster();
    cluster.make_with(pool("dear", "192.0.2.10-192.0.2.11"), json!({"onRequest": true}));
    let theirs = json!({"namespaceSelector": {"matchLabels": {"team": "a"}}});
    cluster.make_with(pool("theirs", "192.0.2.20"), theirs);
    for (name, annotations, spec, gets) in [
        ("a", json!({}), json!({}), "192.0.2.200"),
        ("b", json!({WANTED_POOL: "dear"}), json!({}), "192.0.2.10"),
        ("c", json!({}), json!({"loadBalancerIP": "192.0.2.11"}), "192.0.2.11"),
        ("d", json!({WANTED_ADDRESSES: "192.0.2.11"}), json!({}), "AddressNotAvailable"),
        ("e", json!({WANTED_ADDRESSES: "fd00::1"}), json!({}), "AddressNotAvailable"),
        ("f", json!({WANTED_POOL: "theirs"}), json!({}), "NoPool"),
        ("g", json!({}), json!({"loadBalancerClass": CLASS}), "192.0.2.201"),
        ("h", json!({}), json!({"loadBalancerClass": "example.com/other"}), ""),
        ("i", json!({}), json!({"loadBalancerIP": "203.0.113.1"}), ""),
    ] {
        let key = balanced(&mut cluster, name, annotations, spec);
        assert_eq!(has(&cluster, &key), gets, "{name}");
    }
    let team = json!({"metadata": {"labels": {"team": "a"}}});
    cluster.patch(&objects::namespace_key("default"), None, team);
    cluster.respec(&service_key("default", "c"), json!({"loadBalancerIP": "192.0.2.202"}));
    cluster.settle();
    let now = ["c", "d", "f"].map(|name| has(&cluster, &service_key("default", name)));
    assert_eq!(now, ["192.0.2.202", "192.0.2.11", "192.0.2.20"]);
    assert_at_rest(&cluster);
}

#[test]
fn announcement_fails_over_on_node_loss_or_drain_without_failback() {
    let mut cluster = cluster();
    cluster.lead("n1");
    plain(&mut cluster, "web");
    let who = |cluster: &Cluster| announcers(cluster, "192.0.2.200").concat();
    let first = who(&cluster);
    let second = if first == "n2" { "n3" } else { "n2" };
    assert_ne!(first, "n1");
    cluster.silence(&first, true);
    cluster.settle_for(Duration::from_millis(4500));
    assert_eq!(who(&cluster), second);
    cluster.silence(&first, false);
    cluster.settle_for(Duration::from_secs(10));
    assert_eq!(who(&cluster), second);
    cluster.respec(&node_key(second), json!({"unschedulable": true}));
    cluster.settle();
    assert_eq!(who(&cluster), first);
    offer(&mut cluster, "n1", Some(json!({"networks": ["198.51.100.0/24"]})));
    offer(&mut cluster, &first, None);
    assert_eq!(who(&cluster), second, "a cordoned node is better than none");
    offer(&mut cluster, second, None);
    assert_eq!(cluster.event_messages("NotAnnounced"), ["192.0.2.200 is announced by no node"]);
}

#[test]
fn announcement_follows_endpoints_with_local_traffic_policy() {
    let mut cluster = cluster();
    balanced(&mut cluster, "web", json!({}), json!({"externalTrafficPolicy": "Local"}));
    assert_eq!(announcers(&cluster, "192.0.2.200"), NONE);
    for (name, node) in [("a", "n3"), ("b", "n1")] {
        cluster.make_with(objects::pod(name, "web", 10), json!({"nodeName": node}));
        cluster.settle();
        assert_eq!(announcers(&cluster, "192.0.2.200"), ["n3"]);
    }
    cluster.set_ready("a", false);
    cluster.settle();
    assert_eq!(announcers(&cluster, "192.0.2.200"), ["n1"]);
    assert_at_rest(&cluster);
}

#[test]
fn bgp_announces_from_all_peered_nodes_and_api_gets_an_address() {
    let mut cluster = cluster();
    let spec = json!({"address": "192.0.2.1", "peerASN": 64512, "localASN": 64513});
    let router = cluster.make_with(own("BGPPeer", "router", spec), json!({}));
    let routed = json!({"announce": "BGP", "onRequest": true, "apiAddress": "203.0.113.1"});
    cluster.make_with(pool("routed", "203.0.113.0/24"), routed);
    for (node, failure) in [("n1", None), ("n2", Some("the router is silent")), ("n3", None)] {
        offer(&mut cluster, node, Some(json!({"sessions": {"router": failure}})));
    }
    let web = balanced(&mut cluster, "web", json!({WANTED_POOL: "routed"}), json!({}));
    assert_eq!(has(&cluster, &web), "203.0.113.2");
    for address in ["203.0.113.1", "203.0.113.2"] {
        assert_eq!(announcers(&cluster, address), ["n1", "n3"]);
    }
    assert_eq!(cluster.status(&router)["sessions"][1]["message"], "the router is silent");
    assert_at_rest(&cluster);
}

/// Replays the API calls of a cloud's service controller.
#[test]
fn cloud_managed_service_is_left_alone() {
    let mut cluster = crate::cluster(1);
    let web = plain(&mut cluster, "web");
    assert_eq!(cluster.status(&web), json!({"loadBalancer": {}}));
    let finalizers = json!(["service.kubernetes.io/load-balancer-cleanup"]);
    cluster.patch(&web, Some("status"), json!({"metadata": {"finalizers": finalizers}}));
    let status = json!({"loadBalancer": {"ingress": [{"hostname": "lb.example.com"}]}});
    cluster.patch(&web, Some("status"), json!({"status": status}));
    cluster.put(pool("lan", "192.0.2.200"));
    cluster.delete(&web, Propagation::Background);
    cluster.settle();
    assert_eq!(cluster.status(&web), status);
    assert_eq!(cluster.names(&resources::ANNOUNCEMENTS), NONE);
    cluster.patch(&web, Some("status"), json!({"metadata": {"finalizers": null}}));
    assert_eq!(cluster.api.get(&web), None);
}

#[test]
fn pool_under_a_restore_hold_is_not_announced() {
    let mut cluster = cluster();
    let web = plain(&mut cluster, "web");
    let lan = ObjectKey::new(resources::ADDRESS_POOLS, "", "lan");
    for (hold, count) in [(Some(""), 0), (None, 1)] {
        let labels = json!({podium_types::restore_hold::LABEL: hold});
        cluster.patch(&lan, None, json!({"metadata": {"labels": labels}}));
        cluster.settle();
        assert_eq!(has(&cluster, &web), "192.0.2.200");
        assert_eq!(announcers(&cluster, "192.0.2.200").len(), count);
    }
}

fn with_port(cluster: &mut Cluster, name: &str, annotations: &Value, port: u16) -> ObjectKey {
    balanced(
        cluster,
        name,
        annotations.clone(),
        json!({"ports": [{"port": port, "protocol": "TCP"}]}),
    )
}

#[test]
fn cilium_annotation_chooses_the_address() {
    let mut cluster = cluster();
    let service =
        with_port(&mut cluster, "web", &json!({"lbipam.cilium.io/ips": "192.0.2.202"}), 80);
    assert_eq!(has(&cluster, &service), "192.0.2.202");
}

#[test]
fn kube_vip_annotation_chooses_the_address_and_cilium_key_shares_one() {
    let mut cluster = cluster();
    let shared =
        json!({"lbipam.cilium.io/ips": "192.0.2.201", "lbipam.cilium.io/sharing-key": "dns"});
    for (name, annotations, port, expected) in [
        ("a", json!({"kube-vip.io/loadbalancerIPs": "192.0.2.202"}), 80, "192.0.2.202"),
        ("b", json!({"kube-vip.io/loadbalancerIPs": "0.0.0.0"}), 80, "192.0.2.200"),
        ("c", shared.clone(), 53, "192.0.2.201"),
        ("d", shared, 80, "192.0.2.201"),
    ] {
        let service = with_port(&mut cluster, name, &annotations, port);
        assert_eq!(has(&cluster, &service), expected, "{name}");
    }
}

#[test]
fn requested_address_is_not_given_to_a_service_that_was_created_first() {
    let mut cluster = cluster();
    for (name, address) in [("a", None), ("b", None), ("z", Some("192.0.2.200"))] {
        let spec = json!({"type": "LoadBalancer", "loadBalancerIP": address});
        cluster.make_with(objects::service(name, name), spec);
    }
    cluster.settle();
    let mut addresses = ["z", "a", "b"].map(|name| has(&cluster, &service_key("default", name)));
    addresses[1..].sort();
    assert_eq!(addresses, ["192.0.2.200", "192.0.2.201", "192.0.2.202"]);
    assert_at_rest(&cluster);
}

#[test]
fn metallb_annotations_choose_and_share_an_address_that_outlives_its_holder() {
    let mut cluster = cluster();
    let unknown_pool =
        with_port(&mut cluster, "db", &json!({"metallb.io/address-pool": "internal"}), 53);
    assert_eq!(has(&cluster, &unknown_pool), "");
    let shared = json!({"metallb.io/loadBalancerIPs": "192.0.2.202", "metallb.universe.tf/allow-shared-ip": "dns"});
    let services = [("a", 53), ("b", 80), ("c", 80)]
        .map(|(name, port)| with_port(&mut cluster, name, &shared, port));
    assert_eq!(
        services.each_ref().map(|key| has(&cluster, key)),
        ["192.0.2.202", "192.0.2.202", "AddressNotAvailable"]
    );
    let stranger =
        with_port(&mut cluster, "d", &json!({"metallb.io/loadBalancerIPs": "192.0.2.202"}), 25);
    cluster.delete(&services[0], Propagation::Background);
    cluster.settle();
    assert_eq!(
        [&services[1], &stranger].map(|key| has(&cluster, key)),
        ["192.0.2.202", "AddressNotAvailable"]
    );
    assert_eq!(announcers(&cluster, "192.0.2.202").len(), 1);
    assert_at_rest(&cluster);
}

#[test]
fn node_addresses_serve_each_free_port_once() {
    let mut cluster = crate::cluster(1);
    cluster.put(own("AddressPool", "nodes", json!({"nodeAddresses": true})));
    let services = [("a", 1883), ("b", 8080), ("c", 1883), ("d", 443), ("e", 6443)]
        .map(|(name, port)| with_port(&mut cluster, name, &json!({}), port));
    cluster.patch(
        &node_key("n1"),
        Some("status"),
        json!({"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}}),
    );
    cluster.settle();
    assert_eq!(
        services.each_ref().map(|key| has(&cluster, key) == "192.0.2.1"),
        [true, true, false, false, false]
    );
    cluster.delete(&ObjectKey::new(resources::ADDRESS_POOLS, "", "nodes"), Propagation::Background);
    cluster.settle();
    assert_eq!(services.each_ref().map(|key| has(&cluster, key)), [""; 5]);
    assert_at_rest(&cluster);
}

#[test]
fn node_addresses_serve_only_the_ports_of_their_pool() {
    let mut cluster = crate::cluster(1);
    cluster.put(own("AddressPool", "nodes", json!({"nodeAddresses": true, "ports": [8080]})));
    let services = [("a", 8080), ("b", 8081)]
        .map(|(name, port)| with_port(&mut cluster, name, &json!({}), port));
    cluster.patch(
        &node_key("n1"),
        Some("status"),
        json!({"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}}),
    );
    cluster.settle();
    assert_eq!(
        services.each_ref().map(|key| has(&cluster, key)),
        ["192.0.2.1", "AddressNotAvailable"]
    );
    cluster.patch(
        &services[0],
        None,
        json!({"spec": {"ports": [{"port": 8082, "protocol": "TCP"}]}}),
    );
    cluster.settle();
    assert_eq!(has(&cluster, &services[0]), "AddressNotAvailable");
}

#[test]
fn allocator_backs_off_from_another_controller_and_resumes() {
    let foreign = json!([{"ip": "203.0.113.1"}]);
    for (annotations, ingress, shown) in
        [(json!({}), Value::Null, ""), (json!({WANTED_POOL: "lan"}), foreign, "203.0.113.1")]
    {
        let mut cluster = cluster();
        let web = balanced(&mut cluster, "web", annotations, json!({}));
        let overwrite = |cluster: &mut Cluster| {
            let status = json!({"conditions": null, "loadBalancer": {"ingress": ingress}});
            cluster.patch(&web, Some("status"), json!({"status": status}));
            cluster.settle_for(Duration::from_secs(1));
            has(cluster, &web)
        };
        for _ in 0..3 {
            assert_eq!(overwrite(&mut cluster), "192.0.2.200");
        }
        assert_eq!(cluster.event_messages("AddressConflict").len(), 1);
        assert_eq!(overwrite(&mut cluster), shown);
        assert_eq!(cluster.names(&resources::ANNOUNCEMENTS), ["192.0.2.200"], "it stays allocated");
        cluster.settle_for(Duration::from_secs(30));
        assert_eq!(has(&cluster, &web), "192.0.2.200");
        assert_eq!(overwrite(&mut cluster), shown);
        // A new request does not wait.
        cluster.respec(&web, json!({"loadBalancerIP": "192.0.2.201"}));
        cluster.settle_for(Duration::from_secs(1));
        assert_eq!(has(&cluster, &web), "192.0.2.201");
        cluster.respec(&web, json!({"type": "ClusterIP", "loadBalancerIP": null}));
        cluster.settle();
        let service = cluster.api.get(&web).expect("the Service");
        assert_eq!(service["metadata"]["annotations"].get(PUBLISHED), None);
        assert_at_rest(&cluster);
    }
}
