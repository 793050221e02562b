//! Decides which namespace may serve each hostname. A host belongs to the namespace that has claimed it longest,
//! through an Ingress, a Gateway or a route. If that is a route's, the namespace of its Gateway owns the host too, and
//! can admit further routes.
//!
//! Claiming a wildcard host reserves every matching host, except those that other namespaces already own. A listener
//! that admits the routes of all namespaces reserves none, because any of them can take a host with a route. The empty
//! (catch-all) host has no owner.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use podium_gateway_table::covering;
use podium_types::gateway::{SHARED_WITH, hosts_since};
use podium_types::object;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Maximum length of the sharing annotation, which is read for each host. A longer value is ignored.
const SHARED_BYTES_MAX: usize = 1024;
/// How long after the deletion of its last object an owner can get a host back.
const RECLAIM_TIME: SignedDuration = SignedDuration::from_hours(24);
/// The records must fit in a ConfigMap.
const RECORDS_MAX: usize = 1024;

/// A namespace's claim to serve a hostname.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HostClaim {
    since: Timestamp,
    /// The namespace of a route's Gateway. For other objects, it is their own.
    gateway_namespace: String,
    namespace: String,
    host: String,
    shared_with: Arc<str>,
    /// Whether it comes from a listener that admits the routes of all namespaces.
    admits_all: bool,
}

/// The age of an owner's claim to a host that another namespace wants too. A new object of the owner inherits it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClaimRecord {
    host: String,
    namespace: String,
    /// In seconds since the Unix epoch.
    since: i64,
    /// When the namespace ceased to own the host, or the other one to want it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ended: Option<i64>,
}

impl HostClaim {
    /// Creates the claim of an Ingress or a Gateway.
    pub(crate) fn new(object: &Value, host: &str) -> Self {
        Self::factory(object)(host)
    }

    /// Like [`Self::new`], for many hosts of one object.
    pub(crate) fn factory(object: &Value) -> impl Fn(&str) -> Self {
        let since = hosts_since(object);
        let shared_with: Arc<str> = read_shared_with(object).into();
        let listeners = object::list_at(object, &["spec", "listeners"]).iter();
        let public_hosts: BTreeSet<&str> = listeners
            .filter(|listener| listener["allowedRoutes"]["namespaces"]["from"] == "All")
            .map(|listener| object::text(listener, "hostname"))
            .collect();
        move |host| Self {
            admits_all: public_hosts.contains(host),
            since: since(host),
            gateway_namespace: object::namespace(object).to_owned(),
            namespace: object::namespace(object).to_owned(),
            host: host.to_owned(),
            shared_with: Arc::clone(&shared_with),
        }
    }

    /// Creates the claim of a route that a listener accepts. A wildcard that the route only inherits is not its own.
    pub(crate) fn for_route(
        route: &Value,
        gateway: &Value,
        listener_host: &str,
        host: &str,
    ) -> Option<Self> {
        let mut claim = Self::new(route, host);
        if host == listener_host {
            if host.is_empty() || host.starts_with('*') {
                return None;
            }
            claim.since = claim.since.max(hosts_since(gateway)(host));
        }
        object::namespace(gateway).clone_into(&mut claim.gateway_namespace);
        claim.shared_with = format!("{},{}", claim.shared_with, read_shared_with(gateway)).into();
        Some(claim)
    }
}

fn read_shared_with(object: &Value) -> &str {
    let namespaces = object::annotation(object, SHARED_WITH);
    namespaces.filter(|value| value.len() <= SHARED_BYTES_MAX).unwrap_or_default()
}

impl ClaimRecord {
    fn has_expired(&self, now: Timestamp) -> bool {
        self.ended
            .is_some_and(|ended| now.as_second().saturating_sub(ended) > RECLAIM_TIME.as_secs())
    }
}

/// The namespaces that may serve a host.
#[derive(Debug, Default)]
struct Ownership {
    /// One namespace, or those of a Gateway and of its first route for the host.
    owners: Vec<String>,
    shared_with: BTreeSet<String>,
    /// The time of each owner's oldest claim.
    since: BTreeMap<String, Timestamp>,
    /// Whether another namespace would become an owner.
    is_contested: bool,
}

impl Ownership {
    /// Creates the ownership that results from the first claim to a host. `wider` is that of a wildcard over it.
    fn new(claim: &HostClaim, wider: Option<&Self>) -> Self {
        let is_admitted_by_owner = |wider: &&Self| {
            claim.gateway_namespace != claim.namespace && wider.has_owner(&claim.gateway_namespace)
        };
        let owners = match wider.filter(|wider| !is_admitted_by_owner(wider)) {
            Some(wider) => wider.owners.clone(),
            None => vec![claim.gateway_namespace.clone()],
        };
        Self { owners, ..Self::default() }
    }

    fn has_owner(&self, namespace: &str) -> bool {
        self.owners.iter().any(|owner| owner == namespace)
    }

    fn has_user(&self, namespace: &str) -> bool {
        self.has_owner(namespace) || self.is_shared_with(namespace)
    }

    fn is_shared_with(&self, namespace: &str) -> bool {
        self.shared_with.contains("*") || self.shared_with.contains(namespace)
    }

    /// Adds a claim of an owner, or of a route that an owner's Gateway accepts.
    fn add(&mut self, claim: &HostClaim) {
        if self.owners.len() == 1 && !self.has_owner(&claim.namespace) {
            self.owners.push(claim.namespace.clone());
        }
        if !self.has_owner(&claim.namespace) {
            self.is_contested = true;
            return;
        }
        self.since.entry(claim.namespace.clone()).or_insert(claim.since);
        let shared = claim.shared_with.split(',').map(str::trim).filter(|name| !name.is_empty());
        self.shared_with.extend(shared.map(str::to_owned));
    }
}

/// The result of resolving all host claims.
#[derive(Debug, Default)]
pub(crate) struct HostOwners {
    /// The rejected claims by host, each as the namespace of the object and that of its Gateway.
    refused: BTreeMap<String, Vec<[String; 2]>>,
    by_host: BTreeMap<String, Ownership>,
}

impl HostOwners {
    /// Assigns each host to the namespace that claimed it, or a wildcard over it, first. Another namespace is refused
    /// unless the owner shares the host with it. `dormant` claims come from objects that are not served. They are not
    /// limited by the quota, so they count only for hosts that an active claim names.
    pub(crate) fn resolve(
        mut claims: Vec<HostClaim>,
        mut dormant: Vec<HostClaim>,
        records: &[ClaimRecord],
    ) -> Self {
        let contested: BTreeSet<_> =
            claims.iter().flat_map(|claim| covering(&claim.host)).collect();
        dormant.retain(|claim| contested.contains(claim.host.as_str()));
        drop(contested);
        claims.append(&mut dormant);
        claims.retain(|claim| !claim.host.is_empty());
        claims.sort();
        backdate(&mut claims, records);
        claims.sort();
        let mut resolved = Self::default();
        // Claims to hosts that another namespace owns, each with the owned host or wildcard.
        let mut late_claims = Vec::new();
        let public: BTreeSet<[&str; 2]> = claims
            .iter()
            .filter(|claim| claim.admits_all)
            .map(|claim| [claim.host.as_str(), claim.namespace.as_str()])
            .collect();
        for claim in &claims {
            let mut older =
                covering(&claim.host).find_map(|host| resolved.by_host.get_key_value(&*host));
            if let Some((owned_host, ownership)) = older
                && !ownership.has_owner(&claim.namespace)
                && !ownership.has_owner(&claim.gateway_namespace)
            {
                let is_public = |owner: &String| public.contains(&[owned_host.as_str(), owner]);
                let is_free = owned_host.starts_with('*')
                    && !claim.host.starts_with('*')
                    && ownership.owners.iter().any(is_public);
                if !is_free {
                    late_claims.push((claim, owned_host.clone()));
                    continue;
                }
                older = None;
            }
            let first = Ownership::new(claim, older.map(|(_, ownership)| ownership));
            resolved.by_host.entry(claim.host.clone()).or_insert(first).add(claim);
        }
        for (claim, owned_host) in late_claims {
            let Some(ownership) = resolved.by_host.get_mut(&owned_host) else { continue };
            ownership.is_contested = true;
            let parties = [claim.namespace.clone(), claim.gateway_namespace.clone()];
            if !parties.iter().any(|namespace| ownership.has_user(namespace)) {
                resolved.refused.entry(claim.host.clone()).or_default().push(parties);
            }
        }
        for parties in resolved.refused.values_mut() {
            parties.sort();
        }
        resolved.mark_covered_hosts();
        resolved
    }

    /// A host is contested by another namespace's wildcard, which would get it when its owner recreates its object.
    fn mark_covered_hosts(&mut self) {
        let is_covered = |(host, ownership): &(&String, &Ownership)| {
            let mut wider = covering(host).filter_map(|wider| self.by_host.get(&*wider));
            wider.any(|wider| !wider.owners.iter().any(|owner| ownership.has_owner(owner)))
        };
        let covered = self.by_host.iter().filter(is_covered);
        let covered: BTreeSet<String> = covered.map(|(host, _)| host.clone()).collect();
        for (host, ownership) in &mut self.by_host {
            ownership.is_contested |= covered.contains(host);
        }
    }

    /// Returns the records to store: those of today's contested hosts, and the earlier ones that have not expired.
    pub(crate) fn list_records(&self, stored: &[ClaimRecord], now: Timestamp) -> Vec<ClaimRecord> {
        let mut records = BTreeMap::new();
        for record in stored.iter().filter(|record| !record.has_expired(now)) {
            let ended = record.ended.or(Some(now.as_second()));
            records
                .insert((&record.host, &record.namespace), ClaimRecord { ended, ..record.clone() });
        }
        for (host, ownership) in self.by_host.iter().filter(|(_, ownership)| ownership.is_contested)
        {
            for (namespace, since) in &ownership.since {
                let since = since.as_second();
                let record = ClaimRecord {
                    host: host.clone(),
                    namespace: namespace.clone(),
                    since,
                    ended: None,
                };
                records.insert((host, namespace), record);
            }
        }
        let mut records: Vec<ClaimRecord> = records.into_values().collect();
        records.sort_by_key(|record| record.since);
        records.truncate(RECORDS_MAX);
        records
    }

    fn find(&self, host: &str) -> Option<&Ownership> {
        covering(host).find_map(|wider| self.by_host.get(&*wider))
    }

    /// Lists each owned host with its owners.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&String, &[String])> {
        self.by_host.iter().map(|(host, ownership)| (host, ownership.owners.as_slice()))
    }

    /// Whether a namespace owns or shares a host, or the wildcard that serves it. It needs no claim.
    pub(crate) fn is_user(&self, namespace: &str, host: &str) -> bool {
        self.find(host).is_some_and(|ownership| ownership.has_user(namespace))
    }

    pub(crate) fn is_shared_with(&self, namespace: &str, host: &str) -> bool {
        self.find(host).is_some_and(|ownership| ownership.is_shared_with(namespace))
    }

    pub(crate) fn is_taken(&self, host: &str) -> bool {
        self.find(host).is_some()
    }

    pub(crate) fn is_owner(&self, namespace: &str, host: &str) -> bool {
        self.find(host).is_some_and(|ownership| ownership.has_owner(namespace))
    }

    /// Returns whether the claim of an Ingress or a Gateway to a host was granted.
    pub(crate) fn is_granted(&self, namespace: &str, host: &str) -> bool {
        self.is_granted_through(namespace, namespace, host)
    }

    /// Returns whether a route has a host on a listener.
    pub(crate) fn is_granted_to_route(
        &self,
        [namespace, gateway_namespace]: [&str; 2],
        listener_host: &str,
        host: &str,
    ) -> bool {
        self.is_granted_through(namespace, gateway_namespace, host)
            && self.is_granted(gateway_namespace, listener_host)
    }

    fn is_granted_through(&self, namespace: &str, gateway_namespace: &str, host: &str) -> bool {
        self.refused.get(host).is_none_or(|refused| {
            let compare = |[first, second]: &[String; 2]| {
                (first.as_str(), second.as_str()).cmp(&(namespace, gateway_namespace))
            };
            refused.binary_search_by(compare).is_err()
        })
    }
}

/// Gives the oldest claim of a namespace the age of its recorded one. A later claim must not overtake it, because that may
/// be through another namespace's Gateway. `claims` is ordered oldest first.
fn backdate(claims: &mut [HostClaim], records: &[ClaimRecord]) {
    let mut by_key: BTreeMap<_, _> = records
        .iter()
        .map(|record| ((record.host.clone(), record.namespace.clone()), record))
        .collect();
    for claim in claims {
        let record = by_key.remove(&(claim.host.clone(), claim.namespace.clone()));
        let valid = record.filter(|record| !record.has_expired(claim.since));
        if let Some(Ok(since)) = valid.map(|record| Timestamp::from_second(record.since)) {
            claim.since = claim.since.min(since);
        }
    }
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
