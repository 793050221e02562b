//! The nf_tables table `podium`, once for each family: the same code writes both.
//!
//! ```text
//! a new connection ─► set "guarded": only some may come? ─► chain "guard": its source is in set "allowed", or it is dropped
//!   address . protocol . port . side ─► map "services" ─► a shape: how many endpoints, how long clients stay
//!                              shape ─► map "shapes"   ─► the one chain for all services of that shape
//!   address . protocol . port . side . a random number ─► map "endpoints" ─► the destination is rewritten
//! ```
//!
//! A service has no chain, rule or set of its own, only elements in sets that all share. The kernel finds a set by going through all of
//! them, and checks a whole table again when a rule or a jump is added, so anything else would make one change cost as much as there are
//! services. [`elements`] says which elements a row is, [`endpoint_chains`] writes the chains that choose, [`base_chains`] those at the hooks.

mod base_chains;
mod elements;
mod endpoint_chains;
mod packet;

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

/// Each pod's address twice, as source and destination.
const HAIRPIN: &str = "hairpin";
const NODES: &str = "nodes";

/// Rows that have changed, as they were before.
pub(crate) type PreviousRows = BTreeMap<ServiceAddress, Option<ServiceRow>>;

fn id(family: Family) -> TableId {
    TableId { family: family.number(), name: "podium" }
}

/// The table of one family.
#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) config: FamilyConfig,
    /// Ranges of service addresses beside the config's.
    pub(crate) ranges: BTreeSet<Cidr>,
    nodes: BTreeSet<IpAddr>,
    /// The shapes that have a chain, and how many rows have each. `None` while it is not known which services the kernel has: at first,
    /// and when it has refused something.
    shapes: Option<BTreeMap<EndpointChain, usize>>,
    /// Whether the rules of chain "guard" are known to be there.
    has_guard: bool,
}

impl Table {
    /// Makes the table, or brings the base rules of one that is there up to date, in one transaction.
    pub(crate) fn open(
        socket: &NftSocket,
        config: FamilyConfig,
        ranges: BTreeSet<Cidr>,
    ) -> Result<Self, DataplaneError> {
        let family = config.family();
        base_chains::write(&config, &ranges).commit(socket).map_err(failed("make the table"))?;
        let nodes =
            id(family).elements(socket, NODES).map_err(failed("read the nodes' addresses"))?;
        let nodes = nodes.iter().filter_map(|element| family.address(&element.key)).collect();
        Ok(Self { config, ranges, nodes, shapes: None, has_guard: false })
    }

    /// Writes the base rules anew, for other ranges.
    pub(crate) fn set_ranges(
        &mut self,
        socket: &NftSocket,
        ranges: BTreeSet<Cidr>,
    ) -> Result<(), DataplaneError> {
        base_chains::write(&self.config, &ranges)
            .commit(socket)
            .map_err(failed("change the ranges of services"))?;
        self.ranges = ranges;
        Ok(())
    }

    /// The same for another network of pods.
    pub(crate) fn set_config(
        &mut self,
        socket: &NftSocket,
        config: FamilyConfig,
    ) -> Result<(), DataplaneError> {
        base_chains::write(&config, &self.ranges)
            .commit(socket)
            .map_err(failed("change the network of pods"))?;
        self.config = config;
        Ok(())
    }

    /// Makes the kernel serve the rows of this family, in one transaction. Where it is known to have had them as they were, only those
    /// that changed are looked at.
    pub(crate) fn serve(
        &mut self,
        socket: &NftSocket,
        services: &ServiceTable,
        former: &PreviousRows,
    ) -> Result<(), DataplaneError> {
        let family = self.config.family();
        let (mut shapes, have, want) = if let Some(shapes) = self.shapes.take() {
            let have = former.iter().filter_map(|(address, row)| Some((address, row.as_ref()?)));
            let want = former.keys().filter_map(|address| services.get_key_value(address));
            (shapes, Elements::of(family, have), Elements::of(family, want))
        } else {
            let have = Elements::read(socket, id(family)).map_err(failed("read services"))?;
            let shapes =
                endpoint_chains::read(socket, family, &have).map_err(failed("read services"))?;
            (shapes, have, Elements::of(family, services.iter()))
        };
        let mut transaction = Transaction::new(id(family));
        // A shape outlives its last row by one transaction: a packet may have looked up the one and not yet the other.
        let idle: Vec<EndpointChain> =
            shapes.iter().filter(|(_, rows)| **rows == 0).map(|(shape, _)| *shape).collect();
        for shape in have.shapes() {
            shapes.entry(shape).and_modify(|rows| *rows = rows.saturating_sub(1));
        }
        for shape in want.shapes() {
            *shapes.entry(shape).or_insert_with(|| {
                shape.add(&mut transaction, family);
                0
            }) += 1;
        }
        let writes_guard = !self.has_guard && want.has(Set::Guarded);
        if writes_guard {
            base_chains::guard(&mut transaction, family);
        }
        have.turn_into(&want, &mut transaction);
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

    /// Takes those of its family.
    pub(crate) fn apply_nodes(
        &mut self,
        socket: &NftSocket,
        all: &BTreeSet<IpAddr>,
    ) -> Result<(), DataplaneError> {
        let family = self.config.family();
        let desired: BTreeSet<IpAddr> =
            all.iter().copied().filter(|it| Family::of(*it) == family).collect();
        let mut transaction = Transaction::new(id(family));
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
    let mut transaction = Transaction::new(id(Family::of(address)));
    transaction.add_elements(HAIRPIN, [(octets(address).repeat(2), Value::None)]);
    transaction.commit(socket).map_err(failed("add a pod"))
}

pub(crate) fn remove_pod(socket: &NftSocket, address: IpAddr) -> Result<(), DataplaneError> {
    let mut transaction = Transaction::new(id(Family::of(address)));
    transaction.delete_elements(HAIRPIN, [octets(address).repeat(2)]);
    match transaction.commit(socket) {
        // It was not there.
        Err(NftError::Refused { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
            Ok(())
        }
        result => result.map_err(failed("remove a pod")),
    }
}
