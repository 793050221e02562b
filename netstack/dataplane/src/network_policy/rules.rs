//! What the filter is told, of both families at once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use podium_link::Cidr;

use crate::Protocol;
use crate::overlay::OverlayMode;

/// What seldom changes. When it does, the tables are written anew.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkRanges {
    /// The node's parts of the pod addresses. The gateway sends from the address that a part begins with; the next is the node's.
    pub node_pods: Vec<Cidr>,
    /// All pod addresses of the cluster.
    pub cluster_pods: Vec<Cidr>,
    /// All ranges of service addresses.
    pub services: Vec<Cidr>,
    /// The cluster's DNS address.
    pub dns: IpAddr,
    /// How packets of other nodes come.
    pub overlay: OverlayMode,
    /// The gateway's user id. What it sends is judged like another node's; all else that the node sends passes.
    pub gateway_user: u32,
}

/// Who may reach whom.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// The addresses of all machines of the cluster, this one's too.
    pub nodes: Arc<BTreeSet<IpAddr>>,
    /// This node's pods. A link that is not named here is closed in both directions.
    pub pods: BTreeMap<IpAddr, PodRules>,
    /// Who is in the groups that the pods' rules name, in parts that share no address. A part that is the same `Arc` as the last time
    /// is not looked into.
    pub members: BTreeMap<Arc<str>, Arc<BTreeSet<Member>>>,
}

/// What holds for one address of a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodRules {
    /// The only link that may send from it.
    pub link: String,
    /// Who may open connections to it; without a list, anybody.
    pub ingress: Option<AllowList>,
    /// To whom it may; without a list, to anybody.
    pub egress: Option<AllowList>,
    /// Whether the clouds' metadata services are among those.
    pub metadata: bool,
}

/// A connection passes if one of them allows it.
pub type AllowList = Arc<BTreeSet<AllowRule>>;

/// Some connections.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AllowRule {
    /// With these at the other end, to these ports of the server; without ports, of any protocol.
    Peers(Peers, Option<Ports>),
    /// To the members of a group, each at the port that it is a member with.
    Listeners(Group),
    /// To the cluster's DNS address.
    Names(Protocol),
}

/// Who is at the other end.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Peers {
    /// Whoever it is.
    Anybody,
    /// A member of a group.
    Group(Group),
    /// An address from a first to a last. The ranges are in order, and no two touch.
    Ranges(Arc<[(IpAddr, IpAddr)]>),
}

/// A range of ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ports {
    /// Their protocol.
    pub protocol: Protocol,
    /// The first.
    pub first: u16,
    /// The last.
    pub last: u16,
}

/// A set of pods, by a number of the caller's choice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Group(pub u64);

/// One address in one group that a rule names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Member {
    /// The group.
    pub group: Group,
    /// The address.
    pub address: IpAddr,
    /// In a group of [`AllowRule::Listeners`], and only there.
    pub port: Option<(Protocol, u16)>,
}
