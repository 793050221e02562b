//! The part of the state that a node without a replica follows: what it needs for its work, and no more.
//!
//! Services and their ranges, EndpointSlices, Namespaces, ClusterTrustBundles, StubDomains, NetworkPolicies, PodRosters, Announcements, BGPPeers, the TelemetryExport, Nodes and Machines, all of
//! them; pods that are bound to the node; and the ConfigMaps and Secrets that those pods refer to, as long as they do. A voter keeps one [`Share`] per node that follows
//! and says what it returns, piece by piece ([`Feed`]); the node keeps a [`podium_store::Mirror`].
//!
//! Of Allotments it gets its own.
//!
//! Claims are among what pods refer to, and bring their volumes ([`claims`]). Every node serves all Ingresses and Gateways, so it has
//! those, their routes, and their [`certificates`].
//!
//! A share is pure: views and events in, changes out. Invariant: what the node holds is exactly `held`; a record never goes back to
//! an older one, although a view may be ahead of the event that is looked at.

mod certificates;
mod claims;
mod feed;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) use claims::lookup;
pub use feed::{Feed, FeedError, PATIENCE, REMINDER, RETRY};
use podium_store::{MirrorChange, Record, Revision, View, WatchEvent};
use podium_types::kind::resources;
use podium_types::node_scope::{self, CLUSTER_WIDE, is_bound_to};
use podium_types::{ObjectKey, References, object};
use serde_json::Value;

/// See the module.
#[derive(Debug)]
pub struct Share {
    node: String,
    common: Vec<String>,
    pods_prefix: String,
    allotments_prefix: String,
    /// The storage keys that each pod of the node refers to, by the pod's.
    pods: BTreeMap<Arc<str>, BTreeSet<Arc<str>>>,
    brought: claims::Brought,
    certificates: certificates::Certificates,
    /// What the node has been sent, and of which revision.
    held: BTreeMap<Arc<str>, Revision>,
}

impl Share {
    /// The share of the node of this name; nothing has been sent.
    #[must_use]
    pub fn new(node: impl Into<String>) -> Self {
        Self {
            node: node.into(),
            common: CLUSTER_WIDE.iter().map(|resource| ObjectKey::prefix(resource, None)).collect(),
            pods_prefix: ObjectKey::prefix(&resources::PODS, None),
            allotments_prefix: ObjectKey::prefix(&resources::ALLOTMENTS, None),
            pods: BTreeMap::new(),
            brought: claims::Brought::default(),
            certificates: certificates::Certificates::default(),
            held: BTreeMap::new(),
        }
    }

    /// Everything that the node follows, as of a view; it is to forget whatever else it has.
    pub fn start(&mut self, view: &View) -> Vec<Arc<Record>> {
        self.pods.clear();
        self.held.clear();
        let mut records: Vec<Arc<Record>> =
            self.common.iter().flat_map(|prefix| view.range(prefix)).cloned().collect();
        records.extend(view.range(&self.allotments_prefix).filter(|it| self.keeps(it)).cloned());
        for record in view.range(&self.pods_prefix) {
            if let Some(references) = self.mine(record) {
                records.push(Arc::clone(record));
                self.pods.insert(Arc::clone(&record.key), references);
            }
        }
        self.brought = claims::Brought::default();
        self.brought.follow(self.pods.values().flatten(), &self.node, view);
        self.certificates = certificates::Certificates::of(view);
        let referred = self.pods.values().flatten().chain(self.brought.keys());
        let referred: BTreeSet<&Arc<str>> = referred.chain(self.certificates.keys()).collect();
        records.extend(referred.into_iter().filter_map(|key| view.get(key)).cloned());
        self.held =
            records.iter().map(|record| (Arc::clone(&record.key), record.mod_revision)).collect();
        records
    }

    /// What an event means to the node. `view` is the state at the event, or a later one.
    pub fn changes(&mut self, event: &WatchEvent, view: &View) -> Vec<MirrorChange> {
        let had_pod = self.pods.contains_key(&event.key);
        let mut changes = self.certify(&event.key, view);
        changes.extend(self.own_changes(event, view));
        let claims = self.brought.touched_by(event);
        if claims.is_empty() && !had_pod && !self.pods.contains_key(&event.key) {
            return changes;
        }
        // They reach the node together, so that it has no pod without its volumes.
        changes.extend(self.bring(claims, view));
        changes
    }

    /// Sends the certificates that have come or changed with an object, and takes back those that have gone. They are sent as the view
    /// has them, where their type was seen.
    fn certify(&mut self, key: &Arc<str>, view: &View) -> Vec<MirrorChange> {
        let mut touched = self.certificates.observe(key, view);
        touched.extend(self.certificates.include(key).then(|| Arc::clone(key)));
        let change = |key: Arc<str>| match view.get(&key).filter(|_| self.follows(&key)) {
            Some(record) => self.put(record),
            None => self.forget(&key),
        };
        touched.into_iter().filter_map(change).collect()
    }

    /// Sends what the claims of the node's pods bring now, of which these may have changed, and takes back what they did.
    fn bring(&mut self, claims: BTreeSet<Arc<str>>, view: &View) -> Vec<MirrorChange> {
        let before: BTreeSet<Arc<str>> = self.brought.keys().cloned().collect();
        self.brought.renew(claims, &self.node, view);
        self.brought.follow(self.pods.values().flatten(), &self.node, view);
        let now: BTreeSet<Arc<str>> = self.brought.keys().cloned().collect();
        let new = now.difference(&before).filter_map(|key| view.get(key));
        let mut changes: Vec<MirrorChange> = new.filter_map(|record| self.put(record)).collect();
        for key in before.difference(&now) {
            if !self.follows(key) {
                changes.extend(self.forget(key));
            }
        }
        changes
    }

    /// Whether there is any reason for the node to have this.
    fn follows(&self, key: &str) -> bool {
        self.common.iter().any(|prefix| key.starts_with(prefix))
            || self.pods.values().any(|references| references.contains(key))
            || self.brought.contains(key)
            || self.certificates.include(key)
    }

    /// What an event means for its own object, and for what a pod names.
    fn own_changes(&mut self, event: &WatchEvent, view: &View) -> Vec<MirrorChange> {
        if event.key.starts_with(&self.pods_prefix) {
            return self.pod(event, view);
        }
        if event.key.starts_with(&self.allotments_prefix) {
            let change = match event.record.as_ref().filter(|record| self.keeps(record)) {
                Some(record) => self.put(record),
                None => self.delete(&event.key, event.revision),
            };
            return change.into_iter().collect();
        }
        let followed = self.follows(&event.key);
        match &event.record {
            Some(record) if followed => self.put(record).into_iter().collect(),
            Some(_) => Vec::new(),
            None => self.delete(&event.key, event.revision).into_iter().collect(),
        }
    }

    /// A pod comes with what it refers to, and what nobody else refers to goes with it.
    fn pod(&mut self, event: &WatchEvent, view: &View) -> Vec<MirrorChange> {
        let mine = event.record.as_ref().and_then(|record| Some((record, self.mine(record)?)));
        let before = self.pods.remove(&event.key).unwrap_or_default();
        let mut changes = Vec::new();
        let mut now = BTreeSet::new();
        match mine {
            Some((record, references)) => {
                // What the pod needs is there before the pod is.
                let new = references.iter().filter_map(|key| view.get(key));
                changes.extend(new.filter_map(|record| self.put(record)));
                changes.extend(self.put(record));
                now = references.clone();
                self.pods.insert(Arc::clone(&event.key), references);
            }
            None => changes.extend(self.delete(&event.key, event.revision)),
        }
        for key in before.difference(&now) {
            if !self.follows(key) {
                changes.extend(self.forget(key));
            }
        }
        changes
    }

    fn put(&mut self, record: &Arc<Record>) -> Option<MirrorChange> {
        let known = self.held.get(&record.key);
        if known.is_some_and(|known| *known >= record.mod_revision) {
            return None;
        }
        self.held.insert(Arc::clone(&record.key), record.mod_revision);
        Some(MirrorChange::Put(Arc::clone(record)))
    }

    fn delete(&mut self, key: &Arc<str>, revision: Revision) -> Option<MirrorChange> {
        // A later one of the same key may have been sent already.
        let known = self.held.get(key)?;
        if *known > revision { None } else { self.forget(key) }
    }

    fn forget(&mut self, key: &Arc<str>) -> Option<MirrorChange> {
        self.held.remove(key).map(|_| MirrorChange::Delete(Arc::clone(key)))
    }

    /// Whether an Allotment is the node's.
    fn keeps(&self, record: &Record) -> bool {
        serde_json::from_slice(&record.value).is_ok_and(|it: Value| is_bound_to(&it, &self.node))
    }

    /// The storage keys that a pod refers to, if it is bound to the node.
    fn mine(&self, record: &Record) -> Option<BTreeSet<Arc<str>>> {
        let pod: Value = serde_json::from_slice(&record.value).ok()?;
        if !is_bound_to(&pod, &self.node) {
            return None;
        }
        let mut keys = References::of(&pod["spec"]).keys(object::namespace(&pod));
        keys.extend(node_scope::claims::of(&pod).iter().map(ObjectKey::storage_key));
        Some(keys.into_iter().map(Arc::from).collect())
    }
}

#[cfg(test)]
mod tests;
