//! Who the peers are: a view of Machines and Nodes. Pure.
//!
//! A peer is a Machine with a Node of the same name: the Node has the part of the pod addresses, the Machine the way to it.
//! What one machine says must not harm the way to another: a range outside the cluster's pod addresses, or one that this
//! node or another peer has, is ignored and named.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_dataplane::overlay::{OverlayConfig, OverlayMode, OverlayPeer, PublicKey, Underlay};
use podium_forming::Fingerprint;
use podium_link::Cidr;
use podium_types::k8s::api::core::v1::{Node, NodeAddress};
use podium_types::kinds::core::node::is_behind_nat;
use podium_types::{Machine, ObjectKey, Voting};
use serde::de::DeserializeOwned;

use crate::follow::News;

/// No machine's word makes all packets smaller than this, the least of IPv6: it may have been taken over.
const LEAST_LIMIT_BYTES: u32 = 1280;

/// What is known of other nodes.
pub(super) struct Peers {
    own: String,
    node_pods: Cidr,
    cluster_pods: Cidr,
    /// For machines that publish no endpoint.
    port: u16,
    /// Whether the tunnels learn where a peer is.
    roaming: bool,
    machines: BTreeMap<String, Machine>,
    nodes: BTreeMap<String, Node>,
}

/// Where packets should go.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Table {
    /// By the node's name.
    pub(super) peers: BTreeMap<String, OverlayPeer>,
    pub(super) underlay: Underlay,
    /// The machines behind NAT, and their own addresses among the pods'.
    pub(super) detours: BTreeMap<Fingerprint, IpAddr>,
    /// What was left out, and why; for people.
    pub(super) ignored: Vec<String>,
}

impl Peers {
    /// Nobody, seen from the node `own`.
    pub(super) fn new(own: String, config: &OverlayConfig) -> Self {
        Self {
            own,
            node_pods: config.node_pods,
            cluster_pods: config.cluster_pods,
            port: config.mode.port().unwrap_or_default(),
            roaming: matches!(config.mode, OverlayMode::WireGuard(_)),
            machines: BTreeMap::new(),
            nodes: BTreeMap::new(),
        }
    }

    /// Takes in news of Machines.
    pub(super) fn machines(&mut self, news: &News) {
        take(&mut self.machines, news);
    }

    /// Takes in news of Nodes.
    pub(super) fn nodes(&mut self, news: &News) {
        take(&mut self.nodes, news);
    }

    /// Where packets should go. A range, a key or an address that two have is a voter's before a worker's, then the one's whose
    /// name is first. `own`: this machine's addresses. `ipv6`: all pod addresses of that family.
    pub(super) fn table(&self, own: &[IpAddr], ipv6: Option<Cidr>) -> Table {
        let mut table = Table { underlay: self.underlay(), ..Table::default() };
        let (mut ranges, mut keys) = (vec![self.node_pods], BTreeSet::new());
        let mut hosts = BTreeSet::new();
        let votes = |machine: &Machine| {
            machine.status.as_ref().and_then(|status| status.voter).unwrap_or_default()
        };
        let mut machines: Vec<_> =
            self.machines.iter().filter(|(_, machine)| belongs(machine)).collect();
        machines.sort_by_key(|(_, machine)| !votes(machine));
        for (name, machine) in machines {
            let Some(node) = self.nodes.get(name).filter(|_| *name != self.own) else { continue };
            let mut pods = Vec::new();
            for cidr in pod_cidrs(node) {
                let taken = ranges.iter().find(|it| it.overlaps(cidr));
                if !self.is_part(cidr) || taken.is_some() {
                    table.ignored.push(format!("node {name}: its pod range {cidr} is not its own"));
                } else {
                    ranges.push(cidr);
                    pods.push(cidr);
                }
            }
            let Some(endpoint) = self.endpoint(machine, own) else { continue };
            let Some(&part) = pods.first() else { continue };
            let public_key = machine.spec.public_key.as_ref().and_then(|text| {
                let parsed = text.parse::<PublicKey>();
                let problem = match parsed {
                    Ok(key) if keys.insert(key) => return Some(key),
                    Ok(_) => "another machine has its public key".to_owned(),
                    Err(error) => format!("its public key: {error}"),
                };
                table.ignored.push(format!("machine {name}: {problem}"));
                None
            });
            let mut addresses: BTreeSet<IpAddr> = addresses(machine).collect();
            addresses.insert(endpoint.ip());
            let is_of_pods =
                |it| ipv6.iter().chain([&self.cluster_pods]).any(|all| all.contains(it));
            addresses.retain(|it| !is_of_pods(*it) && hosts.insert(*it));
            let roams = is_behind_nat(node);
            if roams && !self.roaming {
                table.ignored.push(format!("node {name}: behind NAT only WireGuard reaches it"));
            }
            table.detours.extend(detour(machine, part).filter(|_| roams));
            let peer = OverlayPeer { public_key, endpoint, addresses, pods, roams };
            table.peers.insert(name.clone(), peer);
        }
        table
    }

    /// The smallest limit that a machine of the cluster has found.
    fn underlay(&self) -> Underlay {
        let machines = self.machines.iter();
        let counted = machines.filter(|(name, it)| belongs(it) && self.nodes.contains_key(*name));
        let limits = counted.filter_map(|(_, machine)| u32::try_from(machine.spec.path_mtu?).ok());
        Underlay {
            limit_bytes: limits.min().map(|limit| limit.max(LEAST_LIMIT_BYTES)),
            behind_nat: self.nodes.get(&self.own).is_some_and(is_behind_nat),
        }
    }

    fn is_part(&self, cidr: Cidr) -> bool {
        self.cluster_pods.contains(cidr.address)
            && cidr.prefix_length > self.cluster_pods.prefix_length
    }

    /// What it has published, unless that is of a family that this machine lacks and it has another.
    fn endpoint(&self, machine: &Machine, own: &[IpAddr]) -> Option<SocketAddr> {
        let published = machine.spec.endpoint.as_ref().and_then(|text| text.parse().ok());
        let others = addresses(machine).map(|address| SocketAddr::new(address, self.port));
        let is_foreign = |it: &SocketAddr| own.iter().all(|own| own.is_ipv4() != it.is_ipv4());
        published.into_iter().chain(others).min_by_key(is_foreign)
    }
}

fn belongs(machine: &Machine) -> bool {
    machine.spec.voting != Some(Voting::Expelled)
}

/// A machine, and the first address of its part of the pod addresses.
fn detour(machine: &Machine, part: Cidr) -> Option<(Fingerprint, IpAddr)> {
    let key = STANDARD.decode(machine.spec.identity_key.as_ref()?).ok()?;
    let IpAddr::V4(network) = part.address else { return None };
    Some((Fingerprint::of(&key), Ipv4Addr::from_bits(network.to_bits().wrapping_add(1)).into()))
}

/// Those of IPv4: the others follow from them.
fn pod_cidrs(node: &Node) -> Vec<Cidr> {
    let Some(spec) = &node.spec else { return Vec::new() };
    let listed = spec.pod_cidrs.iter().flatten().chain(&spec.pod_cidr);
    let mut parsed = Vec::new();
    for cidr in listed.filter_map(|text| text.parse::<Cidr>().ok()) {
        // The single field repeats the first of the list.
        if cidr.address.is_ipv4() && !parsed.contains(&cidr.network()) {
            parsed.push(cidr.network());
        }
    }
    parsed
}

fn addresses(machine: &Machine) -> impl Iterator<Item = IpAddr> {
    let listed = machine.status.iter().flat_map(|status| &status.addresses);
    listed
        .filter(|it| it.type_ != "Hostname")
        .filter_map(|it: &NodeAddress| it.address.parse().ok())
}

/// Takes in objects of one kind, by name; one that does not fit its kind is as good as gone.
fn take<T: DeserializeOwned>(known: &mut BTreeMap<String, T>, news: &News) {
    let decoded = |key: &str, value: &[u8]| match serde_json::from_slice(value) {
        Ok(object) => Some(object),
        Err(error) => {
            tracing::error!(key, %error, "an object does not fit its kind");
            None
        }
    };
    match news {
        News::All(records) => {
            let all = records
                .iter()
                .filter_map(|it| Some((name(&it.key)?, decoded(&it.key, &it.value)?)));
            *known = all.collect();
        }
        News::Changes(events) => {
            for event in events {
                let Some(name) = name(&event.key) else { continue };
                let record = event.record.as_ref();
                match record.and_then(|it: &Arc<_>| decoded(&event.key, &it.value)) {
                    Some(object) => drop(known.insert(name, object)),
                    None => drop(known.remove(&name)),
                }
            }
        }
    }
}

fn name(key: &str) -> Option<String> {
    ObjectKey::parse(key).map(|key| key.name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use podium_dataplane::overlay::PrivateKey;
    use podium_types::kinds::core::node::BEHIND_NAT;
    use serde_json::{Value, json};

    fn key(fill: u8) -> PublicKey {
        PrivateKey::new([fill; 32]).public()
    }

    /// Seen from `n1`, which has 10.244.0.0/24.
    fn peers() -> Peers {
        let config = OverlayConfig {
            mode: OverlayMode::WireGuard(PrivateKey::new([1; 32])),
            node_pods: "10.244.0.0/24".parse().expect("a range"),
            cluster_pods: "10.244.0.0/16".parse().expect("a range"),
        };
        let mut peers = Peers::new("n1".to_owned(), &config);
        peers.add("n1", 1, "10.244.0.0/24");
        peers
    }

    fn parse<T: DeserializeOwned>(value: Value) -> T {
        serde_json::from_value(value).expect("an object")
    }

    impl Peers {
        fn seen(&self) -> Table {
            self.table(&[IpAddr::from([10, 77, 0, 1])], None)
        }

        fn add(&mut self, name: &str, number: u8, pods: &str) {
            let machine = json!({"metadata": {"name": name},
                "spec": {"publicKey": key(number).to_string(), "endpoint": format!("10.77.0.{number}:51820")},
                "status": {"addresses": [
                    {"type": "InternalIP", "address": format!("10.77.0.{number}")},
                    {"type": "InternalIP", "address": format!("192.0.2.{number}")},
                    {"type": "Hostname", "address": name}]}});
            self.machines.insert(name.to_owned(), parse(machine));
            let node =
                json!({"metadata": {"name": name}, "spec": {"podCIDR": pods, "podCIDRs": [pods]}});
            self.nodes.insert(name.to_owned(), parse(node));
        }
    }

    #[test]
    fn every_other_node_is_a_peer() {
        let mut peers = peers();
        peers.add("n2", 2, "10.244.1.0/24");
        let expected = OverlayPeer {
            public_key: Some(key(2)),
            endpoint: SocketAddr::from(([10, 77, 0, 2], 51820)),
            addresses: BTreeSet::from([IpAddr::from([10, 77, 0, 2]), IpAddr::from([192, 0, 2, 2])]),
            pods: vec!["10.244.1.0/24".parse().expect("a range")],
            roams: false,
        };
        let table = peers.seen();
        assert_eq!(table.peers, BTreeMap::from([("n2".to_owned(), expected)]));
        assert_eq!(table.ignored, Vec::<String>::new());
    }

    #[test]
    fn the_smallest_limit_that_anybody_has_found_counts_down_to_the_least() {
        let mut peers = peers();
        peers.add("n2", 2, "10.244.1.0/24");
        for (found, limit) in [
            ([Some(1450), Some(1400)], Some(1400)),
            ([Some(68), None], Some(1280)),
            ([None; 2], None),
        ] {
            for (machine, found) in peers.machines.values_mut().zip(found) {
                machine.spec.path_mtu = found;
            }
            assert_eq!(peers.seen().underlay.limit_bytes, limit);
        }
    }

    #[test]
    fn a_machine_behind_nat_roams_and_is_spoken_to_through_its_tunnel() {
        let mut peers = peers();
        peers.add("n2", 2, "10.244.1.0/24");
        peers.machines.get_mut("n2").expect("n2").spec.identity_key = Some(STANDARD.encode([2]));
        assert!(peers.seen().detours.is_empty());
        let label = |peers: &mut Peers, name: &str| {
            let labels = [(BEHIND_NAT.to_owned(), "true".to_owned())].into();
            peers.nodes.get_mut(name).expect(name).metadata.labels = Some(labels);
        };
        label(&mut peers, "n2");
        let table = peers.seen();
        assert!(table.peers["n2"].roams && !table.underlay.behind_nat);
        assert_eq!(table.detours, [(Fingerprint::of(&[2]), IpAddr::from([10, 244, 1, 1]))].into());
        label(&mut peers, "n1");
        assert!(peers.seen().underlay.behind_nat);
    }

    #[test]
    fn a_machine_is_reached_by_a_family_that_both_have() {
        let mut peers = peers();
        peers.add("n2", 2, "10.244.1.0/24");
        let status = peers.machines.get_mut("n2").and_then(|machine| machine.status.as_mut());
        let address = parse(json!({"type": "InternalIP", "address": "fd77::2"}));
        status.expect("a status").addresses.push(address);
        assert_eq!(peers.seen().peers["n2"].endpoint.to_string(), "10.77.0.2:51820");
        let table = peers.table(&["fd77::1".parse().expect("an address")], None);
        assert_eq!(table.peers["n2"].endpoint.to_string(), "[fd77::2]:51820");
    }

    #[test]
    fn a_machine_whose_node_is_gone_is_no_peer() {
        let mut peers = peers();
        peers.add("n2", 2, "10.244.1.0/24");
        peers.nodes.remove("n2");
        assert_eq!(peers.seen(), Table::default());
    }

    #[test]
    fn nobody_takes_what_is_not_its_own() {
        for range in
            ["10.244.0.0/24", "10.244.0.128/25", "0.0.0.0/0", "10.96.0.0/24", "10.244.0.0/16"]
        {
            let mut peers = peers();
            peers.add("n2", 2, range);
            peers.add("n3", 3, "10.244.2.0/24");
            let table = peers.seen();
            assert_eq!(table.peers.keys().collect::<Vec<_>>(), ["n3"], "{range}");
            let said = format!("node n2: its pod range {range} is not its own");
            assert_eq!(table.ignored, [said]);
        }
    }

    #[test]
    fn what_two_have_is_the_first_ones() {
        let mut peers = peers();
        peers.add("n2", 2, "10.244.1.0/24");
        peers.add("n3", 2, "10.244.2.0/24");
        peers.add("n4", 4, "10.244.1.0/24");
        let table = peers.seen();
        assert_eq!(table.peers.keys().collect::<Vec<_>>(), ["n2", "n3"]);
        assert_eq!(table.peers["n3"].public_key, None);
        assert_eq!(table.peers["n3"].addresses, BTreeSet::new());
        assert_eq!(table.ignored.len(), 2, "{:?}", table.ignored);
    }

    #[test]
    fn a_worker_takes_nothing_of_a_voter_by_its_name() {
        let mut peers = peers();
        peers.add("a-worker", 2, "10.244.1.0/24");
        peers.add("n2", 2, "10.244.1.0/24");
        let status = peers.machines.get_mut("n2").and_then(|machine| machine.status.as_mut());
        status.expect("a status").voter = Some(true);
        assert_eq!(peers.seen().peers.keys().collect::<Vec<_>>(), ["n2"]);
    }

    #[test]
    fn a_machine_without_an_endpoint_is_reached_at_its_first_address() {
        let mut peers = peers();
        peers.add("n2", 2, "10.244.1.0/24");
        if let Some(machine) = peers.machines.get_mut("n2") {
            machine.spec.endpoint = None;
        }
        let endpoint = peers.seen().peers["n2"].endpoint;
        assert_eq!(endpoint, SocketAddr::from(([10, 77, 0, 2], 51820)));
        if let Some(machine) = peers.machines.get_mut("n2") {
            machine.status = None;
        }
        assert_eq!(peers.seen(), Table::default());
    }
}
