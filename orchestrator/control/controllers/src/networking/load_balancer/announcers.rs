//! Announcement controller: chooses the nodes that announce a load balancer address by ARP, NDP or BGP.
//!
//! A node is eligible if it is not considered dead, the AddressPool selects it, and it has either an interface in the address's subnet or a
//! BGP session of the same IP family. Under `externalTrafficPolicy: Local`, it must also run one of the Service's endpoints. Moving an
//! address breaks connections, so an eligible node is replaced only by one with a better [`Rank`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::IpAddr;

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
pub(super) const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// The maximum number of ECMP paths that routers use.
const ROUTES_MAX: usize = 32;

#[derive(Debug, Clone, Default)]
pub struct Announcers {
    /// The name of the Raft leader's node. It is the last choice as an announcer, because detecting its failure also takes an election.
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

impl Controller for Announcers {
    fn name(&self) -> &'static str {
        "announcement-controller"
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let of = |service: Option<&ObjectKey>| {
            allocated_to(cache, service).map(|(key, _)| (**key).clone()).collect::<Vec<_>>()
        };
        let votes = |it: Option<&std::sync::Arc<Machine>>| it.is_some_and(|it| is_voter(it));
        let address = |it: Option<&std::sync::Arc<BgpPeer>>| it.and_then(|it| it.spec.address);
        if change.key.resource == Announcement::RESOURCE {
            vec![(*change.key).clone()]
        } else if change.sides_of::<Service>().any(|it| is_load_balancer(it)) {
            of(Some(&change.key))
        } else if change.key.resource == EndpointSlice::RESOURCE {
            let names = change.sides().filter_map(|it| it.metadata.labels.get(SERVICE_NAME));
            let key = |name| ObjectKey::new(Service::RESOURCE, change.key.namespace.clone(), name);
            let services = names.cloned().map(key);
            let local =
                services.filter(|key| cache.get::<Service>(key).is_some_and(|it| is_local(it)));
            local.flat_map(|key| of(Some(&key))).collect()
        } else if votes(change.before()) != votes(change.after()) {
            of(None)
        } else if pool_changed(change)
            || node_eligibility_changed(change)
            || address(change.before()) != address(change.after())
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

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let mut plan = Plan::nothing();
        let Some((object, given)) = cache.get_with_object::<Announcement>(key) else { return plan };
        let Some(address) = given.address() else { return plan };
        // An address outside every pool is about to be released.
        let Some((name, pool)) = pool_of(cache, address) else { return plan };
        let spec = AnnouncementSpec {
            pool: name.to_owned(),
            service: given.spec.service.clone(),
            announce: pool.spec.announce,
            communities: pool.spec.communities.clone(),
            nodes: self.choose(cache, pool, address, &given.spec),
        };
        if spec == given.spec {
            return plan;
        }
        let step = object.patch(None, json!({"spec": spec}));
        match notice(cache, address, &spec).filter(|_| spec.nodes != given.spec.nodes) {
            Some(notice) => plan.push_with_event(step, notice),
            None => plan.steps.push(step),
        }
        plan
    }
}

impl Announcers {
    fn choose(
        &self,
        cache: &Cache,
        pool: &AddressPool,
        address: IpAddr,
        given: &AnnouncementSpec,
    ) -> Vec<String> {
        if is_on_hold(pool) {
            return Vec::new();
        }
        if planted_bugs::active(Bug::KeepUnfitAnnouncer) && !given.nodes.is_empty() {
            return given.nodes.clone();
        }
        let endpoints =
            given.service.as_ref().and_then(|it| endpoints(cache, &key_of(it), address));
        let most = if pool.spec.announce == AnnounceMode::Link { 1 } else { ROUTES_MAX };
        let text = address.to_string();
        // A node's offer annotation must be parsed, so check it last and only until enough nodes are found.
        let best_of = |names: &mut dyn Iterator<Item = &str>| {
            let mut in_line = BinaryHeap::new();
            for name in names {
                let ready = endpoints.as_ref().map_or(Some(true), |it| it.get(name).copied());
                let Some((ready, node)) = ready.zip(cache.node(name)) else { continue };
                let is_new = given.nodes.iter().all(|it| it != name);
                // A node that is restarting, or silent along with most others, gets no new address but keeps those it has.
                if is_new && !condition::is(node, "Ready", "True") {
                    continue;
                }
                let votes = || cache.named::<Machine>("", name).is_some_and(|it| is_voter(it));
                let has_no_api = given.service.is_none() && !votes();
                let rank =
                    Rank { endpoints_terminating: !ready, cordoned: is_cordoned(node), has_no_api };
                in_line.push(Reverse((
                    rank,
                    is_new,
                    name == self.leader,
                    rendezvous_hash(&text, name),
                    name,
                )));
            }
            let in_turn = std::iter::from_fn(|| in_line.pop());
            let fit = in_turn.map(|Reverse((rank, .., name))| (rank, name));
            let fit = fit.filter(|(_, name)| {
                cache.node(name).is_some_and(|it| can_announce(cache, pool, address, it))
            });
            fit.take(most).map(|(rank, name)| (rank, name.to_owned())).collect::<Vec<_>>()
        };
        let present: BTreeSet<&str> = given.nodes.iter().map(String::as_str).collect();
        let mut fit = best_of(&mut present.into_iter());
        // No node can outrank current announcers that have no penalty.
        if fit.len() < most || fit.iter().any(|(rank, _)| *rank != Rank::default()) {
            fit = best_of(&mut cache.nodes().all().map(|(_, node_info)| &*node_info.name));
        }
        let best = fit.iter().filter(|(rank, _)| *rank == fit[0].0);
        let mut names: Vec<String> = best.map(|(_, name)| name.clone()).collect();
        names.sort();
        names
    }
}

/// Whether a node is able and allowed to announce an address.
fn can_announce(cache: &Cache, pool: &AddressPool, address: IpAddr, node: &Node) -> bool {
    let labels = node.metadata.labels.as_ref();
    let reaches = |offer: AnnounceCapabilities| match pool.spec.announce {
        AnnounceMode::Link => offer
            .networks
            .iter()
            .filter_map(|it| AddressRange::network(it))
            .any(|it| it.contains(address)),
        AnnounceMode::Bgp => offer.sessions.iter().any(|(peer, failure)| {
            let router = cache.named::<BgpPeer>("", peer).and_then(|it| it.spec.address);
            failure.is_none() && router.map(Family::of) == Some(Family::of(address))
        }),
    };
    !taint::is_dead(node)
        && labels.is_none_or(|labels| !labels.contains_key(EXCLUDED))
        && selects(&pool.spec.node_selector, labels)
        && AnnounceCapabilities::of(&node.metadata).is_some_and(reaches)
}

/// Maps each node that has a serving endpoint of the Service to whether any of them is ready. Returns `None` unless the Service's external
/// traffic policy is Local.
pub(super) fn endpoints<'a>(
    cache: &'a Cache,
    service: &ObjectKey,
    address: IpAddr,
) -> Option<BTreeMap<&'a str, bool>> {
    cache.get::<Service>(service).filter(|it| is_local(it))?;
    let mut nodes = BTreeMap::new();
    for object in cache.slices_of(&service.namespace, &service.name) {
        let slice = cache.get::<EndpointSlice>(&object.key);
        let slice = slice.filter(|it| it.address_type == Family::of(address).name());
        for endpoint in slice.into_iter().flat_map(|it| it.endpoints.iter().flatten()) {
            let conditions = endpoint.conditions.clone().unwrap_or_default();
            let ready = conditions.ready != Some(false);
            let ends = conditions.serving == Some(true) && conditions.terminating == Some(true);
            if let Some(node) = endpoint.node_name.as_deref().filter(|_| ready || ends) {
                *nodes.entry(node).or_default() |= ready;
            }
        }
    }
    Some(nodes)
}

/// Rendezvous hash that spreads addresses over nodes without counting, so all of a dead node's addresses can move at once.
fn rendezvous_hash(address: &str, node: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (address, node).hash(&mut hasher);
    hasher.finish()
}

fn notice(cache: &Cache, address: IpAddr, spec: &AnnouncementSpec) -> Option<EventRecord> {
    let service = cache.object(&key_of(spec.service.as_ref()?))?;
    let (severity, reason, who) = match spec.nodes.as_slice() {
        [] => (Severity::Warning, "NotAnnounced", "no node".to_owned()),
        nodes => (Severity::Normal, "Announced", nodes.join(", ")),
    };
    Some(service.notice(COMPONENT, severity, reason, format!("{address} is announced by {who}")))
}

/// Whether a change affects which addresses a node is eligible to announce.
pub(super) fn node_eligibility_changed(change: &Change) -> bool {
    let facts = |node: &std::sync::Arc<Node>| {
        let offer = node.metadata.annotations.as_ref()?.get(OFFER)?.clone();
        let state = [taint::is_dead(node), is_cordoned(node), condition::is(node, "Ready", "True")];
        Some((offer, node.metadata.labels.clone(), state))
    };
    change.before().and_then(facts) != change.after().and_then(facts)
}

pub(super) fn is_local(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|it| it.external_traffic_policy.as_deref() == Some("Local"))
}

fn is_cordoned(node: &Node) -> bool {
    node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true))
}

fn is_voter(machine: &Machine) -> bool {
    machine.status.as_ref().is_some_and(|status| status.voter == Some(true))
}
