//! Data types for the desired NetworkPolicy firewall rules of one node, in both IP families. They are the input from
//! which the nftables tables are programmed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use podium_link::Cidr;

use crate::overlay::OverlayMode;
use crate::{Family, Protocol};

/// Network settings that rarely change. A change rewrites the filter's tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkRanges {
    /// The node's pod CIDRs. In each, the gateway (the Ingress proxy) sends from the network address, the next address
    /// is the node's, and cluster DNS sends from the last.
    pub node_pods: Vec<Cidr>,
    /// The cluster CIDRs.
    pub cluster_pods: Vec<Cidr>,
    /// The Service CIDRs.
    pub services: Vec<Cidr>,
    /// The cluster's DNS address.
    pub dns: IpAddr,
    /// The port on which every node serves the API at its own pod address.
    pub api_port: u16,
    pub overlay: OverlayMode,
    /// The Unix user ID of the gateway (the Ingress proxy). Its traffic and that of cluster DNS are subject to ingress
    /// policies; all other traffic from the node is allowed.
    pub gateway_user: u32,
}

/// The compiled NetworkPolicy rules of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// The addresses of all machines in the cluster, including this one.
    pub nodes: Arc<BTreeSet<IpAddr>>,
    /// This node's pods. Traffic of an unlisted pod interface is denied in both directions.
    pub pods: BTreeMap<IpAddr, PodRules>,
    /// The members of the pod groups that the rules reference, split into named partitions with disjoint addresses. An
    /// update skips a partition whose `Arc` is unchanged.
    pub members: BTreeMap<Arc<str>, Arc<BTreeSet<Member>>>,
}

/// The rules for one pod address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodRules {
    /// The only interface that may use this source address.
    pub link: String,
    /// The allowed incoming connections; `None` allows all.
    pub ingress: Option<AllowList>,
    /// The allowed outgoing connections; `None` allows all.
    pub egress: Option<AllowList>,
    /// Allows egress to cloud metadata services.
    pub metadata: bool,
}

/// A list of rules that allows a connection if any rule matches.
pub type AllowList = Arc<BTreeSet<AllowRule>>;

/// One firewall rule: the connections that it allows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AllowRule {
    /// No connection with a member of this group, whatever the other rules allow.
    Except(Group),
    /// All connections, as for a pod without rules.
    Everything,
    /// Connections with these peers to these server ports. `None` allows any protocol and port.
    Peers(Peers, Option<Ports>),
    /// Connections to the members of a group, each on its own port.
    Listeners(Group),
    /// Queries to the cluster DNS address.
    Dns(Protocol),
    /// Connections from this node's cluster DNS server, in this IP family, to these ports. No other ingress rule
    /// matches them, because they are evaluated before they get that server's source address.
    LocalDns(Family, Option<Ports>),
    /// Connections to the API at any node's own pod address, where the `kubernetes` Service leads. No other egress rule
    /// matches these.
    Api,
    /// Connections to this port of any machine's address.
    MachinePort(Ports),
    /// Connections to this port of any node's own pod address.
    NodePodPort(Ports),
    /// Like [`Self::Peers`] with ranges, but without the nodes' own pod addresses.
    RangesWithoutNodes(Arc<[(IpAddr, IpAddr)]>, Option<Ports>),
}

/// The remote addresses that a rule matches.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Peers {
    Any,
    /// Any pod in this group.
    Group(Group),
    /// Inclusive address ranges, sorted and neither overlapping nor adjacent.
    Ranges(Arc<[(IpAddr, IpAddr)]>),
}

/// An inclusive port range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ports {
    pub protocol: Protocol,
    pub first: u16,
    pub last: u16,
}

/// The ID of a set of pods that firewall rules refer to. The caller assigns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Group(pub u64);

/// A pod address in a group that a rule references.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Member {
    pub group: Group,
    pub address: IpAddr,
    /// The protocol and port on which the pod accepts connections. Set only for groups used by
    /// [`AllowRule::Listeners`].
    pub port: Option<(Protocol, u16)>,
}
