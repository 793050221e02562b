use std::time::Duration;

use podium_dataplane::{Endpoint, ServiceRow};
use serde_json::{Value, json};

use super::*;
use crate::ip_families::ClusterCidrs;
use crate::service_proxy::health_check_node_port::Check;

const NEAR: &str = "10.244.0.2";
const FAR: &str = "10.244.1.2";

/// Node n1 at 192.0.2.7, with its simulated kernel table keyed by `address:port/protocol`.
struct Fixture {
    index: ServiceIndex,
    table: BTreeMap<String, ServiceRow>,
}

fn id(name: &str) -> Id {
    ("default".to_owned(), name.to_owned())
}

fn parse<T: serde::de::DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).expect("what it is meant to be")
}

fn on(address: &str, node: &str) -> Value {
    json!({"addresses": [address], "nodeName": node})
}

fn listed(endpoints: &BTreeSet<Endpoint>) -> Vec<String> {
    endpoints.iter().map(|it| it.address.to_string()).collect()
}

impl Fixture {
    fn new() -> Self {
        let mut index = ServiceIndex::new(ThisNode::new("n1".to_owned(), 6443));
        index.update_local_node(|here| {
            here.addresses = parse(json!(["192.0.2.7", "2001:db8::7"]));
            let ranges = |range: &str| vec![range.parse().expect("a range")];
            here.set_ranges(&ClusterCidrs {
                cluster_pods: ranges("10.244.0.0/16"),
                node_pods: ranges("10.244.0.0/24"),
                services: ranges("10.96.0.0/16"),
            });
        });
        Self { index, table: BTreeMap::new() }
    }

    /// Creates the Service `web` at 10.96.0.7:80, with one local endpoint and one on n2.
    fn with_web(more: Value) -> Self {
        let mut fixture = Self::new();
        fixture.service("web", more);
        fixture.slice("web-1", "IPv4", json!([on(NEAR, "n1"), on(FAR, "n2")]));
        fixture
    }

    /// Applies pending changes and returns the number of updated entries.
    fn settle(&mut self) -> usize {
        let changes = self.index.changes();
        for (to, row) in &changes {
            let name = format!("{}:{}/{}", to.address, to.port, to.protocol.number());
            self.table.remove(&name);
            self.table.extend(row.clone().map(|row| (name, row)));
        }
        changes.len()
    }

    fn service(&mut self, name: &str, mut service: Value) {
        for (field, usual) in [("clusterIP", json!("10.96.0.7")), ("ports", json!([{"port": 80}]))]
        {
            if service["spec"][field].is_null() {
                service["spec"][field] = usual;
            }
        }
        service["metadata"]["name"] = json!(name);
        self.index.update_service(id(name), Some(parse(service)));
        self.settle();
    }

    fn slice(&mut self, name: &str, family: &str, endpoints: Value) -> usize {
        self.slice_with(
            name,
            json!({"addressType": family, "endpoints": endpoints, "ports": [{"port": 8080}]}),
        )
    }

    fn slice_with(&mut self, name: &str, mut slice: Value) -> usize {
        slice["metadata"] = json!({"labels": {SERVICE_LABEL: name.split('-').next()}});
        self.index.update_slice(id(name), Some(parse(slice)));
        self.settle()
    }

    fn behind(&self, row: &str) -> Vec<String> {
        listed(&self.table[row].endpoints)
    }
}

fn balanced(addresses: Value, mut spec: Value) -> Value {
    spec["type"] = json!("LoadBalancer");
    json!({"spec": spec, "status": {"loadBalancer": {"ingress": addresses}}})
}

#[test]
fn service_uses_all_endpoint_slices_regardless_of_manager() {
    let mut fixture = Fixture::new();
    let ports = json!([{"name": "a", "port": 80}, {"name": "b", "port": 80, "protocol": "SCTP"}]);
    fixture.service("web", json!({"spec": {"ports": ports}}));
    for (name, address, port) in [("web-1", NEAR, 0), ("web-2", FAR, 0), ("web-3", NEAR, 1)] {
        fixture.slice_with(name, json!({"addressType": "IPv4", "endpoints": [on(address, "n2")], "ports": [ports[port]]}));
    }
    assert_eq!(fixture.behind("10.96.0.7:80/6"), [NEAR, FAR]);
    assert_eq!(fixture.behind("10.96.0.7:80/132"), [NEAR]);
}

#[test]
fn node_port_honours_external_traffic_policy() {
    for (policy, outside) in [("Cluster", None), ("Local", Some(vec![NEAR.to_owned()]))] {
        let spec =
            json!({"externalTrafficPolicy": policy, "ports": [{"port": 80, "nodePort": 30_080}]});
        let fixture = Fixture::with_web(json!({"spec": spec}));
        assert_eq!(fixture.table.len(), 2);
        assert_eq!(fixture.behind("192.0.2.7:30080/6"), [NEAR, FAR], "for pods and the node");
        assert_eq!(
            fixture.table["192.0.2.7:30080/6"].external_endpoints.as_ref().map(listed),
            outside
        );
        assert_eq!(fixture.table["10.96.0.7:80/6"].external_endpoints, None);
    }
}

#[test]
fn internal_traffic_policy_applies_only_to_cluster_ip() {
    let fixture = Fixture::with_web(
        json!({"spec": {"internalTrafficPolicy": "Local", "externalIPs": ["198.51.100.1"]}}),
    );
    assert_eq!(fixture.behind("10.96.0.7:80/6"), [NEAR]);
    assert_eq!(fixture.behind("198.51.100.1:80/6"), [NEAR, FAR]);
}

#[test]
fn ip_families_have_separate_entries_and_endpoints() {
    let spec = json!({"clusterIPs": ["10.96.0.7", "fd00:96::7"], "ports": [{"port": 80, "nodePort": 30_080}]});
    let mut fixture = Fixture::with_web(json!({"spec": spec}));
    fixture.slice("web-6", "IPv6", json!([on("fd00:244::2", "n1")]));
    for row in ["fd00:96::7:80/6", "2001:db8::7:30080/6"] {
        assert_eq!(fixture.behind(row), ["fd00:244::2"]);
    }
    assert_eq!(fixture.behind("10.96.0.7:80/6"), [NEAR, FAR]);
}

#[test]
fn source_ranges_apply_to_load_balancer_ips_and_proxy_mode_is_skipped() {
    let addresses = json!([{"ip": "198.51.100.1"}, {"ip": "198.51.100.2", "ipMode": "Proxy"}, {"hostname": "a.example"}]);
    let spec =
        json!({"loadBalancerSourceRanges": [" 203.0.113.9/24"], "externalIPs": ["198.51.100.3"]});
    let fixture = Fixture::with_web(balanced(addresses, spec));
    let rows: Vec<_> =
        fixture.table.iter().map(|(name, row)| (name.as_str(), row.sources.clone())).collect();
    let allowed = BTreeSet::from(["203.0.113.0/24".parse().expect("a range")]);
    assert_eq!(
        rows,
        [
            ("10.96.0.7:80/6", None),
            ("198.51.100.1:80/6", Some(allowed)),
            ("198.51.100.3:80/6", None)
        ]
    );
}

#[test]
fn service_cannot_take_reserved_cluster_addresses() {
    let wanted =
        ["10.96.0.1", "10.244.3.4", "127.0.0.1", "169.254.169.254", "192.0.2.7", "192.0.2.8"];
    let ports = json!([{"name": "a", "port": 443}, {"name": "b", "port": 6443}]);
    let mut fixture = Fixture::with_web(balanced(
        json!(wanted.map(|ip| json!({"ip": ip}))),
        json!({"ports": ports}),
    ));
    assert!(fixture.table.contains_key("192.0.2.8:6443/6"), "that is no node yet");
    let node = json!({"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.8"}]}});
    fixture.index.update_node((String::new(), "n2".to_owned()), Some(parse(node)));
    fixture.settle();
    let rows: Vec<_> = fixture.table.keys().collect();
    assert_eq!(rows, ["10.96.0.7:443/6", "10.96.0.7:6443/6", "192.0.2.7:443/6", "192.0.2.8:443/6"]);
}

#[test]
fn older_service_wins_address_conflict_until_deleted() {
    let made = |year: u16, cluster_ip: &str| {
        let spec = json!({"clusterIP": cluster_ip, "externalIPs": ["198.51.100.1"]});
        json!({"metadata": {"creationTimestamp": format!("{year}-01-01T00:00:00Z")}, "spec": spec})
    };
    let mut fixture = Fixture::with_web(made(2020, "10.96.0.7"));
    fixture.service("new", made(2021, "10.96.0.8"));
    fixture.slice("new-1", "IPv4", json!([on("10.244.0.9", "n1")]));
    assert_eq!(fixture.behind("198.51.100.1:80/6"), [NEAR, FAR]);
    fixture.index.update_service(id("web"), None);
    fixture.settle();
    assert_eq!(fixture.behind("198.51.100.1:80/6"), ["10.244.0.9"]);
}

#[test]
fn session_affinity_applies_to_all_addresses_and_can_be_toggled() {
    let ports = json!([{"port": 80, "nodePort": 30_080}]);
    let config = json!({"clientIP": {"timeoutSeconds": 60}});
    let mut fixture = Fixture::with_web(
        json!({"spec": {"ports": ports, "sessionAffinity": "ClientIP", "sessionAffinityConfig": config}}),
    );
    let times =
        |fixture: &Fixture| fixture.table.values().map(|row| row.affinity).collect::<Vec<_>>();
    assert_eq!(times(&fixture), [Some(Duration::from_secs(60)); 2]);
    fixture.service("web", json!({"spec": {"ports": ports, "sessionAffinity": "None"}}));
    assert_eq!(times(&fixture), [None; 2]);
}

#[test]
fn topology_hints_apply_once_node_has_a_zone() {
    let mut fixture = Fixture::with_web(json!({}));
    let hinted =
        |address, zone| json!({"addresses": [address], "hints": {"forZones": [{"name": zone}]}});
    fixture.slice("web-1", "IPv4", json!([hinted(NEAR, "west"), hinted(FAR, "east")]));
    assert_eq!(fixture.behind("10.96.0.7:80/6"), [NEAR, FAR]);
    let node = json!({"metadata": {"labels": {ZONE_LABEL: "east"}}});
    fixture.index.update_node((String::new(), "n1".to_owned()), Some(parse(node)));
    fixture.settle();
    assert_eq!(fixture.behind("10.96.0.7:80/6"), [FAR]);
}

#[test]
fn health_check_fails_while_last_local_endpoint_is_terminating() {
    let spec = json!({"externalTrafficPolicy": "Local", "healthCheckNodePort": 30_999});
    let mut fixture = Fixture::with_web(balanced(json!([{"ip": "198.51.100.1"}]), spec));
    assert_eq!(fixture.index.checks()[&id("web")], Some(Check { port: 30_999, endpoints: 1 }));
    let mut ending = on(NEAR, "n1");
    ending["conditions"] = json!({"ready": false, "serving": true, "terminating": true});
    fixture.slice("web-1", "IPv4", json!([ending, on(FAR, "n2")]));
    assert_eq!(fixture.index.checks()[&id("web")], Some(Check { port: 30_999, endpoints: 0 }));
    assert_eq!(
        fixture.table["198.51.100.1:80/6"].external_endpoints.as_ref().map(listed),
        Some(vec![NEAR.to_owned()])
    );
}

#[test]
fn headless_service_has_no_entries() {
    assert!(Fixture::with_web(json!({"spec": {"clusterIP": "None"}})).table.is_empty());
}

#[test]
fn kubernetes_service_routes_to_local_api_port() {
    let mut fixture = Fixture::new();
    fixture.service("kubernetes", json!({}));
    let api = Endpoint { address: IpAddr::from([10, 244, 0, 1]), port: 6443 };
    assert_eq!(fixture.table["10.96.0.7:80/6"].endpoints, [api].into());
}

#[test]
fn update_affects_only_its_service_and_deletion_leaves_no_state() {
    let mut fixture = Fixture::with_web(json!({}));
    fixture.service("other", json!({"spec": {"clusterIP": "10.96.0.8"}}));
    assert_eq!(fixture.slice("web-1", "IPv4", json!([on(FAR, "n2")])), 1);
    fixture.index.update_slice(id("web-1"), None);
    fixture.settle();
    assert!(fixture.behind("10.96.0.7:80/6").is_empty());
    for name in ["web", "other"] {
        fixture.index.update_service(id(name), None);
    }
    fixture.settle();
    assert!(
        fixture.table.is_empty()
            && fixture.index.slices.is_empty()
            && fixture.index.owners.is_empty()
    );
}

#[test]
fn service_ports_times_endpoints_is_limited() {
    let mut fixture = Fixture::new();
    let ports: Vec<_> = (1..=1001).map(|port| json!({"port": port})).collect();
    fixture.service("web", json!({"spec": {"ports": ports}}));
    assert_eq!(fixture.table.len(), 1001);
    let endpoints = (2..101).map(|last| on(&format!("10.244.1.{last}"), "n2"));
    fixture.slice("web-1", "IPv4", endpoints.collect());
    assert_eq!(fixture.table.len(), 1000);
    assert_eq!(fixture.behind("10.96.0.7:1000/6").len(), 99);
}

#[test]
fn annotated_service_forwards_all_ports_to_its_ready_endpoints() {
    const ANY_PORT: &str = "10.96.0.7:0/17";
    let mut fixture = Fixture::with_web(json!({"metadata": {"annotations": {ALL_PORTS: "true"}}}));
    assert_eq!(fixture.behind(ANY_PORT), [NEAR, FAR]);
    let unready = json!({"addresses": [FAR], "conditions": {"ready": false}});
    fixture.slice("web-1", "IPv4", json!([on(NEAR, "n1"), unready]));
    assert_eq!(fixture.behind(ANY_PORT), [NEAR]);
    fixture.service("web", json!({}));
    assert!(!fixture.table.contains_key(ANY_PORT));
}
