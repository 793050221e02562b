//! Tracks the objects that the API server streams to one specific worker node (the per-node part of the node-scoped watch), such as its
//! pods and their Secrets.
//!
//! A change only marks the object's key as dirty. The value is read when the node is ready for its next update, so the backlog of a slow
//! node is at most one key per object.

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
    itself: [Arc<str>; 2],
    pods: BTreeMap<Arc<str>, Pod>,
    brought: PvcDependencies,
    /// All keys watched by name, whether or not the object exists.
    named: Keys,
    /// The revision last sent for each key.
    held: BTreeMap<Arc<str>, Revision>,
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
    pub(super) addressed: &'a Keys,
    pub(super) certificates: &'a Certificates,
}

impl NodeScope {
    /// Creates an empty scope for the named node.
    pub(super) fn new(node: &str, detail: NodeDetail) -> Self {
        let key = |resource| Arc::from(ObjectKey::new(resource, "", node).storage_key());
        Self {
            node: node.to_owned(),
            detail,
            itself: [resources::NODES, resources::MACHINES].map(key),
            pods: BTreeMap::new(),
            brought: PvcDependencies::default(),
            named: Keys::new(),
            held: BTreeMap::new(),
            stale: Keys::new(),
        }
    }

    pub(super) fn node(&self) -> &str {
        &self.node
    }

    pub(super) fn named(&self) -> &Keys {
        &self.named
    }

    /// Marks every key in the node's scope as possibly changed.
    pub(super) fn begin(&mut self, sources: Sources<'_>) {
        self.stale.clone_from(sources.addressed);
        if self.detail == NodeDetail::Whole {
            let all =
                projection::prefixes().into_iter().flat_map(|prefix| sources.view.range(prefix));
            self.stale.extend(all.map(|record| Arc::clone(&record.key)));
        }
    }

    /// Marks a key as possibly changed, so that the next update checks it.
    pub(super) fn touch(&mut self, key: &Arc<str>) {
        self.stale.insert(Arc::clone(key));
    }

    /// Removes an object from the node's scope. No deletion is queued if the node never received the object.
    pub(super) fn withdraw(&mut self, key: &Arc<str>) {
        match self.held.contains_key(key) {
            true => self.touch(key),
            false => drop(self.stale.remove(key)),
        }
    }

    /// Resends an object that is no longer broadcast to all nodes, but that this node still needs.
    pub(super) fn lose(&mut self, key: &Arc<str>) {
        self.held.remove(key);
        self.touch(key);
    }

    /// Returns a batch's changes from `from` onwards, without trimmed versions of objects that the node holds in full.
    pub(super) fn piece(&self, parcel: &Arc<SharedChanges>, from: usize) -> BatchPart {
        let is_for_all = match self.detail {
            NodeDetail::Digests => !self.itself.iter().any(|key| parcel.has_trimmed(key)),
            NodeDetail::Whole => parcel.digests().is_empty(),
        };
        match is_for_all && from == 0 {
            true => BatchPart::Shared(Arc::clone(parcel)),
            false => self.sift(&parcel.changes()[from..]),
        }
    }

    /// Returns the changes without the trimmed versions of objects that the node holds in full.
    pub(super) fn sift(&self, changes: &[CacheChange]) -> BatchPart {
        BatchPart::Own(changes.iter().filter(|it| !self.holds_whole(key_of(it))).cloned().collect())
    }

    fn holds_whole(&self, key: &Arc<str>) -> bool {
        match self.detail {
            NodeDetail::Digests => self.itself.contains(key),
            NodeDetail::Whole => projection::is_trimmed(key),
        }
    }

    /// Returns the node-specific changes, to send after those common to all nodes, and the keys that started or stopped being watched.
    pub(super) fn changes(&mut self, sources: Sources<'_>) -> (Vec<CacheChange>, Keys) {
        let mut stale = std::mem::take(&mut self.stale);
        let mut names_others = self.named.is_empty();
        for key in stale.iter().filter(|key| key.starts_with(&*PODS)) {
            let record = sources.addressed.get(key).and_then(|key| sources.view.get(key));
            names_others |= self.read_pod(key, record);
        }
        names_others |= self.brought.renew(&stale, &self.node, sources.view);
        let renamed = if names_others { self.name(sources.view) } else { Keys::new() };
        stale.extend(renamed.iter().cloned());
        let mut changes: Vec<_> = stale.iter().filter_map(|it| self.change(it, sources)).collect();
        // Send a pod's dependencies before the pod, and delete them after it.
        changes.sort_by_key(|change| match change {
            CacheChange::Put(record) => u8::from(record.key.starts_with(&*PODS)),
            CacheChange::Delete(key) => {
                if key.starts_with(&*PODS) {
                    2
                } else {
                    3
                }
            }
        });
        (changes, renamed)
    }

    /// Returns true if the pod's references may have changed. Status-only changes skip decoding.
    fn read_pod(&mut self, key: &Arc<str>, record: Option<&Arc<Record>>) -> bool {
        let Some(record) = record else { return self.pods.remove(key).is_some() };
        if let Some(known) = self.pods.get_mut(key)
            && targeting::spec(&known.record) == targeting::spec(record)
        {
            known.record = Arc::clone(record);
            return false;
        }
        let pod: Value = crate::stored::parse(record);
        let mut names = References::of(&pod["spec"]).keys(object::namespace(&pod));
        names.extend(node_scope::pvcs::of(&pod).iter().map(ObjectKey::storage_key));
        let shared = |name: String| self.named.get(&*name).cloned().unwrap_or_else(|| name.into());
        let names = names.into_iter().map(shared).collect();
        self.pods.insert(Arc::clone(key), Pod { record: Arc::clone(record), names });
        true
    }

    /// Recomputes the set of keys watched by name, and returns the keys that were added or removed.
    fn name(&mut self, view: &View) -> Keys {
        let of_pods = || self.pods.values().flat_map(|pod| &pod.names);
        self.brought.follow(of_pods(), &self.node, view);
        let named: Keys =
            of_pods().chain(self.brought.keys()).chain(&self.itself).cloned().collect();
        let renamed = named.symmetric_difference(&self.named).cloned().collect();
        self.named = named;
        renamed
    }

    fn change(&mut self, key: &Arc<str>, sources: Sources<'_>) -> Option<CacheChange> {
        let follows =
            sources.addressed.contains(key) || self.named.contains(key) || self.holds_whole(key);
        match follows.then(|| sources.view.get(key)).flatten() {
            Some(record) => {
                let known = self.held.insert(Arc::clone(&record.key), record.mod_revision);
                (known != Some(record.mod_revision)).then(|| CacheChange::Put(Arc::clone(record)))
            }
            None => {
                let goes = self.held.remove(key).is_some() && !sources.certificates.include(key);
                goes.then(|| CacheChange::Delete(Arc::clone(key)))
            }
        }
    }
}
