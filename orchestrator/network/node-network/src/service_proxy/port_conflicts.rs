//! Who gets an address and port that several want. The API gives cluster addresses and node ports once, but nothing keeps an external
//! address or a host port from being one of those, or another Service's.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use podium_dataplane::{ServiceAddress, ServiceChanges, ServiceRow};
use podium_uplink::informer::Id;

/// By what right somebody has an address; the better first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AddressKind {
    ClusterIp,
    NodePort,
    Balancer,
    ExternalIp,
    HostPort,
}

/// Who wants it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Owner {
    /// At the addresses that pools have for it.
    Api,
    Service(Id),
    /// By its key in the store.
    Pod(String),
}

/// One row that somebody wants.
#[derive(Debug)]
pub(super) struct Reservation {
    pub(super) address: ServiceAddress,
    pub(super) way: AddressKind,
    /// Of two with the same right, the older has it.
    pub(super) since: Option<Timestamp>,
    pub(super) row: ServiceRow,
}

/// All claims.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    /// The first of each is the one that counts.
    by_address: BTreeMap<ServiceAddress, Vec<(Owner, Reservation)>>,
    by_owner: BTreeMap<Owner, Vec<ServiceAddress>>,
    touched: BTreeSet<ServiceAddress>,
}

impl Reservations {
    /// Puts these in the place of all that somebody had.
    pub(super) fn set(&mut self, owner: Owner, claims: Vec<Reservation>) {
        for address in self.by_owner.remove(&owner).unwrap_or_default() {
            self.touched.insert(address);
            let Some(all) = self.by_address.get_mut(&address) else { continue };
            all.retain(|(of, _)| *of != owner);
            if all.is_empty() {
                self.by_address.remove(&address);
            }
        }
        let addresses: Vec<_> = claims.iter().map(|claim| claim.address).collect();
        for claim in claims {
            let all = self.by_address.entry(claim.address).or_default();
            // Nearly always there is one, and there may be ten thousands of these lists.
            all.reserve_exact(1);
            let rank = (claim.way, claim.since, &owner);
            let place = all.partition_point(|(of, other)| (other.way, other.since, of) <= rank);
            all.insert(place, (owner.clone(), claim));
        }
        if !addresses.is_empty() {
            self.touched.extend(&addresses);
            self.by_owner.insert(owner, addresses);
        }
    }

    /// The rows of all addresses that were touched since this was last asked.
    pub(super) fn changes(&mut self) -> ServiceChanges {
        let touched = std::mem::take(&mut self.touched).into_iter();
        let row = |address| Some(self.by_address.get(&address)?.first()?.1.row.clone());
        touched.map(|address| (address, row(address))).collect()
    }
}
