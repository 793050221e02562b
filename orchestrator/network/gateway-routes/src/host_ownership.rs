//! Decides which namespace may serve each hostname. A host belongs to the namespace that has claimed it longest,
//! through an Ingress, a Gateway or a route attached to one of the namespace's Gateways.
//!
//! Claiming a wildcard host reserves every matching host, except those that other namespaces already own. The empty
//! (catch-all) host has no owner.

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
            object::annotation(owner, SHARED_WITH).filter(|value| value.len() <= SHARED_BYTES_MAX);
        let shared_with: Arc<str> = shared_namespaces.unwrap_or_default().into();
        move |host| Self {
            since: since(host),
            namespace: object::namespace(owner).to_owned(),
            host: host.to_owned(),
            shared_with: Arc::clone(&shared_with),
        }
    }
}

/// The first claimant of a host.
struct Ownership<'a> {
    namespace: &'a str,
    shared_with: BTreeSet<&'a str>,
}

impl Ownership<'_> {
    fn is_shared_with(&self, namespace: &str) -> bool {
        self.shared_with.contains("*") || self.shared_with.contains(namespace)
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
    /// Assigns each host to the namespace that claimed it, or a wildcard over it, first. Another namespace is refused
    /// unless the owner shares the host with it. `dormant` claims come from objects that are not served. They are not
    /// limited by the quota, so they count only for hosts that an active claim names.
    pub(crate) fn resolve(mut claims: Vec<HostClaim>, mut dormant: Vec<HostClaim>) -> Self {
        let contested: BTreeSet<_> =
            claims.iter().flat_map(|claim| covering(&claim.host)).collect();
        dormant.retain(|claim| contested.contains(claim.host.as_str()));
        drop(contested);
        claims.append(&mut dormant);
        claims.retain(|claim| !claim.host.is_empty());
        claims.sort();
        let mut ownerships = BTreeMap::<&str, Ownership<'_>>::new();
        // Claims to hosts that another namespace owns, each with the owned host or wildcard.
        let mut late_claims = Vec::new();
        for claim in &claims {
            let older = covering(&claim.host).find_map(|host| ownerships.get_key_value(&*host));
            if let Some((owned_host, ownership)) = older
                && ownership.namespace != claim.namespace
            {
                late_claims.push((claim, *owned_host));
                continue;
            }
            let unshared = Ownership { namespace: &claim.namespace, shared_with: BTreeSet::new() };
            let ownership = ownerships.entry(&claim.host).or_insert(unshared);
            ownership.shared_with.extend(claim.shared_with.split(',').map(str::trim));
        }
        let mut resolved = Self::default();
        for (claim, owned_host) in late_claims {
            if !ownerships[owned_host].is_shared_with(&claim.namespace) {
                resolved.refused.insert((claim.namespace.clone(), claim.host.clone()));
            }
        }
        resolved.owners.reserve(ownerships.len());
        for (host, Ownership { namespace, shared_with }) in ownerships {
            let users = shared_with.into_iter().chain([namespace]).map(str::to_owned);
            resolved.users.insert(host.to_owned(), users.collect());
            resolved.owners.push((host.to_owned(), namespace.to_owned()));
        }
        resolved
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
    pub(crate) fn is_granted(&self, namespace: &str, host: &str) -> bool {
        self.refused.is_empty() || !self.refused.contains(&(namespace.to_owned(), host.to_owned()))
    }
}

/// Returns a warning for each of the first hosts of an Ingress that it will not get. `search` returns at least the
/// served Ingresses and Gateways that name a host.
pub fn list_host_conflicts(ingress: &Value, search: impl Fn(&str) -> Vec<Value>) -> Vec<String> {
    const HOSTS_MAX: usize = 8;
    let ingress_hosts: Vec<&str> = hosts(ingress).into_iter().take(HOSTS_MAX).collect();
    let mut claims: Vec<HostClaim> =
        ingress_hosts.iter().map(|host| HostClaim::new(ingress, ingress, host)).collect();
    let patterns: BTreeSet<_> = ingress_hosts
        .iter()
        .flat_map(|host| covering(host).take(HOSTS_MAX))
        .filter(|host| !host.is_empty())
        .collect();
    for pattern in &patterns {
        let others = search(pattern).into_iter().filter(|other| hosts(other).contains(&**pattern));
        claims.extend(others.map(|other| HostClaim::new(&other, &other, pattern)));
    }
    let owners = HostOwners::resolve(claims, Vec::new());
    let lost = ingress_hosts
        .into_iter()
        .filter(|host| !owners.is_granted(object::namespace(ingress), host));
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
pub(crate) fn intersection<'a>(first: &'a str, second: &'a str) -> Option<&'a str> {
    let covers = |wide: &str, narrow: &str| covering(narrow).any(|host| host == wide);
    if covers(first, second) { Some(second) } else { covers(second, first).then_some(first) }
}
