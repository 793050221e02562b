//! The list of other nodes to which the pod network overlay needs tunnels and routes, computed from Machine and Node
//! objects. Does no I/O.
//!
//! A peer is a Machine and a Node with the same name: the Node supplies the pod CIDR and the Machine the tunnel
//! endpoint. One machine's data must not break routing to another, so a range that is outside the cluster's pod
//! network, or belongs to this node or another peer, is ignored and reported.
//!
//! With ten thousand machines, updates arrive constantly. Only fields that affect routing are kept, so most updates are
//! no-ops.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_bootstrap::Fingerprint;
use podium_dataplane::overlay::{OverlayConfig, OverlayMode, OverlayPeer, PublicKey, Underlay};
use podium_link::Cidr;
use podium_types::k8s::api::core::v1::{Node, NodeAddress};
use podium_types::kinds::core::node::is_behind_nat;
use podium_types::{Machine, ObjectKey, VoterEligibility};
use podium_uplink::informer::InformerEvent;
use serde::de::DeserializeOwned;

/// Lower bound for a reported path MTU (the IPv6 minimum), since the reporting machine may be compromised.
const MIN_PATH_MTU: u32 = 1280;

/// The routing-related state of other nodes.
pub(super) struct Peers {
    local_name: String,
    node_pods: Cidr,
    /// The cluster's current pod CIDR.
    pub(super) cluster_pods: Cidr,
    /// The default port for machines that publish no endpoint.
    port: u16,
    /// True if the tunnel learns peer endpoints from their traffic.
    supports_roaming: bool,
    machines: BTreeMap<String, PeerEndpoint>,
    nodes: BTreeMap<String, PeerPodCidrs>,
}

/// The connectivity fields of a Machine.
#[derive(Debug, PartialEq, Eq)]
struct PeerEndpoint {
    identity_key: Option<String>,
    public_key: Option<String>,
    endpoint: Option<SocketAddr>,
    addresses: Vec<IpAddr>,
    /// Addresses that the machine reports but that have not been verified. They may be used only as the tunnel
    /// endpoint.
    unproven: Vec<IpAddr>,
    path_mtu: Option<u32>,
    is_voter: bool,
    /// False if the machine was expelled (permanently banned) from the cluster.
    is_member: bool,
}

/// The pod network fields of a Node.
#[derive(Debug, PartialEq, Eq)]
struct PeerPodCidrs {
    ranges: Vec<Cidr>,
    behind_nat: bool,
}

impl From<Machine> for PeerEndpoint {
    fn from(machine: Machine) -> Self {
        let claimed = machine.claimed_addresses().into_iter();
        Self {
            unproven: claimed.filter(|address| !machine.has_proven(*address)).collect(),
            addresses: addresses(&machine).collect(),
            endpoint: machine.spec.endpoint.and_then(|text| text.parse().ok()),
            path_mtu: machine.spec.path_mtu.and_then(|bytes| u32::try_from(bytes).ok()),
            is_voter: machine.status.and_then(|status| status.voter).unwrap_or_default(),
            is_member: machine.spec.voting != Some(VoterEligibility::Expelled),
            identity_key: machine.spec.identity_key,
            public_key: machine.spec.public_key,
        }
    }
}

impl From<Node> for PeerPodCidrs {
    fn from(node: Node) -> Self {
        Self { ranges: pod_cidrs(&node), behind_nat: is_behind_nat(&node) }
    }
}

/// The desired overlay routing state.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Table {
    /// Peers by node name.
    pub(super) peers: BTreeMap<String, OverlayPeer>,
    pub(super) underlay: Underlay,
    /// The machines behind NAT, by key fingerprint, each with its own address in the pod network.
    pub(super) fallback_addresses: BTreeMap<Fingerprint, IpAddr>,
    /// Human-readable descriptions of the ignored entries.
    pub(super) ignored: Vec<String>,
}

impl Table {
    pub(super) fn list_peer_addresses(&self) -> BTreeSet<IpAddr> {
        self.peers.values().flat_map(|peer| &peer.addresses).copied().collect()
    }
}

impl Peers {
    /// Creates an empty peer set for the node `local_name`.
    pub(super) fn new(local_name: String, config: &OverlayConfig) -> Self {
        Self {
            local_name,
            node_pods: config.node_pods,
            cluster_pods: config.cluster_pods,
            port: config.mode.port().unwrap_or_default(),
            supports_roaming: matches!(config.mode, OverlayMode::WireGuard(_)),
            machines: BTreeMap::new(),
            nodes: BTreeMap::new(),
        }
    }

    /// Applies a Machine event and returns whether the table may have changed.
    pub(super) fn observe_machines(&mut self, update: &InformerEvent) -> bool {
        apply_event::<Machine, _>(&mut self.machines, update)
    }

    /// Applies a Node event and returns whether the table may have changed.
    pub(super) fn observe_nodes(&mut self, update: &InformerEvent) -> bool {
        apply_event::<Node, _>(&mut self.nodes, update)
    }

    /// Computes the routing table. If nodes conflict over a range, key or address, a control-plane node wins over a
    /// worker, and then the name that sorts first. `local_addresses` is this machine's addresses, and `ipv6` the
    /// cluster's IPv6 pod CIDR.
    pub(super) fn build_table(&self, local_addresses: &[IpAddr], ipv6: Option<Cidr>) -> Table {
        let mut table = Table { underlay: self.underlay(), ..Table::default() };
        let mut used_ranges = BTreeSet::from([self.node_pods]);
        let mut used_keys = BTreeSet::new();
        let mut used_addresses = BTreeSet::new();
        let mut machines: Vec<_> =
            self.machines.iter().filter(|(_, machine)| machine.is_member).collect();
        machines.sort_by_key(|(_, machine)| !machine.is_voter);
        for (name, machine) in machines {
            if *name == self.local_name {
                continue;
            }
            let Some(node) = self.nodes.get(name) else { continue };
            let mut pods = Vec::new();
            for &cidr in &node.ranges {
                if !self.is_pod_subnet(cidr) || overlaps(&used_ranges, cidr) {
                    table.ignored.push(format!("node {name}: pod CIDR {cidr} overlaps another node's or is not a subnet of the pod network"));
                } else {
                    used_ranges.insert(cidr);
                    pods.push(cidr);
                }
            }
            let Some(endpoint) = self.endpoint(machine, local_addresses) else { continue };
            let Some(&first_range) = pods.first() else { continue };
            let public_key = machine.public_key.as_ref().and_then(|text| {
                let parsed = text.parse::<PublicKey>();
                let problem = match parsed {
                    Ok(key) if used_keys.insert(key) => return Some(key),
                    Ok(_) => "another machine has the same public key".to_owned(),
                    Err(error) => format!("invalid public key: {error}"),
                };
                table.ignored.push(format!("machine {name}: {problem}"));
                None
            });
            let mut addresses: BTreeSet<IpAddr> = machine.addresses.iter().copied().collect();
            addresses.insert(endpoint.ip());
            addresses.retain(|address| !machine.unproven.contains(address));
            let is_pod_address = |address| {
                ipv6.iter().chain([&self.cluster_pods]).any(|range| range.contains(address))
            };
            addresses
                .retain(|address| !is_pod_address(*address) && used_addresses.insert(*address));
            let is_behind_nat = node.behind_nat;
            if is_behind_nat && !self.supports_roaming {
                table
                    .ignored
                    .push(format!("node {name}: a node behind NAT requires the WireGuard overlay"));
            }
            if is_behind_nat
                && let Some((fingerprint, address)) = find_fallback_address(machine, first_range)
            {
                table.fallback_addresses.insert(fingerprint, address);
            }
            let peer = OverlayPeer { public_key, endpoint, addresses, pods, roams: is_behind_nat };
            table.peers.insert(name.clone(), peer);
        }
        table
    }

    /// Returns the underlay settings, with the smallest path MTU that any cluster machine reported.
    fn underlay(&self) -> Underlay {
        let machines = self.machines.iter();
        let counted =
            machines.filter(|(name, machine)| machine.is_member && self.nodes.contains_key(*name));
        let limits = counted.filter_map(|(_, machine)| machine.path_mtu);
        Underlay {
            limit_bytes: limits.min().map(|limit| limit.max(MIN_PATH_MTU)),
            behind_nat: self.nodes.get(&self.local_name).is_some_and(|node| node.behind_nat),
        }
    }

    fn is_pod_subnet(&self, cidr: Cidr) -> bool {
        self.cluster_pods.contains(cidr.address)
            && cidr.prefix_length > self.cluster_pods.prefix_length
    }

    /// Returns the peer's published endpoint, or another of its addresses if this machine lacks the endpoint's IP
    /// family.
    fn endpoint(&self, machine: &PeerEndpoint, local_addresses: &[IpAddr]) -> Option<SocketAddr> {
        let others = machine.addresses.iter().map(|address| SocketAddr::new(*address, self.port));
        let lacks_family = |endpoint: &SocketAddr| {
            local_addresses.iter().all(|local| local.is_ipv4() != endpoint.is_ipv4())
        };
        machine.endpoint.into_iter().chain(others).min_by_key(lacks_family)
    }
}

/// Whether `other` overlaps any of `networks`. These are sorted and disjoint, so only the two neighbours of `other`
/// need checking.
fn overlaps(networks: &BTreeSet<Cidr>, other: Cidr) -> bool {
    let neighbours = [networks.range(..other).next_back(), networks.range(other..).next()];
    neighbours.into_iter().flatten().any(|network| network.overlaps(other))
}

/// Returns a machine's key fingerprint and the first host address of its pod CIDR.
fn find_fallback_address(machine: &PeerEndpoint, pod_cidr: Cidr) -> Option<(Fingerprint, IpAddr)> {
    let key = STANDARD.decode(machine.identity_key.as_ref()?).ok()?;
    let IpAddr::V4(network) = pod_cidr.address else { return None };
    Some((
        Fingerprint::from_public_key(&key),
        Ipv4Addr::from_bits(network.to_bits().wrapping_add(1)).into(),
    ))
}

/// Returns a Node's IPv4 pod CIDRs. The IPv6 ones are derived from them.
fn pod_cidrs(node: &Node) -> Vec<Cidr> {
    let Some(spec) = &node.spec else { return Vec::new() };
    let listed = spec.pod_cidrs.iter().flatten().chain(&spec.pod_cidr);
    let mut parsed = Vec::new();
    for cidr in listed.filter_map(|text| text.parse::<Cidr>().ok()) {
        // podCIDR repeats the first entry of podCIDRs.
        if cidr.address.is_ipv4() && !parsed.contains(&cidr.network()) {
            parsed.push(cidr.network());
        }
    }
    parsed
}

fn addresses(machine: &Machine) -> impl Iterator<Item = IpAddr> {
    let listed = machine.status.iter().flat_map(|status| &status.addresses);
    listed
        .filter(|entry| entry.type_ != "Hostname")
        .filter_map(|entry: &NodeAddress| entry.address.parse().ok())
}

/// Applies an event to a map of objects by name and returns whether anything changed. An object that cannot be decoded
/// counts as deleted.
fn apply_event<O: DeserializeOwned, T: From<O> + PartialEq>(
    objects: &mut BTreeMap<String, T>,
    update: &InformerEvent,
) -> bool {
    let decoded = |key: &str, value: &[u8]| match podium_types::object::from_stored::<O>(value) {
        Ok(object) => Some(T::from(object)),
        Err(error) => {
            tracing::error!(key, %error, "cannot decode stored object");
            None
        }
    };
    match update {
        InformerEvent::All(records) => {
            let decoded_objects = records.iter().filter_map(|record| {
                Some((name(&record.key)?, decoded(&record.key, &record.value)?))
            });
            *objects = decoded_objects.collect();
            true
        }
        InformerEvent::Changes(events) => {
            let mut has_changed = false;
            for event in events {
                let Some(name) = name(&event.key) else { continue };
                let record = event.record.as_ref();
                let object = record.and_then(|record: &Arc<_>| decoded(&event.key, &record.value));
                has_changed |= objects.get(&name) != object.as_ref();
                match object {
                    Some(object) => drop(objects.insert(name, object)),
                    None => drop(objects.remove(&name)),
                }
            }
            has_changed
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

    /// The peer set of node `n1`, whose pod CIDR is 10.244.0.0/24.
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
            self.build_table(&[IpAddr::from([10, 77, 0, 1])], None)
        }

        fn add(&mut self, name: &str, number: u8, pods: &str) {
            let machine = json!({"metadata": {"name": name},
                "spec": {"publicKey": key(number).to_string(), "endpoint": format!("10.77.0.{number}:51820")},
                "status": {"addresses": [
                    {"type": "InternalIP", "address": format!("10.77.0.{number}")},
                    {"type": "InternalIP", "address": format!("192.0.2.{number}")},
                    {"type": "Hostname", "address": name}]}});
            self.machines.insert(name.to_owned(), parse::<Machine>(machine).into());
            let node =
                json!({"metadata": {"name": name}, "spec": {"podCIDR": pods, "podCIDRs": [pods]}});
            self.nodes.insert(name.to_owned(), parse::<Node>(node).into());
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
    fn smallest_reported_path_mtu_applies_down_to_the_minimum() {
        let mut peers = peers();
        peers.add("n2", 2, "10.244.1.0/24");
        for (found, limit) in [
            ([Some(1450), Some(1400)], Some(1400)),
            ([Some(68), None], Some(1280)),
            ([None; 2], None),
        ] {
            for (machine, found) in peers.machines.values_mut().zip(found) {
                machine.path_mtu = found;
            }
            assert_eq!(peers.seen().underlay.limit_bytes, limit);
        }
    }

    #[test]
    fn peer_behind_nat_has_a_roaming_endpoint_and_is_reached_through_its_tunnel() {
        let mut peers = peers();
        peers.add("n2", 2, "10.244.1.0/24");
        peers.machines.get_mut("n2").expect("n2").identity_key = Some(STANDARD.encode([2]));
        assert!(peers.seen().fallback_addresses.is_empty());
        let label = |peers: &mut Peers, name: &str| {
            let node: Node = parse(json!({"metadata": {"labels": {BEHIND_NAT: "true"}}}));
            peers.nodes.get_mut(name).expect(name).behind_nat = PeerPodCidrs::from(node).behind_nat;
        };
        label(&mut peers, "n2");
        let table = peers.seen();
        assert!(table.peers["n2"].roams && !table.underlay.behind_nat);
        assert_eq!(
            table.fallback_addresses,
            [(Fingerprint::from_public_key(&[2]), IpAddr::from([10, 244, 1, 1]))].into()
        );
        label(&mut peers, "n1");
        assert!(peers.seen().underlay.behind_nat);
    }

    #[test]
    fn unverified_worker_address_is_not_trusted() {
        let mut peers = peers();
        peers.add("n2", 2, "10.244.1.0/24");
        let mut machine = json!({
            "metadata": {"annotations": {"podium.dev/proven-addresses": "10.77.0.2"}},
            "spec": {"endpoint": "198.51.100.1:51820"},
            "status": {"addresses": [
                {"type": "InternalIP", "address": "10.77.0.2"}, {"type": "ExternalIP", "address": "192.0.2.9"}]}});
        for (is_voter, own) in [(false, 1), (true, 3)] {
            machine["status"]["voter"] = is_voter.into();
            peers.machines.insert("n2".to_owned(), parse::<Machine>(machine.clone()).into());
            let addresses = &peers.seen().peers["n2"].addresses;
            assert!(
                addresses.len() == own && addresses.contains(&[10, 77, 0, 2].into()),
                "{addresses:?}"
            );
        }
    }

    #[test]
    fn peer_endpoint_uses_a_common_ip_family() {
        let mut peers = peers();
        peers.add("n2", 2, "10.244.1.0/24");
        let address = "fd77::2".parse().expect("an address");
        peers.machines.get_mut("n2").expect("n2").addresses.push(address);
        assert_eq!(peers.seen().peers["n2"].endpoint.to_string(), "10.77.0.2:51820");
        let table = peers.build_table(&["fd77::1".parse().expect("an address")], None);
        assert_eq!(table.peers["n2"].endpoint.to_string(), "[fd77::2]:51820");
    }

    #[test]
    fn machine_without_node_is_not_a_peer() {
        let mut peers = peers();
        peers.add("n2", 2, "10.244.1.0/24");
        peers.nodes.remove("n2");
        assert_eq!(peers.seen(), Table::default());
    }

    #[test]
    fn overlapping_or_out_of_range_pod_cidr_is_ignored() {
        for range in
            ["10.244.0.0/24", "10.244.0.128/25", "0.0.0.0/0", "10.96.0.0/24", "10.244.0.0/16"]
        {
            let mut peers = peers();
            peers.add("n2", 2, range);
            peers.add("n3", 3, "10.244.2.0/24");
            let table = peers.seen();
            assert_eq!(table.peers.keys().collect::<Vec<_>>(), ["n3"], "{range}");
            let said = format!(
                "node n2: pod CIDR {range} overlaps another node's or is not a subnet of the pod network"
            );
            assert_eq!(table.ignored, [said]);
        }
    }

    #[test]
    fn pod_cidr_becomes_routable_after_pod_network_expands() {
        let mut peers = peers();
        peers.add("n2", 2, "10.192.7.0/24");
        peers.add("n3", 3, "10.192.0.0/16");
        assert!(peers.seen().peers.is_empty());
        peers.cluster_pods = "10.192.0.0/10".parse().expect("a range");
        assert_eq!(peers.seen().peers.keys().collect::<Vec<_>>(), ["n2"]);
    }

    #[test]
    fn conflict_between_peers_is_won_by_the_name_that_sorts_first() {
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
    fn voter_wins_conflict_with_worker_regardless_of_name() {
        let mut peers = peers();
        peers.add("a-worker", 2, "10.244.1.0/24");
        peers.add("n2", 2, "10.244.1.0/24");
        peers.machines.get_mut("n2").expect("n2").is_voter = true;
        assert_eq!(peers.seen().peers.keys().collect::<Vec<_>>(), ["n2"]);
    }

    #[test]
    fn peer_without_endpoint_uses_its_first_address() {
        let mut peers = peers();
        peers.add("n2", 2, "10.244.1.0/24");
        if let Some(machine) = peers.machines.get_mut("n2") {
            machine.endpoint = None;
        }
        let endpoint = peers.seen().peers["n2"].endpoint;
        assert_eq!(endpoint, SocketAddr::from(([10, 77, 0, 2], 51820)));
        if let Some(machine) = peers.machines.get_mut("n2") {
            machine.addresses.clear();
        }
        assert_eq!(peers.seen(), Table::default());
    }
}
