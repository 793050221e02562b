//! A cluster that is too large for each machine to greet each.
//!
//! Then only the members of the store meet each other, announce themselves, and are gossiped about; a machine that comes finds them
//! as before. Where the others are, the cluster's state says.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use podium_bootstrap::Fingerprint;

use crate::peers::Shared;

/// The machines of such a cluster.
#[derive(Debug, Default)]
pub struct LargeCluster {
    voters: BTreeSet<Fingerprint>,
    addresses: BTreeMap<Fingerprint, Vec<IpAddr>>,
    all_addresses: BTreeSet<IpAddr>,
}

impl LargeCluster {
    /// Up to so many machines are no crowd: as many as a hello tells of.
    pub const LEAST: usize = crate::handshake::GOSSIP_MAX;

    /// Adds the machine with this key (SubjectPublicKeyInfo, DER).
    pub fn add(&mut self, key: &[u8], addresses: &[IpAddr], votes: bool) {
        let key = Fingerprint::of(key);
        let addresses = addresses.iter().take(crate::address_book::PER_MACHINE_MAX);
        self.voters.extend(votes.then_some(key));
        self.all_addresses.extend(addresses.clone());
        self.addresses.insert(key, addresses.copied().collect());
    }
}

/// Who matters to the meeting of machines.
pub(crate) struct DiscoveryScope {
    me: Fingerprint,
    /// None for everybody.
    members: Option<BTreeSet<Fingerprint>>,
}

impl DiscoveryScope {
    /// Whether its addresses are kept and told.
    pub(crate) fn has(&self, key: &Fingerprint) -> bool {
        self.members.as_ref().is_none_or(|members| members.contains(key))
    }

    /// Whether this machine keeps a session to it.
    pub(crate) fn meets(&self, key: &Fingerprint) -> bool {
        self.has(&self.me) && self.has(key)
    }
}

impl Shared {
    pub(crate) fn circle(&self) -> DiscoveryScope {
        let mut members = self.crowd.borrow().as_ref().map(|crowd| crowd.voters.clone());
        if let Some(members) = &mut members {
            members.extend(self.pinned.borrow().keys.values().map(|key| Fingerprint::of(key)));
        }
        DiscoveryScope { me: self.me, members }
    }

    /// Returns when this machine keeps no session to that one any more.
    pub(crate) async fn parted(&self, key: &Fingerprint) {
        let mut crowd = self.crowd.subscribe();
        while self.circle().meets(key) {
            // The sender is in what is borrowed.
            let _ = crowd.changed().await;
        }
    }

    /// Where a machine may be reached, the best first.
    pub(crate) fn whereabouts(&self, key: &Fingerprint) -> Vec<SocketAddr> {
        let mut found = self.book().of(key);
        let crowd = self.crowd.borrow();
        for address in crowd.iter().filter_map(|crowd| crowd.addresses.get(key)).flatten() {
            let address = SocketAddr::new(*address, self.port);
            if !found.contains(&address) {
                found.push(address);
            }
        }
        found
    }

    /// Whether a machine of the cluster may connect from there.
    pub(crate) fn expects(&self, address: IpAddr) -> bool {
        let is_listed =
            |crowd: &LargeCluster| crowd.all_addresses.contains(&address.to_canonical());
        let is_listed = self.crowd.borrow().as_ref().is_some_and(is_listed);
        is_listed || self.book().expects(address)
    }

    /// Machines and where they were seen: for others, and for the next run.
    pub(crate) fn known(&self) -> BTreeMap<Fingerprint, Vec<SocketAddr>> {
        let (circle, mut known) = (self.circle(), self.book().known());
        known.retain(|key, _| circle.has(key));
        known
    }
}
