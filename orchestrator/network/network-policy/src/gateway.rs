//! How egress rules match the gateway and the machines, whose addresses belong to no pod.

use std::net::IpAddr;

use podium_types::gateway::class::CREATED_FOR;
use podium_types::namespace;
use podium_types::object::{self, list_at};
use serde_json::Value;

use crate::{Identity, IpBlock, Labels, Peer, Protocol, Rule, ip_blocks};

/// A port on which clients reach the gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatewayPort {
    pub protocol: Protocol,
    /// The port that clients connect to.
    pub number: u16,
    /// For a Gateway or class with its own address: the port at the nodes' addresses in the pod network.
    pub target: Option<u16>,
    /// That own address, in each IP family.
    pub addresses: Vec<IpAddr>,
}

impl GatewayPort {
    /// The ports of the Ingresses on the machines' addresses.
    #[must_use]
    pub fn list_shared() -> [Self; 2] {
        [80, 443].map(|number| Self {
            protocol: Protocol::Tcp,
            number,
            target: None,
            addresses: Vec::new(),
        })
    }

    /// Lists the ports of a Service, if it is that of a Gateway or class with its own address.
    #[must_use]
    pub fn list_own(service: &Value) -> Vec<Self> {
        if object::namespace(service) != namespace::SYSTEM
            || object::annotation(service, CREATED_FOR).is_none()
        {
            return Vec::new();
        }
        let entries = list_at(service, &["status", "loadBalancer", "ingress"]).iter();
        let addresses: Vec<IpAddr> =
            entries.filter_map(|entry| entry["ip"].as_str()?.parse().ok()).collect();
        let read_number = |value: &Value| u16::try_from(value.as_u64()?).ok();
        let read_port = |port: &Value| {
            Some(Self {
                protocol: Protocol::from_port(port)?,
                number: read_number(&port["port"])?,
                target: Some(read_number(&port["targetPort"])?),
                addresses: addresses.clone(),
            })
        };
        list_at(service, &["spec", "ports"]).iter().filter_map(read_port).collect()
    }
}

impl Rule {
    /// Whether an egress rule allows a port of the gateway: by selecting its identity, or by an `ipBlock` with its own
    /// address. `system_labels` are those of `kube-system`.
    #[must_use]
    pub fn allows_gateway(&self, port: &GatewayPort, system_labels: &Labels) -> bool {
        let gateway = Identity::gateway();
        let is_gateway = |peer: &Peer| match peer {
            Peer::Pods(selection) => selection.has(&gateway, system_labels),
            Peer::Block(block) => port.addresses.iter().any(|address| block.has(*address)),
        };
        self.peers.as_ref().is_none_or(|peers| peers.iter().any(is_gateway))
            && self.has_port(port.protocol, port.number, None)
    }

    /// Whether each `ipBlock` that has a node's address in the pod network has a machine in its `except`. An egress
    /// rule then does not allow such addresses, which would lead to the excluded machines.
    #[must_use]
    pub fn excludes_nodes(&self, node_address: IpAddr, machines: &[IpAddr]) -> bool {
        let mut blocks = self.iter_blocks().filter(|block| block.has(node_address)).peekable();
        let excludes = |block: &IpBlock| {
            machines.iter().any(|machine| block.except.iter().any(|range| range.contains(machine)))
        };
        blocks.peek().is_some() && blocks.all(excludes)
    }

    /// The addresses of the rule's `ipBlock`s, as in an [allow list](crate::allow_list::PeerSet::Ranges).
    #[must_use]
    pub fn list_ranges(&self) -> Vec<(IpAddr, IpAddr)> {
        ip_blocks::to_ranges(&self.iter_blocks().collect::<Vec<_>>())
    }

    fn iter_blocks(&self) -> impl Iterator<Item = &IpBlock> {
        self.peers.iter().flatten().filter_map(|peer| match peer {
            Peer::Block(block) => Some(block),
            Peer::Pods(_) => None,
        })
    }
}
