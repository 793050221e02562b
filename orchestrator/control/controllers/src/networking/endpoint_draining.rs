//! Endpoint draining: determines when a terminating pod no longer receives new connections and can be sent SIGTERM.
//!
//! ```text
//!  pod terminates ──► EndpointSlices withdraw it ──► Service rules on all live nodes ───► SIGTERM
//!                     at revision r                  reach revision r or later
//! ```
//!
//! The pod's node watches for the pod's removal from its EndpointSlices ([`PodEndpoints`]). Every node tells every
//! control-plane machine up to which store revision it has programmed its Service rules. Each control-plane machine
//! records this in [`ProxyRevisions`] and notifies the waiting nodes. Nodes therefore never poll each other, and the
//! result does not depend on which machine is the Raft leader.
//!
//! A timeout ends the wait if a node never reports, or if there is no leader to update the slices. The timeout and the
//! transport are implemented elsewhere.

use std::collections::BTreeMap;

use podium_types::k8s::api::core::v1::{Node, Pod, Service};
use podium_types::k8s::api::discovery::v1::{Endpoint, EndpointSlice};

use crate::machines::node_lifecycle::{condition, taint};
use crate::networking::endpoint_slice::selects;
use crate::planted_bugs::{Bug, active};
use crate::selector::Labels;

/// Whether Services route new connections to a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndpointState {
    /// No Service includes the pod.
    Absent,
    /// The pod receives new connections, or soon may.
    Open,
    /// Nodes whose Service rules have reached this store revision no longer route to the pod.
    Withdrawn(u64),
}

/// The state of one terminating pod in its namespace's EndpointSlices.
#[derive(Debug, Clone)]
pub struct PodEndpoints {
    pod_uid: String,
    labels: Labels,
    is_deleted: bool,
    /// For each EndpointSlice that lists or listed the pod, whether that slice still routes to the pod.
    slices: BTreeMap<String, bool>,
    /// The latest revision of any EndpointSlice. A slice that does not list the pod may have dropped it at that
    /// revision, before tracking began.
    latest: u64,
}

impl PodEndpoints {
    /// Starts tracking a pod.
    #[must_use]
    pub fn new(pod: &Pod) -> Self {
        let metadata = &pod.metadata;
        Self {
            pod_uid: metadata.uid.clone().unwrap_or_default(),
            labels: metadata.labels.clone().unwrap_or_default(),
            is_deleted: metadata.deletion_timestamp.is_some(),
            slices: BTreeMap::new(),
            latest: 0,
        }
    }

    /// Records a slice's value, or its deletion (`None`), at a revision.
    pub fn observe(&mut self, key: &str, revision: u64, value: Option<&[u8]>) {
        self.latest = self.latest.max(revision);
        let offers = value.and_then(|value| self.routes_to_pod(value));
        if offers.is_some() || self.slices.contains_key(key) {
            self.slices.insert(key.to_owned(), offers == Some(true));
        }
    }

    /// Returns whether any Service still routes new connections to the pod. If no EndpointSlice lists the pod, the
    /// Services are checked as well: the pod may have just become ready, so that its slice is still to be written.
    #[must_use]
    pub fn verdict<'a>(&self, services: impl IntoIterator<Item = &'a [u8]>) -> EndpointState {
        if self.slices.values().any(|offers| *offers) {
            EndpointState::Open
        } else if !self.slices.is_empty() {
            EndpointState::Withdrawn(self.latest)
        } else if services.into_iter().any(|service| self.is_selected(service)) {
            EndpointState::Open
        } else {
            EndpointState::Absent
        }
    }

    fn is_selected(&self, service: &[u8]) -> bool {
        let Ok(service) = podium_types::object::from_stored::<Service>(service) else {
            return false;
        };
        let kind = service.spec.as_ref().and_then(|spec| spec.type_.as_deref());
        service.metadata.deletion_timestamp.is_none()
            && kind != Some("ExternalName")
            && selects(&service, &self.labels)
    }

    /// Whether a slice routes to the pod; `None` if it does not list the pod.
    fn routes_to_pod(&self, value: &[u8]) -> Option<bool> {
        // Skip decoding most slices: there may be thousands of endpoints and hundreds of terminating pods.
        if !std::str::from_utf8(value).ok()?.contains(&self.pod_uid) {
            return None;
        }
        let slice: EndpointSlice = serde_json::from_slice(value).ok()?;
        let is_meant = |endpoint: &&Endpoint| {
            let target = endpoint.target_ref.as_ref();
            target.and_then(|target| target.uid.as_ref()) == Some(&self.pod_uid)
        };
        let mut endpoints = slice.endpoints.iter().flatten().filter(is_meant).peekable();
        endpoints.peek()?;
        Some(endpoints.any(|endpoint| self.accepts_connections(endpoint)))
    }

    /// Whether an endpoint may receive new connections. Until a deleted pod is marked terminating, it may still become
    /// ready. After that it is withdrawn, even with `publishNotReadyAddresses`.
    fn accepts_connections(&self, endpoint: &Endpoint) -> bool {
        let Some(conditions) = &endpoint.conditions else { return true };
        let serves = conditions.ready != Some(false) && conditions.serving != Some(false);
        conditions.terminating != Some(true) && (self.is_deleted || serves)
    }
}

/// A control-plane machine's record of the store revision up to which each node has programmed its Service rules.
#[derive(Debug, Clone, Default)]
pub struct ProxyRevisions {
    nodes: BTreeMap<String, ProxyRevision>,
    /// The number of live nodes whose Service rules are at each revision.
    nodes_by_revision: BTreeMap<u64, usize>,
}

#[derive(Debug, Clone, Copy, Default)]
struct ProxyRevision {
    /// The revision of the node's Service rules; zero until the node has reported.
    revision: u64,
    /// Whether the Node exists and is not considered dead.
    is_counted: bool,
}

impl ProxyRevisions {
    /// Records an added, changed or deleted (`None`) Node.
    pub fn observe(&mut self, name: &str, node: Option<&Node>) {
        let is_counted = node.is_some_and(|node| !is_dead(node));
        self.update(name, |proxy| proxy.is_counted = is_counted);
        if node.is_none() {
            self.nodes.remove(name);
        }
    }

    /// Records the revision up to which a node has programmed its Service rules. It may decrease after the node
    /// restarts.
    pub fn record_revision(&mut self, name: &str, revision: u64) {
        self.update(name, |proxy| proxy.revision = revision);
    }

    /// The store revision up to which all live nodes have programmed their Service rules.
    #[must_use]
    pub fn min_revision(&self) -> u64 {
        let lowest = match active(Bug::FirstTableSpeaksForAll) {
            false => self.nodes_by_revision.first_key_value(),
            true => self.nodes_by_revision.last_key_value(),
        };
        lowest.map_or(0, |(revision, _)| *revision)
    }

    /// Applies `change` to the node's record and keeps `nodes_by_revision` consistent with it.
    fn update(&mut self, name: &str, change: impl FnOnce(&mut ProxyRevision)) {
        let proxy = self.nodes.entry(name.to_owned()).or_default();
        let before = *proxy;
        change(proxy);
        let after = *proxy;
        if after.is_counted {
            *self.nodes_by_revision.entry(after.revision).or_default() += 1;
        }
        if before.is_counted
            && let Some(count) = self.nodes_by_revision.get_mut(&before.revision)
        {
            *count -= 1;
            if *count == 0 {
                self.nodes_by_revision.remove(&before.revision);
            }
        }
    }
}

/// Whether the leader declared the node dead and has received no heartbeat since.
#[must_use]
pub fn is_dead(node: &Node) -> bool {
    condition::is(node, "Ready", "Unknown")
        && taint::no_execute(node).any(|taint| taint.key == taint::UNREACHABLE)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    const POD: &str = "0b1a1a6e-3f0e-4a57-9f0c-0f3f6e9f1a2b";

    fn offers(is_deleted: bool) -> PodEndpoints {
        let deletion = is_deleted.then_some("2026-12-18T12:00:00Z");
        let pod = json!({"metadata": {"uid": POD, "labels": {"app": "web"}, "deletionTimestamp": deletion}});
        PodEndpoints::new(&serde_json::from_value(pod).expect("a pod"))
    }

    fn slice(uid: &str, conditions: Value) -> Vec<u8> {
        let endpoint = json!({"addresses": ["10.244.0.2"], "conditions": conditions,
            "targetRef": {"kind": "Pod", "uid": uid}});
        let other =
            json!({"addresses": ["10.244.0.3"], "targetRef": {"kind": "Pod", "uid": "other"}});
        let slice = json!({"metadata": {"name": "web"}, "addressType": "IPv4", "endpoints": [other, endpoint]});
        slice.to_string().into_bytes()
    }

    fn service(app: &str) -> Vec<u8> {
        json!({"metadata": {"name": "s"}, "spec": {"selector": {"app": app}}})
            .to_string()
            .into_bytes()
    }

    fn verdict(mut offers: PodEndpoints, slices: &[(u64, Vec<u8>)]) -> EndpointState {
        for (index, (revision, value)) in slices.iter().enumerate() {
            offers.observe(&index.to_string(), *revision, Some(value));
        }
        offers.verdict([])
    }

    #[test]
    fn pod_outside_all_services_is_not_drained() {
        assert_eq!(verdict(offers(true), &[]), EndpointState::Absent);
        let another = slice("another", json!({"ready": true}));
        assert_eq!(verdict(offers(true), &[(7, another)]), EndpointState::Absent);
        // A name that merely contains the UID is not an endpoint.
        let named = json!({"metadata": {"name": POD}, "addressType": "IPv4"}).to_string();
        assert_eq!(verdict(offers(true), &[(7, named.into_bytes())]), EndpointState::Absent);
        assert_eq!(offers(true).verdict([&*service("db")]), EndpointState::Absent);
        assert_eq!(
            offers(true).verdict([&*service("web")]),
            EndpointState::Open,
            "its slice is to come"
        );
    }

    #[test]
    fn deleted_pod_is_withdrawn_once_all_slices_mark_it_terminating() {
        let ready = || slice(POD, json!({"ready": true, "serving": true, "terminating": false}));
        let unready =
            || slice(POD, json!({"ready": false, "serving": false, "terminating": false}));
        let ending = || slice(POD, json!({"ready": false, "serving": true, "terminating": true}));
        let published = || slice(POD, json!({"ready": true, "serving": true, "terminating": true}));
        for (slices, expected) in [
            (vec![(7, ready())], EndpointState::Open),
            (vec![(7, unready())], EndpointState::Open),
            (vec![(7, slice(POD, Value::Null))], EndpointState::Open),
            (vec![(9, ending()), (8, ready())], EndpointState::Open),
            (vec![(9, ending()), (8, ending())], EndpointState::Withdrawn(9)),
            (vec![(7, published())], EndpointState::Withdrawn(7)),
        ] {
            assert_eq!(verdict(offers(true), &slices), expected, "{slices:?}");
        }
        // A pod that stops with its node reports not ready and never becomes ready again.
        assert_eq!(verdict(offers(false), &[(7, ready())]), EndpointState::Open);
        assert_eq!(verdict(offers(false), &[(7, unready())]), EndpointState::Withdrawn(7));
    }

    #[test]
    fn drain_waits_for_slice_deletion_or_endpoint_removal() {
        let ready = slice(POD, json!({"ready": true}));
        for gone in [None, Some(&*slice("another", json!({})))] {
            let mut offers = offers(true);
            offers.observe("a", 7, Some(&ready));
            assert_eq!(offers.verdict([]), EndpointState::Open);
            offers.observe("a", 9, gone);
            assert_eq!(offers.verdict([]), EndpointState::Withdrawn(9));
        }
    }

    #[test]
    fn drain_waits_for_newest_slice_even_if_it_does_not_list_the_pod() {
        let ending = slice(POD, json!({"ready": false, "terminating": true}));
        let without = slice("another", json!({}));
        assert_eq!(
            verdict(offers(true), &[(7, ending), (9, without)]),
            EndpointState::Withdrawn(9)
        );
    }

    fn node(ready: &str, taint: Option<&str>) -> Node {
        let taints: Vec<Value> = taint
            .map(|effect| json!({"key": taint::UNREACHABLE, "effect": effect}))
            .into_iter()
            .collect();
        let node = json!({"metadata": {"name": "n"}, "spec": {"taints": taints},
            "status": {"conditions": [{"type": "Ready", "status": ready}]}});
        serde_json::from_value(node).expect("a node")
    }

    #[test]
    fn service_rules_revision_is_the_minimum_over_live_nodes() {
        let mut tables = ProxyRevisions::default();
        assert_eq!(tables.min_revision(), 0, "nobody is known yet");
        for (name, revision) in [("n1", 12), ("n2", 11), ("n3", 12)] {
            tables.observe(name, Some(&node("True", None)));
            assert_eq!(tables.min_revision(), 0, "{name} has told nothing");
            tables.record_revision(name, revision);
        }
        assert_eq!(tables.min_revision(), 11);
        tables.record_revision("n2", 15);
        assert_eq!(tables.min_revision(), 12);
        tables.record_revision("n1", 3);
        assert_eq!(tables.min_revision(), 3, "it has started anew");
        tables.observe("n1", None);
        assert_eq!(tables.min_revision(), 12);
    }

    #[test]
    fn drain_waits_for_every_node_that_is_not_dead() {
        for (ready, taint, is_counted) in [
            ("True", None, true),
            ("False", None, true),
            // Most nodes were silent, so the fault may be the leader's.
            ("Unknown", Some("NoSchedule"), true),
            ("Unknown", Some("NoExecute"), false),
            // The node has recovered, and its pods may have clients.
            ("True", Some("NoExecute"), true),
        ] {
            let mut tables = ProxyRevisions::default();
            tables.observe("n1", Some(&node("True", None)));
            tables.record_revision("n1", 9);
            tables.record_revision("n2", 4);
            tables.observe("n2", Some(&node(ready, taint)));
            assert_eq!(tables.min_revision(), if is_counted { 4 } else { 9 }, "{ready} {taint:?}");
        }
    }

    proptest! {
        #[test]
        fn incremental_minimum_matches_full_scan(
            steps in prop::collection::vec((0_u8..5, prop::option::of(0_u64..6), any::<bool>()), 0..60),
        ) {
            let mut tables = ProxyRevisions::default();
            for (name, revision, lives) in steps {
                let name = name.to_string();
                match revision {
                    Some(revision) => tables.record_revision(&name, revision),
                    None => tables.observe(&name, lives.then(|| node("True", None)).as_ref()),
                }
                let least = tables.nodes.values().filter(|proxy| proxy.is_counted).map(|proxy| proxy.revision).min();
                prop_assert_eq!(tables.min_revision(), least.unwrap_or(0));
            }
        }
    }
}
