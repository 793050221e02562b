//! Compares the compiled rules of two nodes with the reference model, for random policies and without a kernel.

mod model;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use podium_dataplane::network_policy::{AllowList, AllowRule, Member, Peers, Ports, Rules};
use podium_dataplane::{Protocol, link_name};
use podium_network_policy::pod_roster::{self, PodRoster, ReferencedFields, RosterPod};
use podium_network_policy::{Identity, Policy};
use podium_network_policy_rules::{ByName, Cluster, Compiler, Node, Pod};
use serde_json::json;

use model::{PORTS, PolicyModel};

const NODES: [u8; 2] = [0, 1];
const PODS: std::ops::Range<usize> = 0..6;
const EXTERNAL_HOST: [u8; 4] = [192, 0, 2, 2];
/// In the order of [`model::PROTOCOLS`].
const PROTOCOLS: [Protocol; 3] = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];

/// Returns an IPv4 address and an IPv6 address that is derived from it.
fn both(octets: [u8; 4]) -> Vec<IpAddr> {
    let [high, low] = [[octets[0], octets[1]], [octets[2], octets[3]]].map(u16::from_be_bytes);
    vec![Ipv4Addr::from(octets).into(), [0xfd00, 0, 0, 0, 0, 0, high, low].into()]
}

fn node_of(pod: usize) -> u8 {
    (pod / 3) as u8
}

fn addresses_of(pod: usize) -> Vec<IpAddr> {
    both([10, 244, node_of(pod), 2 + pod as u8 % 3])
}

fn pods_of(node: u8) -> impl Iterator<Item = usize> {
    PODS.filter(move |pod| node_of(*pod) == node)
}

fn identity_of(pod: usize, model: &PolicyModel) -> Identity {
    Identity::from_pod(&json!({
        "metadata": {"namespace": model::namespace_of(pod), "labels": model.pods[pod]},
        "spec": {"containers": [{"ports": model::ports_of(pod)}]},
    }))
}

/// Builds a node's PodRoster as the leader does.
fn build_roster(node: u8, model: &PolicyModel) -> PodRoster {
    let policies: Vec<_> = serde_json::from_value(model.policies().into()).expect("policies");
    let referenced = ReferencedFields::by(&policies);
    let describe = |pod| {
        let Identity { namespace, labels, ports, .. } = identity_of(pod, model);
        let identity = referenced.identity(&namespace, &labels, ports.into_iter());
        (identity, RosterPod { uid: format!("pod{pod}"), addresses: addresses_of(pod) })
    };
    let network = both([10, 244, node, 0]);
    let ranges = [format!("{}/24", network[0]), format!("{}/120", network[1])];
    let identities = pod_roster::identities(&ranges, pods_of(node).map(describe));
    PodRoster { identities, ..PodRoster::default() }
}

fn compile(compiler: &mut Compiler, node: u8, model: &PolicyModel) -> Rules {
    let policies = model.policies();
    let policies = policies.iter().map(Policy::parse);
    let policies =
        policies.map(|it| (format!("{}/{}", it.namespace, it.name).into(), Arc::new(it)));
    let namespaces = model.namespaces.iter().map(|(name, labels)| {
        ((*name).into(), Arc::new(serde_json::from_value(json!(labels)).expect("labels")))
    });
    let rosters = NODES.map(|it| (format!("n{it}").into(), Arc::new(build_roster(it, model))));
    let cluster = Cluster {
        policies: &policies.collect(),
        namespaces: &namespaces.collect(),
        rosters: &rosters.into(),
        machines: &Arc::new(BTreeSet::new()),
        api: &[],
        api_port: 6443,
        gateway_ports: &ByName::new(),
    };
    let describe = |pod| Pod {
        link: link_name(&format!("pod{pod}")),
        addresses: addresses_of(pod),
        identity: Some(Arc::new(identity_of(pod, model))),
    };
    let node = Node {
        name: &format!("n{node}"),
        addresses: &both([10, 244, node, 1]),
        dns_sources: &both([10, 244, node, 255]),
        dns: [10, 96, 0, 10].into(),
        pods: &pods_of(node).map(describe).collect::<Vec<_>>(),
    };
    let compiled = compiler.compile(cluster, node);
    assert!(compiled.closed.is_empty() && compiled.omissions.is_empty(), "{compiled:?}");
    compiled.rules
}

/// Evaluates an allow list for a peer that is a pod or the external host, as [`AllowRule`] documents it.
fn allows(rules: &Rules, list: Option<&AllowList>, peer: IpAddr, port: (Protocol, u16)) -> bool {
    let Some(list) = list else { return true };
    let is_member = |group, port| {
        let member = Member { group, address: peer, port };
        rules.members.values().any(|members| members.contains(&member))
    };
    let is_in = |ranges: &[(IpAddr, IpAddr)]| ranges.iter().any(|it| (it.0..=it.1).contains(&peer));
    let has_port = |ports: &Option<Ports>| {
        ports.is_none_or(|it| it.protocol == port.0 && (it.first..=it.last).contains(&port.1))
    };
    list.iter().any(|rule| match rule {
        AllowRule::Everything => true,
        AllowRule::Peers(Peers::Any, ports) => has_port(ports),
        AllowRule::Peers(Peers::Group(group), ports) => is_member(*group, None) && has_port(ports),
        AllowRule::Peers(Peers::Ranges(ranges), ports)
        | AllowRule::RangesWithoutNodes(ranges, ports) => is_in(ranges) && has_port(ports),
        AllowRule::Listeners(group) => is_member(*group, Some(port)),
        AllowRule::Except(_) => panic!("the model denies no peer"),
        AllowRule::Dns(_)
        | AllowRule::LocalDns(..)
        | AllowRule::Api
        | AllowRule::MachinePort(_)
        | AllowRule::NodePodPort(_) => false,
    })
}

/// Whether the client's egress rules and the server's ingress rules allow a connection.
fn passes(nodes: &[Rules], client: IpAddr, server: IpAddr, port: (Protocol, u16)) -> bool {
    nodes.iter().all(|rules| {
        let egress = rules.pods.get(&client).and_then(|pod| pod.egress.as_ref());
        let ingress = rules.pods.get(&server).and_then(|pod| pod.ingress.as_ref());
        allows(rules, egress, server, port) && allows(rules, ingress, client, port)
    })
}

#[test]
fn compiled_rules_match_the_model_as_policies_change() {
    let pod_addresses: Vec<_> = PODS.map(addresses_of).collect();
    let hosts = [pod_addresses.concat(), both(EXTERNAL_HOST)].concat();
    let pairs = hosts.iter().flat_map(|client| hosts.iter().map(move |server| (*client, *server)));
    let pairs = pairs.filter(|(one, other)| one != other && one.is_ipv4() == other.is_ipv4());
    let ports = (0..PROTOCOLS.len()).flat_map(|protocol| PORTS.map(|port| (protocol, port)));
    // The compilers keep their caches from one seed to the next.
    let mut compilers = NODES.map(|_| Compiler::default());
    let (mut allowed, mut denied) = (0, 0);
    for seed in 0..200 {
        let model = PolicyModel::draw(seed, &pod_addresses, &both(EXTERNAL_HOST));
        let nodes = NODES.map(|node| compile(&mut compilers[usize::from(node)], node, &model));
        for (client, server) in pairs.clone() {
            for (protocol, port) in ports.clone() {
                let is_allowed = model.allows(client, server, protocol, port);
                assert_eq!(
                    passes(&nodes, client, server, (PROTOCOLS[protocol], port)),
                    is_allowed,
                    "seed {seed}: {client} to {server}, {} {port}: {}",
                    model::PROTOCOLS[protocol],
                    json!(model.policies())
                );
                *(if is_allowed { &mut allowed } else { &mut denied }) += 1;
            }
        }
    }
    assert!(allowed > denied / 10 && denied > allowed / 10, "{allowed} allowed, {denied} denied");
}
