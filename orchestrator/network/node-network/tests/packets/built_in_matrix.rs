//! Connectivity under random NetworkPolicies between pods and everything else: the API, cluster DNS, nodes and an
//! external host. A `hostNetwork` pod is a socket of its node.
//!
//! The model knows none of Podium's translations. It sees a kube-apiserver on the second machine and a CoreDNS pod on
//! each node.

use std::collections::BTreeMap;
use std::net::IpAddr;

use podium_dataplane::{Endpoint, Protocol, ServiceAddress, ServiceTable};
use serde_json::Value;

use crate::lan::{
    API_PORT, DNS, DNS_USER, EXTERNAL_HOST, Lan, NODE_EXTERNAL_IP, both, listen, machine, send,
};
use crate::matrix::{install, seeds};
use crate::model::{PORTS, PolicyModel};
use crate::node::{arrives_from_user, connects};

const API_SERVICE: [u8; 4] = [10, 96, 0, 1];
/// Indexes into the model's protocols.
const TCP: usize = 0;
const UDP: usize = 1;
/// The host port of the first pod. Its neighbours have the following ones.
const FIRST_HOST_PORT: u16 = 3000;

/// The port that DNS queries. Its node probes another, or a reused source port would join an earlier flow of the other
/// sender.
const QUERY_PORT: u16 = PORTS[1];

/// The kind of a probe, whether it passed, and whether the model allows it.
type Probe = (&'static str, bool, bool);

fn dns_pod(node: u8) -> [IpAddr; 2] {
    both([10, 244, node, 255])
}

/// Programs the `kubernetes` Service as nodes do, and a host port for each pod of the first node.
fn publish(lan: &mut Lan) {
    let mut table = ServiceTable::new();
    for (number, pod) in (0..).zip(&lan.pods[..3]) {
        for (address, endpoint) in both(NODE_EXTERNAL_IP).into_iter().zip(pod.addresses) {
            let port = FIRST_HOST_PORT + number;
            let row = [Endpoint { address: endpoint, port: PORTS[0] }].into_iter().collect();
            table.insert(ServiceAddress { address, protocol: Protocol::Udp, port }, row);
        }
    }
    for (number, node) in (0..).zip(&mut lan.nodes) {
        let service =
            ServiceAddress { address: API_SERVICE.into(), protocol: Protocol::Tcp, port: API_PORT };
        let endpoint = Endpoint { address: [10, 244, number, 1].into(), port: API_PORT };
        table.insert(service, [endpoint].into_iter().collect());
        node.dataplane.apply_services(&table).expect("services");
    }
}

fn probe_egress(lan: &Lan, model: &PolicyModel, number: u8) -> Vec<Probe> {
    let (pod, home) = (&lan.pods[usize::from(number)], number / 3);
    let (from, own_node) = (&pod.namespace, &lan.nodes[usize::from(home)].namespace);
    let allows = |server, protocol, port| model.allows(pod.addresses[0], server, protocol, port);
    let allows_api = allows(machine(1).into(), TCP, API_PORT);
    let mut probes = vec![
        ("API Service", connects(lan, from, own_node, (API_SERVICE, API_PORT).into()), allows_api),
        (
            "DNS by UDP",
            lan.passes(from, own_node, DNS.into(), 53),
            allows(dns_pod(home)[0], UDP, 53),
        ),
        (
            "DNS by TCP",
            connects(lan, from, own_node, (DNS, 53).into()),
            allows(dns_pod(home)[0], TCP, 53),
        ),
    ];
    for (index, node) in (0..).zip(&lan.nodes) {
        for (family, client) in pod.addresses.into_iter().enumerate() {
            let (api, host) = (both([10, 244, index, 1])[family], both(machine(index))[family]);
            probes.push((
                "API of a node",
                connects(lan, from, &node.namespace, (api, API_PORT).into()),
                allows_api,
            ));
            probes.push((
                "to a node",
                lan.passes(from, &node.namespace, host, PORTS[0]),
                model.allows(client, host, UDP, PORTS[0]),
            ));
        }
    }
    probes
}

fn probe_ingress(lan: &Lan, model: &PolicyModel, number: u8) -> Vec<Probe> {
    let (pod, home) = (&lan.pods[usize::from(number)], number / 3);
    let queries = arrives_from_user(lan, DNS_USER, number.into(), QUERY_PORT);
    let mut probes = Vec::new();
    for (family, server) in pod.addresses.into_iter().enumerate() {
        let allows = |client| model.allows(client, server, UDP, PORTS[0]);
        for (index, node) in (0..).zip(&lan.nodes) {
            let dns = dns_pod(index)[family];
            probes.push((
                "from DNS",
                queries.contains(&dns),
                model.allows(dns, server, UDP, QUERY_PORT),
            ));
            // The test network's routes give a node's packets its machine's address.
            let is_allowed = index == home || allows(both(machine(index))[family]);
            probes.push((
                "from a node",
                lan.passes(&node.namespace, &pod.namespace, server, PORTS[0]),
                is_allowed,
            ));
        }
        if home == 0 {
            let listener = listen(&pod.namespace, PORTS[0]);
            let client = listen(&lan.external_host, 0);
            send(&client, both(NODE_EXTERNAL_IP)[family], FIRST_HOST_PORT + u16::from(number));
            probes.push((
                "from outside",
                !lan.arrived(&listener).is_empty(),
                allows(both(EXTERNAL_HOST)[family]),
            ));
        }
    }
    probes
}

#[test]
fn api_dns_node_and_external_connectivity_matches_network_policy_model() {
    let mut lan = Lan::new();
    publish(&mut lan);
    let addresses: Vec<_> = lan.pods.iter().map(|pod| pod.addresses.to_vec()).collect();
    let others =
        [EXTERNAL_HOST, machine(0), machine(1), [10, 244, 0, 1], [10, 244, 1, 255]].map(both);
    // The numbers of denied and allowed probes of each kind.
    let mut counts = BTreeMap::<&str, [usize; 2]>::new();
    for seed in seeds() {
        let mut model = PolicyModel::draw(seed, &addresses, others.as_flattened());
        model.system_pods = [dns_pod(0), dns_pod(1)].concat();
        install(&mut lan, &model, seed);
        for pod in 0..6 {
            let probes = [probe_egress(&lan, &model, pod), probe_ingress(&lan, &model, pod)];
            for (kind, passed, is_allowed) in probes.concat() {
                assert_eq!(
                    passed,
                    is_allowed,
                    "seed {seed}, pod {pod}, {kind}\npods {:?}, namespaces {:?}\n{}",
                    model.pods,
                    model.namespaces,
                    Value::from(model.policies())
                );
                counts.entry(kind).or_default()[usize::from(passed)] += 1;
            }
        }
    }
    println!("denied and allowed: {counts:?}");
    assert!(
        seeds().count() < 10 || !counts.values().flatten().any(|count| *count == 0),
        "{counts:?}"
    );
}
