//! The node's dataplane: pod interfaces, pod routes and Services, programmed into the kernel over netlink. It is the
//! counterpart of a CNI plugin and of kube-proxy's nftables mode.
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
//! Packets never pass through this code. [`Dataplane`] is level-triggered: each call takes the desired state and
//! applies the difference, in one transaction for nf_tables. A restarted node daemon adopts the existing kernel state
//! without flushing it.
//!
//! The node daemon computes the [`ServiceTable`], PID 1 configures the machine's own address, `podium-dns` serves DNS,
//! and [`overlay`] routes to pods on other nodes.
//!
//! Invariants: there is no NAT between pods and nodes, a Service's endpoints change atomically, and a pod inherits no
//! conntrack entry with its address.

mod conntrack;
mod ip_family;
pub mod network_policy;
mod nft;
pub mod overlay;
mod pods;
mod service_proxy;
mod services;
pub mod shared_volumes;
mod table_monitor;

pub use conntrack::FlowCleaner;
pub use ip_family::{Family, FamilyConfig, dns_source_address, node_address};
pub use pods::{PodLink, link_name};
pub use services::{Endpoint, Protocol, ServiceAddress, ServiceChanges, ServiceRow, ServiceTable};
pub use table_monitor::TableMonitor;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::{AsFd as _, OwnedFd};

use podium_link::Cidr;
use podium_link::netlink::{Netlink, NetlinkError};

use crate::nft::failed;
use crate::nft::socket::NftSocket;
use crate::service_proxy::{PreviousRows, Table};

/// The port on which the cluster DNS server listens, so that `hostNetwork` pods can bind port 53. IANA has not assigned
/// it.
pub const DNS_LISTEN_PORT: u16 = 4;

/// The interface that holds the node's cluster-internal addresses.
pub const NODE_LINK: &str = "podium0";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataplaneConfig {
    /// The node's address ranges, at most one entry per IP family. [`Dataplane::add_family`] can add the second family
    /// later.
    pub families: Vec<FamilyConfig>,
    /// The MTU of pod interfaces.
    pub mtu_bytes: u32,
}

/// A failure to read or program the kernel's network state.
#[derive(Debug, thiserror::Error)]
pub enum DataplaneError {
    /// An address of an IP family that is not configured, or a range that conflicts with the configured ones.
    #[error("{0} does not match this node's IP families or pod CIDRs")]
    Family(Cidr),
    #[error("cannot program links and routes")]
    Route(#[from] NetlinkError),
    #[error("cannot program nf_tables: {what}")]
    Nft {
        /// The operation that failed.
        what: &'static str,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A sysctl could not be written.
    #[error("cannot write {0}")]
    Setting(String, #[source] std::io::Error),
    /// A pod's network namespace could not be entered.
    #[error("cannot enter the network namespace of pod link {0}")]
    Namespace(String, #[source] std::io::Error),
}

/// A handle that programs pod interfaces and Services in the network namespace in which it was opened. Calls block
/// briefly.
#[derive(Debug)]
pub struct Dataplane {
    netlink: Netlink,
    socket: NftSocket,
    tables: BTreeMap<Family, Table>,
    mtu_bytes: u32,
    /// The desired Services, ranges and nodes, kept for an IP family that is added later. While a field is `None`, the
    /// kernel keeps what the previous process programmed.
    services: Option<ServiceTable>,
    ranges: Option<BTreeSet<Cidr>>,
    nodes: Option<BTreeSet<IpAddr>>,
    /// IP families that may have stale conntrack entries, possibly left by a previous process, and the scan that finds
    /// them.
    conntrack_cleanup_due: BTreeMap<Family, conntrack::Scan>,
    cleaner: FlowCleaner,
    /// The network namespaces of attached pods, by interface name. [`Dataplane::detach_pod`] releases the reference,
    /// which destroys the namespace if nothing else holds it.
    pods: BTreeMap<String, OwnedFd>,
}

impl Dataplane {
    /// Creates the node's interface, addresses, routes and base rules if missing. Services programmed by a previous
    /// process remain until the first Service update.
    ///
    /// # Errors
    /// A kernel module is missing, or the kernel rejects a request.
    pub fn open(config: DataplaneConfig) -> Result<Self, DataplaneError> {
        let mut dataplane = Self {
            netlink: Netlink::open()?,
            socket: NftSocket::open().map_err(failed("connect"))?,
            tables: BTreeMap::new(),
            mtu_bytes: config.mtu_bytes,
            services: None,
            ranges: None,
            nodes: None,
            conntrack_cleanup_due: BTreeMap::new(),
            cleaner: FlowCleaner::open()?,
            pods: BTreeMap::new(),
        };
        config.families.into_iter().try_for_each(|family| dataplane.add_family(family))?;
        Ok(dataplane)
    }

    /// Returns the queue of conntrack entries to delete, which the caller must process in the background.
    #[must_use]
    pub fn flow_cleaner(&self) -> FlowCleaner {
        self.cleaner.clone()
    }

    /// Enables an IP family and programs its known Services, ranges and nodes. Idempotent.
    ///
    /// # Errors
    /// The family is already enabled with a different pod CIDR, or the kernel rejects a request, in which case the next
    /// call completes the work.
    pub fn add_family(&mut self, mut config: FamilyConfig) -> Result<(), DataplaneError> {
        if let Some(stray) = config.mismatched_range() {
            return Err(DataplaneError::Family(stray));
        }
        let family = config.family();
        match self.tables.get(&family) {
            Some(table) if table.config.node_pods != config.node_pods => {
                return Err(DataplaneError::Family(config.node_pods));
            }
            Some(_) => {}
            None => {
                pods::ensure_node_link(&mut self.netlink, &config)?;
                config.cluster_pods = pods::routed_network(&mut self.netlink, &config)?;
                let ranges = pods::routed_services(&mut self.netlink, &config)?;
                let in_use: BTreeSet<IpAddr> = self.attached()?.into_values().flatten().collect();
                self.cleaner.add_local_pods(
                    config.pod_addresses().filter(|address| !in_use.contains(address)),
                );
                self.tables.insert(family, Table::open(&self.socket, config, ranges)?);
                self.conntrack_cleanup_due.insert(family, conntrack::Scan::All);
            }
        }
        self.sync_ranges()?;
        self.sync_nodes()?;
        self.sync_services(&PreviousRows::new())
    }

    /// Replaces all Service entries with `desired` and returns the number changed. Unlike
    /// [`Dataplane::change_services`], it compares every entry. After an error, the changes are kept and the next call
    /// retries them.
    pub fn apply_services(&mut self, desired: &ServiceTable) -> Result<usize, DataplaneError> {
        let current = self.services.iter().flat_map(ServiceTable::keys);
        let mut changes: ServiceChanges = current.map(|service| (*service, None)).collect();
        changes.extend(desired.iter().map(|(service, row)| (*service, Some(row.clone()))));
        self.change_services(changes)
    }

    /// Updates Service entries in one transaction per IP family and returns the number changed. The first call must
    /// list all entries, because it removes any others left by a previous process. UDP flows to removed endpoints move
    /// to current ones.
    ///
    /// # Errors
    /// The kernel rejects the update. The changes are kept, and the next call retries them.
    pub fn change_services(&mut self, changes: ServiceChanges) -> Result<usize, DataplaneError> {
        let services = self.services.get_or_insert_default();
        let mut previous = PreviousRows::new();
        for (service, row) in changes {
            if services.get(&service) == row.as_ref() {
                continue;
            }
            if conntrack::may_be_stale(&service, services.get(&service), row.as_ref()) {
                let scan = conntrack::Scan::Protocol(service.protocol);
                let due = self.conntrack_cleanup_due.entry(Family::from_address(service.address));
                due.and_modify(|due| *due = due.union(scan)).or_insert(scan);
            }
            self.cleaner.change_service(service, services.get(&service), row.as_ref());
            let before = match row {
                Some(row) => services.insert(service, row),
                None => services.remove(&service),
            };
            previous.insert(service, before);
        }
        self.sync_services(&previous).map(|()| previous.len())
    }

    /// Programs the Services into each IP family's table, then deletes stale conntrack entries where a cleanup is due.
    /// `previous` holds the old values of the changed entries.
    fn sync_services(&mut self, previous: &PreviousRows) -> Result<(), DataplaneError> {
        let Some(services) = &self.services else { return Ok(()) };
        // Update every table, even if an earlier one failed.
        let mut result = Ok(());
        for table in self.tables.values_mut() {
            result = result.and(table.apply_services(&self.socket, services, previous));
        }
        result?;
        for family in self.tables.keys() {
            if let Some(scan) = self.conntrack_cleanup_due.get(family) {
                let unanswered = conntrack::delete_stale(&self.socket, *family, *scan, services)
                    .map_err(failed("delete stale conntrack entries"))?;
                self.cleaner.add_endpoints(unanswered);
                self.conntrack_cleanup_due.remove(family);
            }
        }
        Ok(())
    }

    /// Sets the additional Service CIDRs. Connections to unassigned addresses in them are rejected immediately. After
    /// an error, the next call retries the whole update.
    pub fn apply_ranges(&mut self, desired: &BTreeSet<Cidr>) -> Result<(), DataplaneError> {
        self.ranges = Some(desired.clone());
        self.sync_ranges()
    }

    fn sync_ranges(&mut self) -> Result<(), DataplaneError> {
        let Some(ranges) = &self.ranges else { return Ok(()) };
        for (family, table) in &mut self.tables {
            let primary = table.config.services.network();
            let is_additional =
                |range: &Cidr| Family::from_address(range.address) == *family && *range != primary;
            let desired: BTreeSet<Cidr> =
                ranges.iter().map(|range| range.network()).filter(is_additional).collect();
            if table.ranges != desired {
                pods::route_ranges(&mut self.netlink, &table.config, &table.ranges, &desired)?;
                table.set_ranges(&self.socket, desired)?;
            }
        }
        Ok(())
    }

    /// Changes the cluster CIDR of an enabled IP family. The change survives a restart of the node daemon.
    ///
    /// # Errors
    /// The range does not contain the node's pod CIDR, or the kernel rejects the update, in which case the next call
    /// retries it.
    pub fn apply_network(&mut self, cluster_pods: Cidr) -> Result<(), DataplaneError> {
        let table = self.tables.get_mut(&Family::from_address(cluster_pods.address));
        let table = table.filter(|table| cluster_pods.contains(table.config.node_pods.address));
        let table = table.ok_or(DataplaneError::Family(cluster_pods))?;
        if table.config.cluster_pods != cluster_pods {
            let config = FamilyConfig { cluster_pods, ..table.config };
            pods::route_network(&mut self.netlink, &config)?;
            table.set_config(&self.socket, config)?;
        }
        Ok(())
    }

    /// Sets the node addresses that pods reach outside a tunnel without masquerading. After an error, the next call
    /// completes the work.
    pub fn apply_nodes(&mut self, desired: &BTreeSet<IpAddr>) -> Result<(), DataplaneError> {
        self.nodes = Some(desired.clone());
        self.sync_nodes()
    }

    fn sync_nodes(&mut self) -> Result<(), DataplaneError> {
        let Some(nodes) = &self.nodes else { return Ok(()) };
        self.tables.values_mut().try_for_each(|table| table.apply_nodes(&self.socket, nodes))
    }

    /// Attaches a pod's network namespace, or adds the missing addresses if it is already attached.
    ///
    /// # Errors
    /// An address's IP family is not enabled, the kernel rejects a request, or the namespace cannot be entered.
    pub fn attach_pod(&mut self, pod: &PodLink<'_>) -> Result<(), DataplaneError> {
        let mut node_addresses = Vec::new();
        for &address in pod.addresses {
            let Some(table) = self.tables.get(&Family::from_address(address)) else {
                return Err(DataplaneError::Family(ip_family::host_prefix(address)));
            };
            node_addresses.push(table.config.node_address());
        }
        self.cleaner.prepare_reuse(pod.addresses)?;
        pods::attach(&mut self.netlink, pod, &node_addresses, self.mtu_bytes)?;
        let failed = |error| DataplaneError::Namespace(pod.name.to_owned(), error);
        let namespace = pod.namespace.try_clone_to_owned().map_err(failed)?;
        self.pods.insert(pod.name.to_owned(), namespace);
        pod.addresses.iter().try_for_each(|address| service_proxy::add_pod(&self.socket, *address))
    }

    /// Detaches a pod, given its interface name and addresses. Succeeds if the pod is not attached.
    pub fn detach_pod(&mut self, link: &str, addresses: &[IpAddr]) -> Result<(), DataplaneError> {
        addresses
            .iter()
            .try_for_each(|address| service_proxy::remove_pod(&self.socket, *address))?;
        self.pods.remove(link);
        if let Some(link) = self.netlink.link(link)? {
            self.netlink.delete_link(link.index)?;
        }
        self.cleaner.add_local_pods(addresses.iter().copied());
        Ok(())
    }

    /// Sets the MTU of current and future pods, and returns the number of interfaces changed. If one pod fails, the
    /// others are still updated.
    pub fn apply_mtu(&mut self, mtu_bytes: u32) -> Result<usize, DataplaneError> {
        self.mtu_bytes = mtu_bytes;
        let mut changed = 0;
        let mut last_error = None;
        for (name, namespace) in &self.pods {
            match pods::set_mtu(&mut self.netlink, name, namespace.as_fd(), mtu_bytes) {
                Ok(has_changed) => changed += usize::from(has_changed),
                Err(error) => last_error = Some(error),
            }
        }
        last_error.map_or(Ok(changed), Err)
    }

    /// The addresses of all attached pods by interface name, IPv4 first.
    pub fn attached(&mut self) -> Result<BTreeMap<String, Vec<IpAddr>>, DataplaneError> {
        let links = self.netlink.links()?.into_iter();
        let pods = links.filter(|link| link.name.starts_with(pods::LINK_PREFIX));
        let names: BTreeMap<u32, String> = pods.map(|link| (link.index, link.name)).collect();
        let mut attached: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
        for route in self.netlink.routes()? {
            let address = route.destination.address;
            let is_host_route = route.destination == ip_family::host_prefix(address);
            if is_host_route && let Some(name) = names.get(&route.link) {
                attached.entry(name.clone()).or_default().push(address);
            }
        }
        Ok(attached)
    }
}
