//! Whose a host is: the namespace's that has named it longest, by an Ingress, a Gateway or a route of one of its Gateways.
//!
//! A wildcard keeps others from all that it covers and that they did not have before. No host at all is nobody's.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use podium_gateway::table::covering;
use podium_types::gateway::host_since;
use podium_types::object;
use serde_json::Value;

/// On an Ingress or a Gateway: the namespaces that may serve its hosts too, with commas between them, or `*`.
const SHARED_WITH: &str = "gateway.podium.dev/shared-with";
/// A longer list shares with nobody: it is kept for each host.
const SHARED_BYTES_MAX: usize = 1024;

/// A namespace asks for a host.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HostClaim {
    since: Timestamp,
    namespace: String,
    host: String,
    shared_with: String,
}

impl HostClaim {
    /// Of an Ingress or a Gateway, for a host that it, or a route of it, names.
    pub(crate) fn new(owner: &Value, named_by: &Value, host: &str) -> Self {
        let guests =
            object::annotation(owner, SHARED_WITH).filter(|it| it.len() <= SHARED_BYTES_MAX);
        Self {
            since: host_since(named_by, host),
            namespace: object::namespace(owner).to_owned(),
            host: host.to_owned(),
            shared_with: guests.unwrap_or_default().to_owned(),
        }
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct HostOwners {
    /// Namespaces and the hosts that they do not get.
    refused: BTreeSet<(String, String)>,
    /// Hosts, and the namespaces whose they are.
    pub(crate) owners: Vec<(String, String)>,
}

impl HostOwners {
    pub(crate) fn give(mut wishes: Vec<HostClaim>) -> Self {
        wishes.retain(|wish| !wish.host.is_empty());
        wishes.sort();
        // The first who has got each host, and with whom it is shared.
        let mut owners = BTreeMap::<&str, (&str, BTreeSet<&str>)>::new();
        let mut waiting = Vec::new();
        for wish in &wishes {
            let older = covering(&wish.host).find_map(|host| owners.get_key_value(&*host));
            if let Some((host, _)) = older.filter(|(_, (owner, _))| *owner != wish.namespace) {
                waiting.push((wish, *host));
                continue;
            }
            let (_, guests) =
                owners.entry(&wish.host).or_insert((&wish.namespace, BTreeSet::new()));
            guests.extend(wish.shared_with.split(',').map(str::trim));
        }
        let is_guest = |wish: &HostClaim, of: &str| {
            let guests = &owners[of].1;
            guests.contains("*") || guests.contains(wish.namespace.as_str())
        };
        let refused = waiting.into_iter().filter(|(wish, of)| !is_guest(wish, of));
        let refused = refused.map(|(it, _)| (it.namespace.clone(), it.host.clone())).collect();
        let owned =
            owners.iter().map(|(host, (owner, _))| ((*host).to_owned(), (*owner).to_owned()));
        Self { refused, owners: owned.collect() }
    }

    /// Whether a namespace has got a host that it has asked for.
    pub(crate) fn has(&self, namespace: &str, host: &str) -> bool {
        self.refused.is_empty() || !self.refused.contains(&(namespace.to_owned(), host.to_owned()))
    }
}

/// What somebody is told who has not. Whose it is, is not theirs to know.
pub(crate) fn taken(host: &str) -> String {
    format!("another namespace has had the host {host} for longer, and does not share it")
}

/// The narrower of two hosts, if one covers the other.
pub(crate) fn intersection<'a>(one: &'a str, other: &'a str) -> Option<&'a str> {
    let covers = |wide: &str, narrow: &str| covering(narrow).any(|host| host == wide);
    covers(one, other).then_some(other).or_else(|| covers(other, one).then_some(one))
}
