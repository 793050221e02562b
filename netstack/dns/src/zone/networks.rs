//! Networks, on which namespaces share aliases like the projects on one of Docker's networks.
//!
//! `NAME.NETWORK.NAMESPACE.svc` also stands for the alias `NAME.NETWORK` of the namespace's peers. Two members of a
//! network are peers only if each accepts the other, so no namespace can answer for names in one that has not agreed.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

/// A namespace's part in one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The namespaces that it accepts by name.
    pub peers: BTreeSet<String>,
    /// An administrator has admitted the namespace, which accepts all others that were admitted.
    pub is_admitted: bool,
}

impl Membership {
    fn accepts(&self, namespace: &str, other: &Self) -> bool {
        (self.is_admitted && other.is_admitted) || self.peers.contains(namespace)
    }
}

/// The members of each network, by their namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Networks(HashMap<String, BTreeMap<String, Membership>>);

impl Networks {
    pub(super) fn set(&mut self, namespace: &str, network: &str, membership: Option<Membership>) {
        let members = self.0.entry(network.to_owned()).or_default();
        match membership {
            Some(membership) => members.insert(namespace.to_owned(), membership),
            None => members.remove(namespace),
        };
        if members.is_empty() {
            self.0.remove(network);
        }
    }

    /// Returns `NAME.NETWORK.PEER` for each peer, given `NAME.NETWORK.NAMESPACE`.
    pub(super) fn list_peer_aliases<'a>(
        &'a self,
        alias: &'a str,
    ) -> Option<impl Iterator<Item = String> + 'a> {
        let (name, namespace) = alias.rsplit_once('.')?;
        let (_, network) = name.rsplit_once('.')?;
        let members = self.0.get(network)?;
        let own = members.get(namespace)?;
        let peers = members.iter().filter(move |(peer, other)| {
            *peer != namespace && own.accepts(peer, other) && other.accepts(namespace, own)
        });
        Some(peers.map(move |(peer, _)| format!("{name}.{peer}")))
    }
}
