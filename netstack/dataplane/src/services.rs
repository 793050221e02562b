//! What the kernel should do with connections to services: a table with a row for every address and port.
//!
//! The table is a view that the node computes from Services, EndpointSlices and pods' host ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use podium_link::Cidr;

/// A transport protocol that services have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl Protocol {
    /// The number in an IP header (IANA).
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
            Self::Sctp => 132,
        }
    }

    /// The protocol with this number in an IP header.
    #[must_use]
    pub fn from_number(number: u8) -> Option<Self> {
        [Self::Tcp, Self::Udp, Self::Sctp].into_iter().find(|protocol| protocol.number() == number)
    }
}

/// What clients connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceAddress {
    /// A cluster IP, an external address, or one of this node.
    pub address: IpAddr,
    /// The protocol.
    pub protocol: Protocol,
    /// The service's port there.
    pub port: u16,
}

/// Where a connection ends up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Endpoint {
    /// A pod's, or a node's, address.
    pub address: IpAddr,
    /// The port there.
    pub port: u16,
}

/// What becomes of new connections to one [`ServiceAddress`]. Endpoints and ranges of the other family do not count.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceRow {
    /// Each gets an equal share. Without any, clients are refused.
    pub endpoints: BTreeSet<Endpoint>,
    /// In their place for clients that are neither a pod of the cluster nor this node. Without any, those get no answer: their next
    /// try may come to another node.
    pub outside: Option<BTreeSet<Endpoint>>,
    /// For how long after its last connection began a client stays with its endpoint; whole seconds count.
    pub affinity: Option<Duration>,
    /// The only clients that get an answer.
    pub sources: Option<BTreeSet<Cidr>>,
}

impl ServiceRow {
    /// Everywhere it leads anybody.
    pub(crate) fn all_endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.iter().chain(self.outside.iter().flatten())
    }

    pub(crate) fn leads_to(&self, endpoint: &Endpoint) -> bool {
        self.endpoints.contains(endpoint)
            || self.outside.as_ref().is_some_and(|all| all.contains(endpoint))
    }
}

impl FromIterator<Endpoint> for ServiceRow {
    fn from_iter<T: IntoIterator<Item = Endpoint>>(endpoints: T) -> Self {
        Self { endpoints: endpoints.into_iter().collect(), ..Self::default() }
    }
}

/// All services, of both families.
pub type ServiceTable = BTreeMap<ServiceAddress, ServiceRow>;

/// Rows as they are from now on; `None` for those that go. Whatever is not named stays.
pub type ServiceChanges = BTreeMap<ServiceAddress, Option<ServiceRow>>;
