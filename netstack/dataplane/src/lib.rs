//! The node's data path: pods' links, the pod network's routes, and services, all programmed into the kernel over netlink.
//!
//! ```text
//!  pod ── eth0 ─┬─ veth ── route pod/32 ── routing ── uplink (masqueraded if it leaves the cluster)
//!               │                             │
//!               └ default via the node's      ├─ nat prerouting/output: cluster IP → endpoint  (maps, O(1) per packet)
//!                 pod address                 ├─ nat postrouting: outside and hairpin change their source
//!                                             ├─ filter: what goes to a pod that is gone is reset
//!                                             └─ raw: look-ups at the DNS address are not tracked
//! ```
//!
//! Packets never pass through this code. [`Dataplane`] is level-triggered: every call says what should be, reads or remembers
//! what is, and tells the kernel the difference, as one transaction where nf_tables is concerned. A restarted node opens the
//! data path again and finds it as it was; nothing is flushed.
//!
//! Deliberately elsewhere: which endpoints a service has (the node computes a [`ServiceTable`] from its watch), the
//! machine's own address (PID 1), and names (`podium-dns`). The way to other nodes' pods is [`overlay`]'s.
//!
//! Invariants: no address translation between pods and nodes; a service's endpoints change for all packets at once.

mod flows;
mod nft;
pub mod overlay;
mod pods;
mod services;
mod table;

pub use pods::{PodLink, link_name};
pub use services::{Change, Endpoint, Protocol, ServiceAddress, ServiceTable, changes};

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd as _, OwnedFd};

use podium_link::Cidr;
use podium_link::netlink::{Netlink, NetlinkError};

use crate::table::Table;

/// The link that holds the node's addresses inside the cluster.
pub const NODE_LINK: &str = "podium0";

/// What a node's data path is made for. IPv4.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataplaneConfig {
    /// The node's part of the pod addresses; its first address is the node's own.
    pub node_pods: Cidr,
    /// All pod addresses of the cluster.
    pub cluster_pods: Cidr,
    /// The cluster's own range of service addresses. Others may come: [`Dataplane::apply_ranges`].
    pub services: Cidr,
    /// The cluster's DNS address: every node answers it itself.
    pub dns: Ipv4Addr,
    /// The largest packet of pods, in bytes.
    pub mtu_bytes: u32,
}

/// Why the kernel's data path could not be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum DataplaneError {
    /// A config that is not IPv4.
    #[error("{0} is not an IPv4 network")]
    Family(Cidr),
    /// Links, addresses or routes.
    #[error("program links and routes")]
    Route(#[from] NetlinkError),
    /// Services.
    #[error("program nf_tables: {what}")]
    Nft {
        /// What was being done.
        what: &'static str,
        /// The kernel's reason.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A pod's network namespace could not be entered.
    #[error("enter the network namespace of pod link {0}")]
    Namespace(String, #[source] std::io::Error),
}

/// The kernel's data path, of the network namespace in which it was opened. Calls block, briefly.
#[derive(Debug)]
pub struct Dataplane {
    config: DataplaneConfig,
    netlink: Netlink,
    table: Table,
    /// Ranges of service addresses beside the config's.
    ranges: BTreeSet<Cidr>,
    programmed: ServiceTable,
    /// Flows may still go to former endpoints. An earlier node may have left some.
    flows_due: bool,
    /// The namespaces of connected pods by their links' names. One that nobody else holds any more ends with the pod's
    /// link, at [`Dataplane::detach_pod`].
    pods: BTreeMap<String, OwnedFd>,
}

impl Dataplane {
    /// Makes the node's link, addresses, routes and base rules if they are missing, and reads back the services that an
    /// earlier node programmed.
    ///
    /// # Errors
    /// The kernel lacks a module, or refuses.
    pub fn open(config: DataplaneConfig) -> Result<Self, DataplaneError> {
        let mut netlink = Netlink::open()?;
        pods::ensure_node_link(&mut netlink, &config)?;
        let ranges = pods::routed_services(&mut netlink, &config)?;
        let table = Table::open(&table::Ranges::new(&config, &ranges)?)?;
        let programmed = table.read_back()?;
        let pods = BTreeMap::new();
        Ok(Self { config, netlink, table, ranges, programmed, flows_due: true, pods })
    }

    /// What the kernel does with services now.
    #[must_use]
    pub fn programmed(&self) -> &ServiceTable {
        &self.programmed
    }

    /// Makes the kernel serve `desired`, in one transaction, and returns how many services changed. Flows of datagrams to former
    /// endpoints move to others.
    ///
    /// # Errors
    /// The kernel refuses; then no service has changed, or all have and flows have not moved, which the next call makes up for.
    pub fn apply_services(&mut self, desired: &ServiceTable) -> Result<usize, DataplaneError> {
        let changes = changes(&self.programmed, desired);
        self.table.apply(&changes)?;
        self.flows_due |= flows::may_be_stale(&self.programmed, &changes);
        for change in &changes {
            match change {
                Change::Add(service, endpoints) | Change::Replace(service, endpoints) => {
                    self.programmed.insert(*service, endpoints.clone());
                }
                Change::Remove(service) => {
                    self.programmed.remove(service);
                }
            }
        }
        if self.flows_due {
            self.table.move_flows(&self.programmed)?;
            self.flows_due = false;
        }
        Ok(changes.len())
    }

    /// Says in which ranges, beside the config's, service addresses are: who asks one there that has no endpoint is refused at once.
    ///
    /// # Errors
    /// The kernel refuses; then the next call does all of it again.
    pub fn apply_ranges(&mut self, desired: &BTreeSet<Cidr>) -> Result<(), DataplaneError> {
        if self.ranges == *desired {
            return Ok(());
        }
        pods::route_services(&mut self.netlink, &self.config, (&self.ranges, desired))?;
        self.table.set_ranges(&table::Ranges::new(&self.config, desired)?)?;
        self.ranges.clone_from(desired);
        Ok(())
    }

    /// Says which addresses are nodes': pods reach those without masquerade.
    ///
    /// # Errors
    /// The kernel refuses; then nothing has changed.
    pub fn apply_nodes(&mut self, desired: &BTreeSet<Ipv4Addr>) -> Result<(), DataplaneError> {
        self.table.apply_nodes(desired)
    }

    /// Connects a pod's network namespace, or finds it connected.
    ///
    /// # Errors
    /// The kernel refuses, or the namespace cannot be entered.
    pub fn attach_pod(&mut self, pod: &PodLink<'_>) -> Result<(), DataplaneError> {
        pods::attach(&mut self.netlink, &self.config, pod)?;
        let failed = |error| DataplaneError::Namespace(pod.name.to_owned(), error);
        let held = pod.namespace.try_clone_to_owned().map_err(failed)?;
        self.pods.insert(pod.name.to_owned(), held);
        self.table.add_pod(pod.address)
    }

    /// Disconnects a pod, by the name of its link and its address. One that is not connected is no error.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn detach_pod(&mut self, link: &str, address: Ipv4Addr) -> Result<(), DataplaneError> {
        self.table.remove_pod(address)?;
        self.pods.remove(link);
        if let Some(link) = self.netlink.link(link)? {
            self.netlink.delete_link(link.index)?;
        }
        Ok(())
    }

    /// Sets the largest packet of all pods, in bytes: of those that were attached, and of those to come. Returns how many
    /// links were changed.
    ///
    /// # Errors
    /// The kernel refuses one of them, or its namespace cannot be entered; the others are changed.
    pub fn apply_mtu(&mut self, mtu_bytes: u32) -> Result<usize, DataplaneError> {
        self.config.mtu_bytes = mtu_bytes;
        let (mut changed, mut refused) = (0, None);
        for (name, namespace) in &self.pods {
            match pods::set_mtu(&mut self.netlink, name, namespace.as_fd(), mtu_bytes) {
                Ok(different) => changed += usize::from(different),
                Err(error) => refused = Some(error),
            }
        }
        refused.map_or(Ok(changed), Err)
    }

    /// The addresses of all connected pods, by the names of their links.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn attached(&mut self) -> Result<BTreeMap<String, Ipv4Addr>, DataplaneError> {
        let links = self.netlink.links()?.into_iter();
        let pods = links.filter(|link| link.name.starts_with(pods::LINK_PREFIX));
        let mut names: BTreeMap<u32, String> = pods.map(|link| (link.index, link.name)).collect();
        let routes = self.netlink.routes()?.into_iter();
        let address = |route: podium_link::netlink::Route| match route.destination.address {
            IpAddr::V4(address) if route.destination.prefix_length == 32 => {
                Some((names.remove(&route.link)?, address))
            }
            _ => None,
        };
        Ok(routes.filter_map(address).collect())
    }
}
