//! Tracks the objects that the API server streams to one specific worker node (the per-node part of the node-scoped
//! watch), such as its pods and their Secrets.
//!
//! A change only marks the object's key as dirty. The value is read when the node is ready for its next update, so the
//! backlog of a slow node is at most one key per object.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use podium_store::{CacheChange, Record, Revision, View};
use podium_types::kind::resources;
use podium_types::{ObjectKey, References, node_scope, object};
use serde_json::Value;

use super::batch::{BatchPart, SharedChanges, key_of};
use super::certificates::Certificates;
use super::pvcs::PvcDependencies;
use super::{Keys, NodeDetail, projection, targeting};

static PODS: LazyLock<String> = LazyLock::new(|| ObjectKey::prefix(&resources::PODS, None));

#[derive(Debug)]
pub(super) struct NodeScope {
    node: String,
    detail: NodeDetail,
    /// The keys of the node's own Node and Machine.
    own_keys: [Arc<str>; 2],
    pods: BTreeMap<Arc<str>, Pod>,
    pvc_dependencies: PvcDependencies,
    /// All keys watched by name, whether or not the object exists.
    watched_keys: Keys,
    /// The revision last sent for each key.
    sent_revisions: BTreeMap<Arc<str>, Revision>,
    /// Keys whose objects may have changed since the last update to the node.
    stale: Keys,
}

/// A pod of the node, and the keys that it refers to.
#[derive(Debug)]
struct Pod {
    record: Arc<Record>,
    names: Vec<Arc<str>>,
}

/// Inputs for computing a node's scope: the set of objects that the node receives individually.
#[derive(Clone, Copy)]
pub(super) struct Sources<'a> {
    pub(super) view: &'a View,
    /// The objects assigned to the node.
    pub(super) assigned: &'a Keys,
    pub(super) certificates: &'a Certificates,
}

impl NodeScope {
    /// Creates an empty scope for the named node.
    pub(super) fn new(node: &str, detail: NodeDetail) -> Self {
        let key = |resource| Arc::from(ObjectKey::new(resource, "", node).storage_key());
        Self {
            node: node.to_owned(),
            detail,
            own_keys: [resources::NODES, resources::MACHINES].map(key),
            pods: BTreeMap::new(),
            pvc_dependencies: PvcDependencies::default(),
            watched_keys: Keys::new(),
            sent_revisions: BTreeMap::new(),
            stale: Keys::new(),
        }
    }

    pub(super) fn node(&self) -> &str {
        &self.node
    }

    pub(super) fn named(&self) -> &Keys {
        &self.watched_keys
    }

    /// Marks every key in the node's scope as possibly changed.
    pub(super) fn begin(&mut self, sources: Sources<'_>) {
        self.stale.clone_from(sources.assigned);
        if self.detail == NodeDetail::Whole {
            let records =
                projection::prefixes().into_iter().flat_map(|prefix| sources.view.range(prefix));
            self.stale.extend(records.map(|record| Arc::clone(&record.key)));
        }
    }

    /// Marks a key as possibly changed, so that the next update checks it.
    pub(super) fn touch(&mut self, key: &Arc<str>) {
        self.stale.insert(Arc::clone(key));
    }

    /// Removes an object from the node's scope. No deletion is queued if the node never received the object.
    pub(super) fn withdraw(&mut self, key: &Arc<str>) {
        match self.sent_revisions.contains_key(key) {
            true => self.touch(key),
            false => drop(self.stale.remove(key)),
        }
    }

    /// Resends an object that is no longer broadcast to all nodes, but that this node still needs.
    pub(super) fn lose(&mut self, key: &Arc<str>) {
        self.sent_revisions.remove(key);
        self.touch(key);
    }

    /// Returns a batch's changes from `from` onwards, without trimmed versions of objects that the node holds in full.
    pub(super) fn select_part(&self, batch: &Arc<SharedChanges>, from: usize) -> BatchPart {
        let is_for_all = match self.detail {
            NodeDetail::Digests => !self.own_keys.iter().any(|key| batch.has_trimmed(key)),
            NodeDetail::Whole => batch.digests().is_empty(),
        };
        match is_for_all && from == 0 {
            true => BatchPart::Shared(Arc::clone(batch)),
            false => self.omit_trimmed(&batch.changes()[from..]),
        }
    }

    /// Returns the changes without the trimmed versions of objects that the node holds in full.
    pub(super) fn omit_trimmed(&self, changes: &[CacheChange]) -> BatchPart {
        BatchPart::Own(
            changes
                .iter()
                .filter(|change| !self.receives_untrimmed(key_of(change)))
                .cloned()
                .collect(),
        )
    }

    fn receives_untrimmed(&self, key: &Arc<str>) -> bool {
        match self.detail {
            NodeDetail::Digests => self.own_keys.contains(key),
            NodeDetail::Whole => projection::is_trimmed(key),
        }
    }

    /// Returns the node-specific changes, to send after those common to all nodes, and the keys that started or stopped
    /// being watched.
    pub(super) fn changes(&mut self, sources: Sources<'_>) -> (Vec<CacheChange>, Keys) {
        let mut stale = std::mem::take(&mut self.stale);
        // No keys are watched before the first update.
        let mut references_changed = self.watched_keys.is_empty();
        for key in stale.iter().filter(|key| key.starts_with(&*PODS)) {
            let record = sources.assigned.get(key).and_then(|key| sources.view.get(key));
            references_changed |= self.read_pod(key, record);
        }
        references_changed |= self.pvc_dependencies.renew(&stale, &self.node, sources.view);
        let toggled_keys =
            if references_changed { self.update_watched_keys(sources.view) } else { Keys::new() };
        stale.extend(toggled_keys.iter().cloned());
        let mut changes: Vec<_> =
            stale.iter().filter_map(|key| self.take_change(key, sources)).collect();
        // Send a pod's dependencies before the pod, and delete them after it.
        changes.sort_by_key(|change| match change {
            CacheChange::Put(record) => u8::from(record.key.starts_with(&*PODS)),
            CacheChange::Delete(key) if key.starts_with(&*PODS) => 2,
            CacheChange::Delete(_) => 3,
        });
        (changes, toggled_keys)
    }

    /// Records the keys of the objects that a pod refers to, or forgets the pod if `record` is `None`. Returns true if
    /// its references may have changed. Status-only changes skip decoding.
    fn read_pod(&mut self, key: &Arc<str>, record: Option<&Arc<Record>>) -> bool {
        let Some(record) = record else { return self.pods.remove(key).is_some() };
        if let Some(cached) = self.pods.get_mut(key)
            && targeting::spec(&cached.record) == targeting::spec(record)
        {
            cached.record = Arc::clone(record);
            return false;
        }
        let pod: Value = crate::stored::parse(record);
        let mut names = References::from_pod_spec(&pod["spec"]).keys(object::namespace(&pod));
        names.extend(node_scope::pvcs::list_keys(&pod).iter().map(ObjectKey::storage_key));
        let intern =
            |name: String| self.watched_keys.get(&*name).cloned().unwrap_or_else(|| name.into());
        let names = names.into_iter().map(intern).collect();
        self.pods.insert(Arc::clone(key), Pod { record: Arc::clone(record), names });
        true
    }

    /// Recomputes the set of keys watched by name, and returns the keys that were added or removed.
    fn update_watched_keys(&mut self, view: &View) -> Keys {
        let pod_references = || self.pods.values().flat_map(|pod| &pod.names);
        self.pvc_dependencies.follow(pod_references(), &self.node, view);
        let watched_keys: Keys = pod_references()
            .chain(self.pvc_dependencies.keys())
            .chain(&self.own_keys)
            .cloned()
            .collect();
        let toggled_keys = watched_keys.symmetric_difference(&self.watched_keys).cloned().collect();
        self.watched_keys = watched_keys;
        toggled_keys
    }

    /// Returns the change, if any, that brings the node's copy of a key up to date, and records it as sent.
    fn take_change(&mut self, key: &Arc<str>, sources: Sources<'_>) -> Option<CacheChange> {
        let is_in_scope = sources.assigned.contains(key)
            || self.watched_keys.contains(key)
            || self.receives_untrimmed(key);
        if is_in_scope && let Some(record) = sources.view.get(key) {
            let sent_revision =
                self.sent_revisions.insert(Arc::clone(&record.key), record.mod_revision);
            let is_outdated = sent_revision != Some(record.mod_revision);
            return is_outdated.then(|| CacheChange::Put(Arc::clone(record)));
        }
        let was_sent = self.sent_revisions.remove(key).is_some();
        // Gateway and Ingress certificates are broadcast to all nodes, so the node keeps one that leaves its scope.
        let must_delete = was_sent && !sources.certificates.include(key);
        must_delete.then(|| CacheChange::Delete(Arc::clone(key)))
    }
}
