//! Decides which namespace may serve each hostname. A host belongs to the namespace that has claimed it longest, through an Ingress, a
//! Gateway or a route attached to one of the namespace's Gateways.
//!
//! Claiming a wildcard host reserves every matching host, except those that other namespaces already own. The empty (catch-all) host has no
//! owner.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use podium_gateway::table::covering;
use podium_types::gateway::{hosts, hosts_since};
use podium_types::object;
use serde_json::Value;

/// Ingress or Gateway annotation: a comma-separated list of other namespaces that may serve its hosts, or `*`.
const SHARED_WITH: &str = "gateway.podium.dev/shared-with";
/// Maximum length of the sharing annotation, which is read for each host. A longer value is ignored.
const SHARED_BYTES_MAX: usize = 1024;

/// A namespace's claim to serve a hostname.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HostClaim {
    since: Timestamp,
    namespace: String,
    host: String,
    shared_with: Arc<str>,
}

impl HostClaim {
    /// Creates the claim of an Ingress or Gateway to a host named by that object or by an attached route.
    pub(crate) fn new(owner: &Value, named_by: &Value, host: &str) -> Self {
        Self::factory(owner, named_by)(host)
    }

    /// Like [`Self::new`], for many hosts of one object.
    pub(crate) fn factory(owner: &Value, named_by: &Value) -> impl Fn(&str) -> Self {
        let since = hosts_since(named_by);
        let shared_namespaces =
            object::annotation(owner, SHARED_WITH).filter(|it| it.len() <= SHARED_BYTES_MAX);
        let shared_with: Arc<str> = shared_namespaces.unwrap_or_default().into();
        move |host| Self {
            since: since(host),
            namespace: object::namespace(owner).to_owned(),
            host: host.to_owned(),
            shared_with: Arc::clone(&shared_with),
        }
    }
}

/// The result of resolving all host claims.
#[derive(Debug, Default)]
pub(crate) struct HostOwners {
    /// Rejected claims as (namespace, host).
    refused: BTreeSet<(String, String)>,
    /// For each owned host, its owner and the namespaces that it is shared with.
    users: BTreeMap<String, BTreeSet<String>>,
    /// Owned hosts as (host, namespace), sorted.
    pub(crate) owners: Vec<(String, String)>,
}

impl HostOwners {
    /// `dormant` claims are not limited by the quota, so they count only for hosts that an active claim names.
    pub(crate) fn resolve(mut claims: Vec<HostClaim>, mut dormant: Vec<HostClaim>) -> Self {
        let contested: BTreeSet<_> =
            claims.iter().flat_map(|claim| covering(&claim.host)).collect();
        dormant.retain(|claim| contested.contains(claim.host.as_str()));
        drop(contested);
        claims.append(&mut dormant);
        claims.retain(|claim| !claim.host.is_empty());
        claims.sort();
        // The first claimant of each host, and the namespaces it shares the host with.
        let mut owners = BTreeMap::<&str, (&str, BTreeSet<&str>)>::new();
        let mut waiting = Vec::new();
        for claim in &claims {
            let older = covering(&claim.host).find_map(|host| owners.get_key_value(&*host));
            if let Some((host, _)) = older.filter(|(_, (owner, _))| *owner != claim.namespace) {
                waiting.push((claim, *host));
                continue;
            }
            let (_, shared_namespaces) =
                owners.entry(&claim.host).or_insert((&claim.namespace, BTreeSet::new()));
            shared_namespaces.extend(claim.shared_with.split(',').map(str::trim));
        }
        let is_shared = |claim: &HostClaim, of: &str| {
            let shared_namespaces = &owners[of].1;
            shared_namespaces.contains("*") || shared_namespaces.contains(claim.namespace.as_str())
        };
        let refused = waiting.into_iter().filter(|(claim, of)| !is_shared(claim, of));
        let refused = refused.map(|(it, _)| (it.namespace.clone(), it.host.clone())).collect();
        let owned =
            owners.iter().map(|(host, (owner, _))| ((*host).to_owned(), (*owner).to_owned()));
        let users = owners.iter().map(|(host, (owner, shared))| {
            (
                (*host).to_owned(),
                shared.iter().chain([owner]).map(|name| (*name).to_owned()).collect(),
            )
        });
        Self { refused, users: users.collect(), owners: owned.collect() }
    }

    /// Whether a namespace owns or shares a host, or the wildcard that serves it. It needs no claim.
    pub(crate) fn is_user(&self, namespace: &str, host: &str) -> bool {
        covering(host)
            .find_map(|wider| self.users.get(&*wider))
            .is_some_and(|users| users.contains("*") || users.contains(namespace))
    }

    pub(crate) fn is_taken(&self, host: &str) -> bool {
        covering(host).any(|wider| self.users.contains_key(&*wider))
    }

    pub(crate) fn is_owner(&self, namespace: &str, host: &str) -> bool {
        self.owners.binary_search(&(host.to_owned(), namespace.to_owned())).is_ok()
    }

    /// Returns whether a namespace's claim to a host was granted.
    pub(crate) fn has(&self, namespace: &str, host: &str) -> bool {
        self.refused.is_empty() || !self.refused.contains(&(namespace.to_owned(), host.to_owned()))
    }
}

/// Returns a warning for each of the first hosts of an Ingress that it will not get. `search` returns at least the served Ingresses and
/// Gateways that name a host.
pub fn list_host_conflicts(ingress: &Value, search: impl Fn(&str) -> Vec<Value>) -> Vec<String> {
    const HOSTS_MAX: usize = 8;
    let own: Vec<&str> = hosts(ingress).into_iter().take(HOSTS_MAX).collect();
    let mut claims: Vec<HostClaim> =
        own.iter().map(|host| HostClaim::new(ingress, ingress, host)).collect();
    let patterns: BTreeSet<_> = own
        .iter()
        .flat_map(|host| covering(host).take(HOSTS_MAX))
        .filter(|host| !host.is_empty())
        .collect();
    for pattern in &patterns {
        let others = search(pattern).into_iter().filter(|other| hosts(other).contains(&**pattern));
        claims.extend(others.map(|other| HostClaim::new(&other, &other, pattern)));
    }
    let owners = HostOwners::resolve(claims, Vec::new());
    let lost = own.into_iter().filter(|host| !owners.has(object::namespace(ingress), host));
    lost.map(|host| {
        format!(
            "{}, so this Ingress's paths and access rules do not apply to it",
            conflict_message(host)
        )
    })
    .collect()
}

/// The message for a rejected claim. It does not reveal the owning namespace.
pub(crate) fn conflict_message(host: &str) -> String {
    format!("host {host} was claimed first by another namespace, which does not share it")
}

/// Returns the more specific of two hostnames, if one matches the other (for example through a wildcard).
pub(crate) fn intersection<'a>(one: &'a str, other: &'a str) -> Option<&'a str> {
    let covers = |wide: &str, narrow: &str| covering(narrow).any(|host| host == wide);
    covers(one, other).then_some(other).or_else(|| covers(other, one).then_some(one))
}
