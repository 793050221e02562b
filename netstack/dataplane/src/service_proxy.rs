//! The Service proxy's nftables table `podium`, one per IP family. It is the counterpart of kube-proxy's nftables mode.
//!
//! ```text
//! new connection ─► set "guarded": has source ranges? ─► chain "guard": drop unless the source is in set "allowed"
//!   address . protocol . port . scope ─► map "services" ─► a shape: endpoint count and session affinity timeout
//!                               shape ─► map "shapes"   ─► the chain shared by all Services of that shape
//!   address . protocol . port . scope . random number ─► map "endpoints" ─► DNAT
//! ```
//!
//! A Service adds no chains or rules, only elements to sets and maps that all Services share. The kernel looks up sets
//! linearly and revalidates the whole table when a rule or jump is added, so per-Service chains or sets would make each
//! update O(Services). [`elements`] encodes the entries, [`endpoint_chains`] writes the load-balancing chains, and
//! [`base_chains`] the chains at the hooks.

mod base_chains;
mod elements;
mod endpoint_chains;
mod packet;
mod reply_sources;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use podium_link::Cidr;

use self::elements::{Elements, Set};
use self::endpoint_chains::EndpointChain;
use crate::DataplaneError;
use crate::ip_family::{Family, FamilyConfig, octets};
use crate::nft::failed;
use crate::nft::socket::{NftError, NftSocket};
use crate::nft::transaction::{TableId, Transaction, Value};
use crate::services::{ServiceAddress, ServiceRow, ServiceTable};

/// The set that detects hairpin traffic: each pod address as both source and destination.
const HAIRPIN: &str = "hairpin";
const NODES: &str = "nodes";

/// The previous values of changed Service entries.
pub(crate) type PreviousRows = BTreeMap<ServiceAddress, Option<ServiceRow>>;

fn table_id(family: Family) -> TableId {
    TableId { family: family.number(), name: "podium" }
}

/// The Service proxy table of one IP family.
#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) config: FamilyConfig,
    /// The additional Service CIDRs.
    pub(crate) ranges: BTreeSet<Cidr>,
    nodes: BTreeSet<IpAddr>,
    /// The number of Service entries that use each endpoint selection chain. `None` while the kernel's state is
    /// unknown: at startup and after a failed transaction.
    shapes: Option<BTreeMap<EndpointChain, usize>>,
    /// True once the rules of the chain "guard", which enforces `loadBalancerSourceRanges`, are known to exist.
    has_guard: bool,
}

impl Table {
    /// Creates the table or updates its base rules, in one transaction.
    pub(crate) fn open(
        socket: &NftSocket,
        config: FamilyConfig,
        ranges: BTreeSet<Cidr>,
    ) -> Result<Self, DataplaneError> {
        let family = config.family();
        base_chains::write(&config, &ranges).commit(socket).map_err(failed("create the table"))?;
        let nodes = table_id(family)
            .elements(socket, NODES)
            .map_err(failed("read the nodes' addresses"))?;
        let nodes = nodes.iter().filter_map(|element| family.address(&element.key)).collect();
        Ok(Self { config, ranges, nodes, shapes: None, has_guard: false })
    }

    /// Rewrites the base rules for new Service CIDRs.
    pub(crate) fn set_ranges(
        &mut self,
        socket: &NftSocket,
        ranges: BTreeSet<Cidr>,
    ) -> Result<(), DataplaneError> {
        base_chains::write(&self.config, &ranges)
            .commit(socket)
            .map_err(failed("update Service CIDRs"))?;
        self.ranges = ranges;
        Ok(())
    }

    /// Rewrites the base rules for a new cluster CIDR.
    pub(crate) fn set_config(
        &mut self,
        socket: &NftSocket,
        config: FamilyConfig,
    ) -> Result<(), DataplaneError> {
        base_chains::write(&config, &self.ranges)
            .commit(socket)
            .map_err(failed("update the cluster CIDR"))?;
        self.config = config;
        Ok(())
    }

    /// Programs this IP family's Service entries in one transaction. If the kernel's state is known, only changed
    /// entries are compared. `previous` holds their old values. Entries with the same shape (client scope, endpoint
    /// count and affinity) share one endpoint chain, and `shapes` counts the users of each.
    pub(crate) fn apply_services(
        &mut self,
        socket: &NftSocket,
        services: &ServiceTable,
        previous: &PreviousRows,
    ) -> Result<(), DataplaneError> {
        let family = self.config.family();
        let (mut shapes, actual, desired) = if let Some(shapes) = self.shapes.take() {
            let actual =
                previous.iter().filter_map(|(address, row)| Some((address, row.as_ref()?)));
            let desired = previous.keys().filter_map(|address| services.get_key_value(address));
            (shapes, Elements::from_rows(family, actual), Elements::from_rows(family, desired))
        } else {
            let actual =
                Elements::read(socket, table_id(family)).map_err(failed("read services"))?;
            let shapes =
                endpoint_chains::read(socket, family, &actual).map_err(failed("read services"))?;
            (shapes, actual, Elements::from_rows(family, services.iter()))
        };
        let mut transaction = Transaction::new(table_id(family));
        // Delete an unused chain one transaction late: a packet in flight may have looked up its shape but not yet the
        // chain.
        let idle: Vec<EndpointChain> =
            shapes.iter().filter(|(_, users)| **users == 0).map(|(shape, _)| *shape).collect();
        for shape in actual.shapes() {
            shapes.entry(shape).and_modify(|users| *users = users.saturating_sub(1));
        }
        for shape in desired.shapes() {
            let users = shapes.entry(shape).or_insert_with(|| {
                shape.add(&mut transaction, family);
                0
            });
            *users += 1;
        }
        // The chain for `loadBalancerSourceRanges` is written when a Service first needs it.
        let writes_guard = !self.has_guard && desired.has(Set::Guarded);
        if writes_guard {
            base_chains::write_guard(&mut transaction, family);
        }
        actual.write_diff(&desired, &mut transaction);
        for shape in idle {
            if shapes.get(&shape) == Some(&0) {
                shapes.remove(&shape);
                shape.remove(&mut transaction);
            }
        }
        transaction.commit(socket).map_err(failed("change services"))?;
        self.has_guard |= writes_guard;
        self.shapes = Some(shapes);
        Ok(())
    }

    /// Updates the set of node addresses, ignoring the other IP family.
    pub(crate) fn apply_nodes(
        &mut self,
        socket: &NftSocket,
        nodes: &BTreeSet<IpAddr>,
    ) -> Result<(), DataplaneError> {
        let family = self.config.family();
        let desired: BTreeSet<IpAddr> = nodes
            .iter()
            .copied()
            .filter(|address| Family::from_address(*address) == family)
            .collect();
        let mut transaction = Transaction::new(table_id(family));
        transaction
            .delete_elements(NODES, self.nodes.difference(&desired).map(|node| octets(*node)));
        let new = desired.difference(&self.nodes);
        transaction.add_elements(NODES, new.map(|node| (octets(*node), Value::None)));
        transaction.commit(socket).map_err(failed("change the nodes' addresses"))?;
        self.nodes = desired;
        Ok(())
    }
}

pub(crate) fn add_pod(socket: &NftSocket, address: IpAddr) -> Result<(), DataplaneError> {
    let mut transaction = Transaction::new(table_id(Family::from_address(address)));
    transaction.add_elements(HAIRPIN, [(octets(address).repeat(2), Value::None)]);
    transaction.commit(socket).map_err(failed("add a pod"))
}

pub(crate) fn remove_pod(socket: &NftSocket, address: IpAddr) -> Result<(), DataplaneError> {
    let mut transaction = Transaction::new(table_id(Family::from_address(address)));
    transaction.delete_elements(HAIRPIN, [octets(address).repeat(2)]);
    match transaction.commit(socket) {
        // The element was already absent.
        Err(NftError::Rejected { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
            Ok(())
        }
        result => result.map_err(failed("remove a pod")),
    }
}
