//! The desired state of the Service proxy: one entry per address, protocol and port. The node computes it from
//! Services, EndpointSlices and pods' host ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use podium_link::Cidr;

/// The transport protocol of a Service port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    /// The IANA protocol number, as used in an IP header.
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

/// A Service frontend: the address, protocol and port that clients connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceAddress {
    /// A cluster IP, an external IP, or an address of this node.
    pub address: IpAddr,
    pub protocol: Protocol,
    pub port: u16,
}

impl ServiceAddress {
    /// The frontend for every packet to `address` that no other frontend matches, of any protocol. Its endpoints have
    /// the port 0, and packets keep their own. It counts as UDP, whose flows need the most cleanup.
    #[must_use]
    pub fn any_port(address: IpAddr) -> Self {
        Self { address, protocol: Protocol::Udp, port: 0 }
    }

    pub(crate) fn is_any_port(self) -> bool {
        self == Self::any_port(self.address)
    }
}

/// A Service backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Endpoint {
    /// The address of a pod or a node.
    pub address: IpAddr,
    pub port: u16,
}

/// The forwarding rules for new connections to one [`ServiceAddress`]. Endpoints and ranges of the other IP family are
/// ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceRow {
    /// Equally weighted endpoints. If empty, connections are rejected.
    pub endpoints: BTreeSet<Endpoint>,
    /// The endpoints for external clients (`externalTrafficPolicy: Local`). If empty, their packets are dropped, so
    /// that a retry can reach another node.
    pub external_endpoints: Option<BTreeSet<Endpoint>>,
    /// The session affinity timeout in whole seconds, measured from a client's last new connection.
    pub affinity: Option<Duration>,
    /// The allowed source ranges. Packets from other clients are dropped.
    pub sources: Option<BTreeSet<Cidr>>,
}

impl ServiceRow {
    /// The endpoints for both internal and external clients.
    pub(crate) fn all_endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.iter().chain(self.external_endpoints.iter().flatten())
    }

    pub(crate) fn leads_to(&self, endpoint: &Endpoint) -> bool {
        self.endpoints.contains(endpoint)
            || self.external_endpoints.as_ref().is_some_and(|outside| outside.contains(endpoint))
    }
}

impl FromIterator<Endpoint> for ServiceRow {
    fn from_iter<T: IntoIterator<Item = Endpoint>>(endpoints: T) -> Self {
        Self { endpoints: endpoints.into_iter().collect(), ..Self::default() }
    }
}

/// The forwarding entries of all Services, in both IP families.
pub type ServiceTable = BTreeMap<ServiceAddress, ServiceRow>;

/// Updated Service entries; `None` deletes one. Unlisted entries are unchanged.
pub type ServiceChanges = BTreeMap<ServiceAddress, Option<ServiceRow>>;
