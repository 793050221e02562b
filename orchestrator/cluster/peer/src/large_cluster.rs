//! Peer discovery mode for clusters that are too large for every machine to keep a discovery session with every other.
//!
//! Only Raft members keep discovery sessions, announce themselves and appear in gossip. New machines find them as
//! usual. The addresses of other machines come from the cluster state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use podium_bootstrap::Fingerprint;

use crate::peers::Shared;

/// The keys and addresses of the machines in a cluster that is too large for every machine to connect to every other.
#[derive(Debug, Default)]
pub struct LargeCluster {
    voters: BTreeSet<Fingerprint>,
    addresses: BTreeMap<Fingerprint, Vec<IpAddr>>,
    all_addresses: BTreeSet<IpAddr>,
}

impl LargeCluster {
    /// Size of the largest cluster in which every machine still connects to every other. It is the number of peers that
    /// one status message (hello) can gossip.
    pub const THRESHOLD: usize = crate::handshake::GOSSIP_MAX;

    /// Adds the machine with this key (SubjectPublicKeyInfo, DER).
    pub fn add(&mut self, key: &[u8], addresses: &[IpAddr], votes: bool) {
        let key = Fingerprint::from_public_key(key);
        let addresses = addresses.iter().take(crate::address_book::PER_MACHINE_MAX);
        if votes {
            self.voters.insert(key);
        }
        self.all_addresses.extend(addresses.clone());
        self.addresses.insert(key, addresses.copied().collect());
    }
}

/// The machines that take part in discovery.
pub(crate) struct DiscoveryScope {
    me: Fingerprint,
    /// The key fingerprints of the participants. `None` means all machines.
    members: Option<BTreeSet<Fingerprint>>,
}

impl DiscoveryScope {
    /// Whether the machine's addresses are stored and gossiped.
    pub(crate) fn has(&self, key: &Fingerprint) -> bool {
        self.members.as_ref().is_none_or(|members| members.contains(key))
    }

    /// Whether this machine keeps a discovery session to the peer.
    pub(crate) fn keeps_session_to(&self, key: &Fingerprint) -> bool {
        self.has(&self.me) && self.has(key)
    }
}

impl Shared {
    pub(crate) fn discovery_scope(&self) -> DiscoveryScope {
        let mut members =
            self.large_cluster.borrow().as_ref().map(|large_cluster| large_cluster.voters.clone());
        if let Some(members) = &mut members {
            members.extend(
                self.pinned.borrow().keys.values().map(|key| Fingerprint::from_public_key(key)),
            );
        }
        DiscoveryScope { me: self.me, members }
    }

    /// Resolves when this machine should no longer keep a session to the peer.
    pub(crate) async fn wait_until_out_of_scope(&self, key: &Fingerprint) {
        let mut large_cluster = self.large_cluster.subscribe();
        while self.discovery_scope().keeps_session_to(key) {
            // Cannot fail, because `self` owns the sender.
            let _ = large_cluster.changed().await;
        }
    }

    /// Returns a machine's addresses, best first.
    pub(crate) fn peer_addresses(&self, key: &Fingerprint) -> Vec<SocketAddr> {
        let mut addresses = self.address_book().list_addresses(key);
        let large_cluster = self.large_cluster.borrow();
        for address in large_cluster
            .iter()
            .filter_map(|large_cluster| large_cluster.addresses.get(key))
            .flatten()
        {
            let address = SocketAddr::new(*address, self.port);
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }

    /// Whether this source address may belong to a machine of the cluster.
    pub(crate) fn expects(&self, address: IpAddr) -> bool {
        let is_listed = |large_cluster: &LargeCluster| {
            large_cluster.all_addresses.contains(&address.to_canonical())
        };
        let is_listed = self.large_cluster.borrow().as_ref().is_some_and(is_listed);
        is_listed || self.address_book().expects(address)
    }

    /// Returns peer addresses, to gossip to peers and to cache for the next process start.
    pub(crate) fn known_addresses(&self) -> BTreeMap<Fingerprint, Vec<SocketAddr>> {
        let scope = self.discovery_scope();
        let mut by_key = self.address_book().by_key();
        by_key.retain(|key, _| scope.has(key));
        by_key
    }
}
