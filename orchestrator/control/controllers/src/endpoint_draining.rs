//! When a pod that ends is sent no new connections any more, so that it can be told to end.
//!
//! ```text
//!  a pod ends ──► its slices no longer offer it ──► the service tables of all living nodes are as new ──► SIGTERM
//!                 since revision r: Offers          at r or later: Tables
//! ```
//!
//! The pod's node looks at [`PodEndpoints`]. Every node tells every voter how far its table is, and a voter keeps [`ProxyRevisions`] and tells
//! those who wait: no node asks all others, and it does not matter who leads. Without a leader nothing takes the pod out of its
//! slices; then its patience ends the wait, as it does if a node never answers. That, and how all this travels, is elsewhere.

use std::collections::BTreeMap;

use podium_types::k8s::api::core::v1::{Node, Pod, Service};
use podium_types::k8s::api::discovery::v1::{Endpoint, EndpointSlice};

use crate::endpoint_slice::selects;
use crate::node_lifecycle::{condition, taint};
use crate::planted_bugs::{Bug, active};
use crate::selector::Labels;

/// Whether a pod is sent new connections by Services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndpointState {
    /// No Service has it.
    Absent,
    /// It is, or may soon be.
    Open,
    /// Not by a table that is at this revision.
    Withdrawn(u64),
}

/// What the EndpointSlices of its namespace say of one pod that ends.
#[derive(Debug, Clone)]
pub struct PodEndpoints {
    pod_uid: String,
    labels: Labels,
    is_deleted: bool,
    /// Of each slice that has the pod, or had it: whether it offers it.
    slices: BTreeMap<String, bool>,
    /// When the last of all slices changed. One that does not have the pod may have let it go by that change, before anybody looked.
    latest: u64,
}

impl PodEndpoints {
    /// Of this pod, before any slice was seen.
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

    /// Since this revision a slice has this value, or is gone (`None`).
    pub fn observe(&mut self, key: &str, revision: u64, value: Option<&[u8]>) {
        self.latest = self.latest.max(revision);
        let offers = value.and_then(|value| self.offers(value));
        if offers.is_some() || self.slices.contains_key(key) {
            self.slices.insert(key.to_owned(), offers == Some(true));
        }
    }

    /// What all of them add up to. The namespace's Services are looked at only if no slice has the pod: it may have become ready a
    /// moment ago, and then the slice that offers it is still to come.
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
        let Ok(service) = serde_json::from_slice::<Service>(service) else { return false };
        let kind = service.spec.as_ref().and_then(|spec| spec.type_.as_deref());
        service.metadata.deletion_timestamp.is_none()
            && kind != Some("ExternalName")
            && selects(&service, &self.labels)
    }

    /// Whether a slice offers the pod; `None` if it does not have it.
    fn offers(&self, value: &[u8]) -> Option<bool> {
        // There may be thousands of endpoints, and hundreds of pods that end together: most slices are not decoded.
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
        Some(endpoints.any(|endpoint| self.is_offered(endpoint)))
    }

    /// A slice that does not know yet that the pod is deleted may still call it ready, whatever it says now. One that knows is done
    /// with it, even where a Service asks for pods that are not ready.
    fn is_offered(&self, endpoint: &Endpoint) -> bool {
        let Some(conditions) = &endpoint.conditions else { return true };
        let serves = conditions.ready != Some(false) && conditions.serving != Some(false);
        conditions.terminating != Some(true) && (self.is_deleted || serves)
    }
}

/// How far the nodes' service tables are, as a voter hears it.
#[derive(Debug, Clone, Default)]
pub struct ProxyRevisions {
    nodes: BTreeMap<String, ProxyRevision>,
    /// How many tables that count are at each revision.
    counts: BTreeMap<u64, usize>,
}

#[derive(Debug, Clone, Copy, Default)]
struct ProxyRevision {
    /// Zero until the node has told.
    revision: u64,
    /// Its node is there, and is not taken for dead.
    counts: bool,
}

impl ProxyRevisions {
    /// A Node is there, has changed, or is gone (`None`).
    pub fn observe(&mut self, name: &str, node: Option<&Node>) {
        let counts = node.is_some_and(|node| !is_dead(node));
        self.change(name, |table| table.counts = counts);
        if node.is_none() {
            self.nodes.remove(name);
        }
    }

    /// A node's table holds what the store does at this revision. It may be older than what was told before: the node has started
    /// anew.
    pub fn told(&mut self, name: &str, revision: u64) {
        self.change(name, |table| table.revision = revision);
    }

    /// The revision that all living nodes have, or a later one.
    #[must_use]
    pub fn everywhere(&self) -> u64 {
        let found = match active(Bug::FirstTableSpeaksForAll) {
            false => self.counts.first_key_value(),
            true => self.counts.last_key_value(),
        };
        found.map_or(0, |(revision, _)| *revision)
    }

    fn change(&mut self, name: &str, change: impl FnOnce(&mut ProxyRevision)) {
        let table = self.nodes.entry(name.to_owned()).or_default();
        let before = *table;
        change(table);
        let after = *table;
        if after.counts {
            *self.counts.entry(after.revision).or_default() += 1;
        }
        if before.counts
            && let Some(count) = self.counts.get_mut(&before.revision)
        {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&before.revision);
            }
        }
    }
}

/// Whether the leader has given the node up, and has not heard it since.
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
    fn pod_that_no_service_has_is_not_waited_for() {
        assert_eq!(verdict(offers(true), &[]), EndpointState::Absent);
        let another = slice("another", json!({"ready": true}));
        assert_eq!(verdict(offers(true), &[(7, another)]), EndpointState::Absent);
        // A name that happens to hold the uid is no endpoint.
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
    fn deleted_pod_is_withdrawn_when_the_last_slice_knows_that_it_is() {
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
        // One that ends with its node has said that it is not ready, and will not be again.
        assert_eq!(verdict(offers(false), &[(7, ready())]), EndpointState::Open);
        assert_eq!(verdict(offers(false), &[(7, unready())]), EndpointState::Withdrawn(7));
    }

    #[test]
    fn slice_that_is_gone_or_lets_the_pod_go_is_waited_for() {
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
    fn slice_that_let_the_pod_go_before_anybody_looked_is_waited_for() {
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
    fn everywhere_is_where_the_last_living_node_is() {
        let mut tables = ProxyRevisions::default();
        assert_eq!(tables.everywhere(), 0, "nobody is known yet");
        for (name, revision) in [("n1", 12), ("n2", 11), ("n3", 12)] {
            tables.observe(name, Some(&node("True", None)));
            assert_eq!(tables.everywhere(), 0, "{name} has told nothing");
            tables.told(name, revision);
        }
        assert_eq!(tables.everywhere(), 11);
        tables.told("n2", 15);
        assert_eq!(tables.everywhere(), 12);
        tables.told("n1", 3);
        assert_eq!(tables.everywhere(), 3, "it has started anew");
        tables.observe("n1", None);
        assert_eq!(tables.everywhere(), 12);
    }

    #[test]
    fn only_who_is_given_up_is_not_waited_for() {
        for (ready, taint, counts) in [
            ("True", None, true),
            ("False", None, true),
            // Most were silent: it may be the leader that is deaf.
            ("Unknown", Some("NoSchedule"), true),
            ("Unknown", Some("NoExecute"), false),
            // It is heard again, and its pods may have clients.
            ("True", Some("NoExecute"), true),
        ] {
            let mut tables = ProxyRevisions::default();
            tables.observe("n1", Some(&node("True", None)));
            tables.told("n1", 9);
            tables.told("n2", 4);
            tables.observe("n2", Some(&node(ready, taint)));
            assert_eq!(tables.everywhere(), if counts { 4 } else { 9 }, "{ready} {taint:?}");
        }
    }

    proptest! {
        #[test]
        fn counting_comes_to_what_looking_at_all_does(
            steps in prop::collection::vec((0_u8..5, prop::option::of(0_u64..6), any::<bool>()), 0..60),
        ) {
            let mut tables = ProxyRevisions::default();
            for (name, revision, lives) in steps {
                let name = name.to_string();
                match revision {
                    Some(revision) => tables.told(&name, revision),
                    None => tables.observe(&name, lives.then(|| node("True", None)).as_ref()),
                }
                let least = tables.nodes.values().filter(|it| it.counts).map(|it| it.revision).min();
                prop_assert_eq!(tables.everywhere(), least.unwrap_or(0));
            }
        }
    }
}
