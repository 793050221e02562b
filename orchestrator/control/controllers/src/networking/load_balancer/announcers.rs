//! Announcement controller: chooses the nodes that announce a load balancer address by ARP, NDP or BGP.
//!
//! A node is eligible if it is not considered dead, the AddressPool selects it, and it has either an interface in the
//! address's subnet or a BGP session of the same IP family. Under `externalTrafficPolicy: Local`, it must also run one
//! of the Service's endpoints. Moving an address breaks connections, so an eligible node is replaced only by one with a
//! better [`Rank`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::IpAddr;
use std::sync::Arc;

use podium_types::k8s::api::core::v1::{Node, Service};
use podium_types::k8s::api::discovery::v1::EndpointSlice;
use podium_types::kinds::podium::address_pool::{AddressPool, AddressRange, AnnounceMode};
use podium_types::kinds::podium::announcement::{
    AnnounceCapabilities, Announcement, AnnouncementSpec, OFFER,
};
use podium_types::kinds::podium::bgp_peer::BgpPeer;
use podium_types::{EventRecord, Machine, Now, ObjectKey, Severity};
use serde_json::json;

use super::request::Family;
use super::{
    COMPONENT, allocated_to, is_load_balancer, is_on_hold, key_of, keys, pool_changed, pool_of,
};
use crate::cache::{Cache, Change, SERVICE_NAME};
use crate::controller::Controller;
use crate::machines::node_lifecycle::{condition, taint};
use crate::object::Typed;
use crate::plan::Plan;
use crate::planted_bugs::{self, Bug};
use crate::selector::selects;

/// The Kubernetes label that excludes a node from load balancers.
pub(super) const EXCLUDED: &str = podium_types::kinds::core::node::EXCLUDED_FROM_LOAD_BALANCERS;
/// The maximum number of ECMP paths that routers use.
const ROUTES_MAX: usize = 32;

#[derive(Debug, Clone, Default)]
pub struct Announcers {
    /// The name of the Raft leader's node. It is the last choice as an announcer, because detecting its failure also
    /// takes an election.
    pub leader: String,
}

/// Penalties of an eligible node, most severe first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    endpoints_terminating: bool,
    cordoned: bool,
    /// The node runs no API server and would only proxy API connections.
    has_no_api: bool,
}

/// A node that may announce an address. The fields are in order of significance, and the smallest candidate is the
/// best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate<'a> {
    rank: Rank,
    /// The node does not announce the address yet.
    is_new: bool,
    is_leader: bool,
    hash: u64,
    name: &'a str,
}

/// The inputs for choosing the announcers of one address.
struct Selection<'a> {
    cache: &'a Cache,
    pool: &'a AddressPool,
    address: IpAddr,
    address_text: String,
    current: &'a AnnouncementSpec,
    /// The result of [`endpoints`] for the address's Service.
    local_endpoints: Option<BTreeMap<&'a str, bool>>,
    leader: &'a str,
    max_nodes: usize,
}

impl Controller for Announcers {
    fn name(&self) -> &'static str {
        "announcement-controller"
    }

    /// Enqueues the Announcements whose choice of nodes a change may affect. `None` in place of a Service stands for
    /// the API server's addresses.
    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let announcement_keys = |service: Option<&ObjectKey>| {
            allocated_to(cache, service).map(|(key, _)| (**key).clone()).collect::<Vec<_>>()
        };
        let is_voter_machine =
            |machine: Option<&Arc<Machine>>| machine.is_some_and(|machine| is_voter(machine));
        let peer_address = |peer: Option<&Arc<BgpPeer>>| peer.and_then(|peer| peer.spec.address);
        if change.key.resource == Announcement::RESOURCE {
            vec![(*change.key).clone()]
        } else if change.versions_of::<Service>().any(|service| is_load_balancer(service)) {
            announcement_keys(Some(&change.key))
        } else if change.key.resource == EndpointSlice::RESOURCE {
            change
                .versions()
                .filter_map(|slice| slice.metadata.labels.get(SERVICE_NAME))
                .map(|name| ObjectKey::new(Service::RESOURCE, &change.key.namespace, name))
                .filter(|key| cache.get::<Service>(key).is_some_and(|service| is_local(service)))
                .flat_map(|key| announcement_keys(Some(&key)))
                .collect()
        } else if is_voter_machine(change.before()) != is_voter_machine(change.after()) {
            announcement_keys(None)
        } else if pool_changed(change)
            || node_eligibility_changed(change)
            || peer_address(change.before()) != peer_address(change.after())
        {
            keys::<Announcement>(cache)
        } else {
            Vec::new()
        }
    }

    fn is_high_priority(&self) -> bool {
        true
    }

    fn scan_size(&self, cache: &Cache, _: &ObjectKey) -> usize {
        cache.nodes().count()
    }

    /// Updates an Announcement with its pool's settings and its announcing nodes, and records an Event if those change.
    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let mut plan = Plan::nothing();
        let Some((object, announcement)) = cache.get_with_object::<Announcement>(key) else {
            return plan;
        };
        let Some(address) = announcement.address() else { return plan };
        // An address outside every pool is about to be released.
        let Some((name, pool)) = pool_of(cache, address) else { return plan };
        let spec = AnnouncementSpec {
            pool: name.to_owned(),
            service: announcement.spec.service.clone(),
            announce: pool.spec.announce,
            communities: pool.spec.communities.clone(),
            nodes: self.choose(cache, pool, address, &announcement.spec),
        };
        if spec == announcement.spec {
            return plan;
        }
        let step = object.patch(None, json!({"spec": spec}));
        match describe_announcers(cache, address, &spec) {
            Some(event) if spec.nodes != announcement.spec.nodes => {
                plan.push_with_event(step, event);
            }
            Some(_) | None => plan.steps.push(step),
        }
        plan
    }
}

impl Announcers {
    /// Returns the sorted names of the nodes that should announce an address.
    fn choose(
        &self,
        cache: &Cache,
        pool: &AddressPool,
        address: IpAddr,
        current: &AnnouncementSpec,
    ) -> Vec<String> {
        if is_on_hold(pool) {
            return Vec::new();
        }
        if planted_bugs::active(Bug::KeepUnfitAnnouncer) && !current.nodes.is_empty() {
            return current.nodes.clone();
        }
        let local_endpoints = current
            .service
            .as_ref()
            .and_then(|service| endpoints(cache, &key_of(service), address));
        let max_nodes = if pool.spec.announce == AnnounceMode::Link { 1 } else { ROUTES_MAX };
        let selection = Selection {
            cache,
            pool,
            address,
            address_text: address.to_string(),
            current,
            local_endpoints,
            leader: &self.leader,
            max_nodes,
        };
        let current_nodes: BTreeSet<&str> = current.nodes.iter().map(String::as_str).collect();
        let mut eligible = selection.find_best(&mut current_nodes.into_iter());
        // No node can outrank current announcers that have no penalty.
        if eligible.len() < max_nodes || eligible.iter().any(|node| node.rank != Rank::default()) {
            eligible = selection
                .find_best(&mut cache.nodes().all().map(|(_, node_info)| &*node_info.name));
        }
        let best = eligible.iter().filter(|node| node.rank == eligible[0].rank);
        let mut names: Vec<String> = best.map(|node| node.name.to_owned()).collect();
        names.sort();
        names
    }
}

impl Selection<'_> {
    /// Returns at most `max_nodes` eligible nodes, the best first.
    fn find_best<'n>(&self, names: &mut dyn Iterator<Item = &'n str>) -> Vec<Candidate<'n>> {
        let mut queue = BinaryHeap::new();
        for candidate in names.filter_map(|name| self.rank_node(name)) {
            queue.push(Reverse(candidate));
        }
        let best_first = std::iter::from_fn(|| queue.pop()).map(|Reverse(candidate)| candidate);
        // A node's offer annotation must be parsed, so check it last and only until enough nodes are found.
        let eligible = best_first.filter(|candidate| {
            let node = self.cache.node(candidate.name);
            node.is_some_and(|node| can_announce(self.cache, self.pool, self.address, node))
        });
        eligible.take(self.max_nodes).collect()
    }

    /// Ranks a node, unless it lacks a required endpoint or may not take over the address.
    fn rank_node<'n>(&self, name: &'n str) -> Option<Candidate<'n>> {
        let node = self.cache.node(name)?;
        let has_ready_endpoint = match &self.local_endpoints {
            Some(endpoints) => *endpoints.get(name)?,
            None => true,
        };
        let is_new = self.current.nodes.iter().all(|announcer| announcer != name);
        // A node that is restarting, or silent along with most others, gets no new address but keeps those it has.
        if is_new && !condition::is(node, "Ready", "True") {
            return None;
        }
        let has_no_api = self.current.service.is_none()
            && !self.cache.named::<Machine>("", name).is_some_and(|machine| is_voter(machine));
        let rank = Rank {
            endpoints_terminating: !has_ready_endpoint,
            cordoned: is_cordoned(node),
            has_no_api,
        };
        let hash = rendezvous_hash(&self.address_text, name);
        Some(Candidate { rank, is_new, is_leader: name == self.leader, hash, name })
    }
}

/// Whether a node is able and allowed to announce an address.
fn can_announce(cache: &Cache, pool: &AddressPool, address: IpAddr, node: &Node) -> bool {
    let labels = node.metadata.labels.as_ref();
    let can_route = |capabilities: AnnounceCapabilities| match pool.spec.announce {
        AnnounceMode::Link => capabilities
            .networks
            .iter()
            .filter_map(|cidr| AddressRange::network(cidr))
            .any(|subnet| subnet.contains(address)),
        AnnounceMode::Bgp => capabilities.sessions.iter().any(|(peer, failure)| {
            let router = cache.named::<BgpPeer>("", peer).and_then(|peer| peer.spec.address);
            failure.is_none() && router.map(Family::of) == Some(Family::of(address))
        }),
    };
    !taint::is_dead(node)
        && labels.is_none_or(|labels| !labels.contains_key(EXCLUDED))
        && selects(&pool.spec.node_selector, labels)
        && AnnounceCapabilities::from_node(&node.metadata).is_some_and(can_route)
}

/// Maps each node that has a serving endpoint of the Service to whether any of them is ready. Returns `None` unless the
/// Service's external traffic policy is Local.
pub(super) fn endpoints<'a>(
    cache: &'a Cache,
    service: &ObjectKey,
    address: IpAddr,
) -> Option<BTreeMap<&'a str, bool>> {
    if !is_local(cache.get::<Service>(service)?) {
        return None;
    }
    let mut nodes = BTreeMap::new();
    for object in cache.slices_of(&service.namespace, &service.name) {
        let slice = cache.get::<EndpointSlice>(&object.key);
        let slice = slice.filter(|slice| slice.address_type == Family::of(address).name());
        for endpoint in slice.into_iter().flat_map(|slice| slice.endpoints.iter().flatten()) {
            let conditions = endpoint.conditions.clone().unwrap_or_default();
            let ready = conditions.ready != Some(false);
            let is_draining =
                conditions.serving == Some(true) && conditions.terminating == Some(true);
            if (ready || is_draining)
                && let Some(node) = endpoint.node_name.as_deref()
            {
                *nodes.entry(node).or_default() |= ready;
            }
        }
    }
    Some(nodes)
}

/// Rendezvous hash that spreads addresses over nodes without counting, so all of a dead node's addresses can move at
/// once.
fn rendezvous_hash(address: &str, node: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (address, node).hash(&mut hasher);
    hasher.finish()
}

/// Returns the Event that tells a Service which nodes announce its address; `None` if there is no such Service.
fn describe_announcers(
    cache: &Cache,
    address: IpAddr,
    spec: &AnnouncementSpec,
) -> Option<EventRecord> {
    let service = cache.object(&key_of(spec.service.as_ref()?))?;
    let (severity, reason, announcers) = match spec.nodes.as_slice() {
        [] => (Severity::Warning, "NotAnnounced", "no node".to_owned()),
        nodes => (Severity::Normal, "Announced", nodes.join(", ")),
    };
    Some(service.build_event(
        COMPONENT,
        severity,
        reason,
        format!("{address} is announced by {announcers}"),
    ))
}

/// Whether a change affects which addresses a node is eligible to announce.
pub(super) fn node_eligibility_changed(change: &Change) -> bool {
    let facts = |node: &Arc<Node>| {
        let offer = node.metadata.annotations.as_ref()?.get(OFFER)?.clone();
        let state = [taint::is_dead(node), is_cordoned(node), condition::is(node, "Ready", "True")];
        Some((offer, node.metadata.labels.clone(), state))
    };
    change.before().and_then(facts) != change.after().and_then(facts)
}

pub(super) fn is_local(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .is_some_and(|spec| spec.external_traffic_policy.as_deref() == Some("Local"))
}

fn is_cordoned(node: &Node) -> bool {
    node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true))
}

fn is_voter(machine: &Machine) -> bool {
    machine.status.as_ref().is_some_and(|status| status.voter == Some(true))
}
