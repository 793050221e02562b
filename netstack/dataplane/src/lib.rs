//! The node's data path: pods' links, the pod network's routes, and services, all programmed into the kernel over netlink.
//!
//! ```text
//!  pod ── eth0 ─┬─ veth ── route to it ─── routing ── uplink (masqueraded if it leaves the cluster)
//!               │                             │
//!               └ default via the node's      ├─ nat prerouting/output: service → endpoint     (maps, O(1) per packet)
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

mod conntrack;
mod ip_family;
pub mod network_policy;
mod nft;
pub mod overlay;
mod pods;
mod service_proxy;
mod services;

pub use ip_family::{Family, FamilyConfig, node_address};
pub use pods::{PodLink, link_name};
pub use services::{Endpoint, Protocol, ServiceAddress, ServiceChanges, ServiceRow, ServiceTable};

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::{AsFd as _, OwnedFd};

use podium_link::Cidr;
use podium_link::netlink::{Netlink, NetlinkError};

use crate::nft::failed;
use crate::nft::socket::NftSocket;
use crate::service_proxy::{PreviousRows, Table};

/// The link that holds the node's addresses inside the cluster.
pub const NODE_LINK: &str = "podium0";

/// What a node's data path is made for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataplaneConfig {
    /// At most one of each family. The other may come later: [`Dataplane::add_family`].
    pub families: Vec<FamilyConfig>,
    /// The largest packet of pods, in bytes.
    pub mtu_bytes: u32,
}

/// Why the kernel's data path could not be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum DataplaneError {
    /// An address of a family that the node has not, or ranges that do not go with those that it has.
    #[error("{0} does not go with this node's addresses")]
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
    /// One of the kernel's settings could not be written.
    #[error("write {0}")]
    Setting(String, #[source] std::io::Error),
    /// A pod's network namespace could not be entered.
    #[error("enter the network namespace of pod link {0}")]
    Namespace(String, #[source] std::io::Error),
}

/// The kernel's data path, of the network namespace in which it was opened. Calls block, briefly.
#[derive(Debug)]
pub struct Dataplane {
    netlink: Netlink,
    socket: NftSocket,
    tables: BTreeMap<Family, Table>,
    mtu_bytes: u32,
    /// What it was told, for a family that is added. Until then the kernel keeps what an earlier node left.
    services: Option<ServiceTable>,
    ranges: Option<BTreeSet<Cidr>>,
    nodes: Option<BTreeSet<IpAddr>>,
    /// Flows of these families may still go to former endpoints. An earlier node may have left some.
    flows_due: BTreeSet<Family>,
    /// The namespaces of connected pods by their links' names. One that nobody else holds any more ends with the pod's
    /// link, at [`Dataplane::detach_pod`].
    pods: BTreeMap<String, OwnedFd>,
}

impl Dataplane {
    /// Makes the node's link, addresses, routes and base rules if they are missing. The services that an earlier node programmed
    /// stay until this one is told of services.
    ///
    /// # Errors
    /// The kernel lacks a module, or refuses.
    pub fn open(config: DataplaneConfig) -> Result<Self, DataplaneError> {
        let mut dataplane = Self {
            netlink: Netlink::open()?,
            socket: NftSocket::open().map_err(failed("connect"))?,
            tables: BTreeMap::new(),
            mtu_bytes: config.mtu_bytes,
            services: None,
            ranges: None,
            nodes: None,
            flows_due: BTreeSet::new(),
            pods: BTreeMap::new(),
        };
        config.families.into_iter().try_for_each(|family| dataplane.add_family(family))?;
        Ok(dataplane)
    }

    /// Opens a family, or finds it open, and programs what has been said of its services, ranges and nodes.
    ///
    /// # Errors
    /// It is open with other pod addresses; or the kernel refuses, and the next call does the rest.
    pub fn add_family(&mut self, mut config: FamilyConfig) -> Result<(), DataplaneError> {
        if let Some(stray) = config.stray() {
            return Err(DataplaneError::Family(stray));
        }
        let family = config.family();
        match self.tables.get(&family) {
            Some(open) if open.config.node_pods != config.node_pods => {
                return Err(DataplaneError::Family(config.node_pods));
            }
            Some(_) => {}
            None => {
                pods::ensure_node_link(&mut self.netlink, &config)?;
                config.cluster_pods = pods::routed_network(&mut self.netlink, &config)?;
                let ranges = pods::routed_services(&mut self.netlink, &config)?;
                self.tables.insert(family, Table::open(&self.socket, config, ranges)?);
                self.flows_due.insert(family);
            }
        }
        self.settle_ranges()?;
        self.settle_nodes()?;
        self.settle_services(&PreviousRows::new())
    }

    /// Makes the kernel serve `desired` and nothing else, and returns how many rows are not what it was last told. This looks at every
    /// row; [`Dataplane::change_services`] does not.
    ///
    /// # Errors
    /// As that.
    pub fn apply_services(&mut self, desired: &ServiceTable) -> Result<usize, DataplaneError> {
        let known = self.services.iter().flat_map(ServiceTable::keys);
        let mut changes: ServiceChanges = known.map(|service| (*service, None)).collect();
        changes.extend(desired.iter().map(|(service, row)| (*service, Some(row.clone()))));
        self.change_services(changes)
    }

    /// Changes rows, in one transaction for each family, and returns how many were otherwise before. The first call says all there is:
    /// what else an earlier node has left goes. Flows of datagrams to former endpoints move to others.
    ///
    /// # Errors
    /// The kernel refuses. The changes are remembered, and the next call, with or without more, makes up for it.
    pub fn change_services(&mut self, changes: ServiceChanges) -> Result<usize, DataplaneError> {
        let services = self.services.get_or_insert_default();
        let mut former = PreviousRows::new();
        for (service, row) in changes {
            if services.get(&service) == row.as_ref() {
                continue;
            }
            if conntrack::may_be_stale(&service, services.get(&service), row.as_ref()) {
                self.flows_due.insert(Family::of(service.address));
            }
            let before = match row {
                Some(row) => services.insert(service, row),
                None => services.remove(&service),
            };
            former.insert(service, before);
        }
        self.settle_services(&former).map(|()| former.len())
    }

    fn settle_services(&mut self, former: &PreviousRows) -> Result<(), DataplaneError> {
        let Some(services) = &self.services else { return Ok(()) };
        // Every table must hear of the changes, whatever became of the one before.
        let mut result = Ok(());
        for table in self.tables.values_mut() {
            result = result.and(table.serve(&self.socket, services, former));
        }
        result?;
        for family in self.tables.keys() {
            if self.flows_due.contains(family) {
                conntrack::forget_stale(&self.socket, *family, services)
                    .map_err(failed("move flows"))?;
                self.flows_due.remove(family);
            }
        }
        Ok(())
    }

    /// Says in which ranges, beside the config's, service addresses are: who asks one there that no service has is refused at once.
    ///
    /// # Errors
    /// The kernel refuses; then the next call does all of it again.
    pub fn apply_ranges(&mut self, desired: &BTreeSet<Cidr>) -> Result<(), DataplaneError> {
        self.ranges = Some(desired.clone());
        self.settle_ranges()
    }

    fn settle_ranges(&mut self) -> Result<(), DataplaneError> {
        let Some(all) = &self.ranges else { return Ok(()) };
        for (family, table) in &mut self.tables {
            let own = table.config.services.network();
            let is_more = |range: &Cidr| Family::of(range.address) == *family && *range != own;
            let desired: BTreeSet<Cidr> =
                all.iter().map(|range| range.network()).filter(is_more).collect();
            if table.ranges != desired {
                pods::route_ranges(&mut self.netlink, &table.config, (&table.ranges, &desired))?;
                table.set_ranges(&self.socket, desired)?;
            }
        }
        Ok(())
    }

    /// Says which addresses pods have now, where that is not what the family was opened with. A node that starts anew finds it so.
    ///
    /// # Errors
    /// It does not hold the node's part of a family that is open; or the kernel refuses, and the next call does all of it again.
    pub fn apply_network(&mut self, cluster_pods: Cidr) -> Result<(), DataplaneError> {
        let table = self.tables.get_mut(&Family::of(cluster_pods.address));
        let table = table.filter(|it| cluster_pods.contains(it.config.node_pods.address));
        let table = table.ok_or(DataplaneError::Family(cluster_pods))?;
        if table.config.cluster_pods != cluster_pods {
            let config = FamilyConfig { cluster_pods, ..table.config };
            pods::route_network(&mut self.netlink, &config)?;
            table.set_config(&self.socket, config)?;
        }
        Ok(())
    }

    /// Says which addresses are nodes': pods reach those without masquerade.
    ///
    /// # Errors
    /// The kernel refuses; then the next call does the rest.
    pub fn apply_nodes(&mut self, desired: &BTreeSet<IpAddr>) -> Result<(), DataplaneError> {
        self.nodes = Some(desired.clone());
        self.settle_nodes()
    }

    fn settle_nodes(&mut self) -> Result<(), DataplaneError> {
        let Some(nodes) = &self.nodes else { return Ok(()) };
        self.tables.values_mut().try_for_each(|table| table.apply_nodes(&self.socket, nodes))
    }

    /// Connects a pod's network namespace, or finds it connected and gives it the addresses that it lacks.
    ///
    /// # Errors
    /// An address is of a family that is not open, the kernel refuses, or the namespace cannot be entered.
    pub fn attach_pod(&mut self, pod: &PodLink<'_>) -> Result<(), DataplaneError> {
        let own = |address: &IpAddr| {
            let table = self.tables.get(&Family::of(*address));
            table
                .map(|it| it.config.node_address())
                .ok_or(DataplaneError::Family(ip_family::alone(*address)))
        };
        let own: Vec<IpAddr> = pod.addresses.iter().map(own).collect::<Result<_, _>>()?;
        pods::attach(&mut self.netlink, pod, &own, self.mtu_bytes)?;
        let failed = |error| DataplaneError::Namespace(pod.name.to_owned(), error);
        let held = pod.namespace.try_clone_to_owned().map_err(failed)?;
        self.pods.insert(pod.name.to_owned(), held);
        pod.addresses.iter().try_for_each(|address| service_proxy::add_pod(&self.socket, *address))
    }

    /// Disconnects a pod, by the name of its link and its addresses. One that is not connected is no error.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn detach_pod(&mut self, link: &str, addresses: &[IpAddr]) -> Result<(), DataplaneError> {
        addresses
            .iter()
            .try_for_each(|address| service_proxy::remove_pod(&self.socket, *address))?;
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
        self.mtu_bytes = mtu_bytes;
        let (mut changed, mut refused) = (0, None);
        for (name, namespace) in &self.pods {
            match pods::set_mtu(&mut self.netlink, name, namespace.as_fd(), mtu_bytes) {
                Ok(different) => changed += usize::from(different),
                Err(error) => refused = Some(error),
            }
        }
        refused.map_or(Ok(changed), Err)
    }

    /// The addresses of all connected pods, by the names of their links; IPv4 is first.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn attached(&mut self) -> Result<BTreeMap<String, Vec<IpAddr>>, DataplaneError> {
        let links = self.netlink.links()?.into_iter();
        let pods = links.filter(|link| link.name.starts_with(pods::LINK_PREFIX));
        let names: BTreeMap<u32, String> = pods.map(|link| (link.index, link.name)).collect();
        let mut attached: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
        for route in self.netlink.routes()? {
            let address = route.destination.address;
            if let Some(name) =
                names.get(&route.link).filter(|_| route.destination == ip_family::alone(address))
            {
                attached.entry(name.clone()).or_default().push(address);
            }
        }
        Ok(attached)
    }
}
