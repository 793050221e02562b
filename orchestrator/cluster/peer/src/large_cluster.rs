//! Peer discovery mode for clusters that are too large for every machine to keep a discovery session with every other.
//!
//! Only Raft members keep discovery sessions, announce themselves and appear in gossip. New machines find them as usual. The addresses of
//! other machines come from the cluster state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use podium_bootstrap::Fingerprint;

use crate::peers::Shared;

/// The machines of a large cluster.
#[derive(Debug, Default)]
pub struct LargeCluster {
    voters: BTreeSet<Fingerprint>,
    addresses: BTreeMap<Fingerprint, Vec<IpAddr>>,
    all_addresses: BTreeSet<IpAddr>,
}

impl LargeCluster {
    /// The largest cluster that still uses a full mesh: the number of peers that one hello can gossip.
    pub const THRESHOLD: usize = crate::handshake::GOSSIP_MAX;

    /// Adds the machine with this key (SubjectPublicKeyInfo, DER).
    pub fn add(&mut self, key: &[u8], addresses: &[IpAddr], votes: bool) {
        let key = Fingerprint::of(key);
        let addresses = addresses.iter().take(crate::address_book::PER_MACHINE_MAX);
        self.voters.extend(votes.then_some(key));
        self.all_addresses.extend(addresses.clone());
        self.addresses.insert(key, addresses.copied().collect());
    }
}

/// The machines that take part in discovery.
pub(crate) struct DiscoveryScope {
    me: Fingerprint,
    /// `None` means all machines.
    members: Option<BTreeSet<Fingerprint>>,
}

impl DiscoveryScope {
    /// Whether the machine's addresses are stored and gossiped.
    pub(crate) fn has(&self, key: &Fingerprint) -> bool {
        self.members.as_ref().is_none_or(|members| members.contains(key))
    }

    /// Whether this machine keeps a discovery session to the peer.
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

    /// Resolves when this machine should no longer keep a session to the peer.
    pub(crate) async fn parted(&self, key: &Fingerprint) {
        let mut crowd = self.crowd.subscribe();
        while self.circle().meets(key) {
            // Cannot fail, because `self` owns the sender.
            let _ = crowd.changed().await;
        }
    }

    /// Returns a machine's addresses, best first.
    pub(crate) fn peer_addresses(&self, key: &Fingerprint) -> Vec<SocketAddr> {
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

    /// Whether this source address may belong to a machine of the cluster.
    pub(crate) fn expects(&self, address: IpAddr) -> bool {
        let is_listed =
            |crowd: &LargeCluster| crowd.all_addresses.contains(&address.to_canonical());
        let is_listed = self.crowd.borrow().as_ref().is_some_and(is_listed);
        is_listed || self.book().expects(address)
    }

    /// Returns peer addresses, for gossip and for the next run.
    pub(crate) fn known(&self) -> BTreeMap<Fingerprint, Vec<SocketAddr>> {
        let (circle, mut known) = (self.circle(), self.book().known());
        known.retain(|key, _| circle.has(key));
        known
    }
}
