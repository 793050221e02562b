//! Secondary indexes and aggregates of the controller cache.
//!
//! Invariant: they depend only on the current objects, not on history, and keep no empty entries.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use jiff::Timestamp;
use podium_types::{GroupResource, ObjectKey};

use super::nodes::Nodes;
use super::pending_pods::PendingPods;
use super::pod_counts::PodCountIndex;
use crate::object::{Object, TypedView};
use crate::pod::Pod;
use crate::selector::Labels;
use crate::volumes::storage::{IndexKey, links};
use crate::workloads::reloader;

/// The label by which an EndpointSlice names its service.
pub(crate) const SERVICE_NAME: &str = "kubernetes.io/service-name";

type Keys = BTreeSet<Arc<ObjectKey>>;

/// A resource in a namespace.
type NamespacedResource = (GroupResource, String);

/// A label and its value.
type LabelPair = (String, String);

#[derive(Debug, Clone, Default)]
pub(super) struct Index {
    /// Object keys by UID. A hash map suffices because it is never iterated; a tree of a million random strings would
    /// cost twenty CPU cache misses per lookup.
    pub(super) by_uid: HashMap<Arc<str>, Arc<ObjectKey>>,
    pub(super) dependents: BTreeMap<Arc<str>, Keys>,
    /// ReplicaSets and ControllerRevisions without a controller. Pods without a controller are found through the pod
    /// counts instead.
    pub(super) unowned: BTreeMap<NamespacedResource, Keys>,
    /// Objects that have a label selector, each indexed under one label that the selector requires, or under `None` if
    /// it requires none.
    pub(super) selecting: BTreeMap<(NamespacedResource, Option<LabelPair>), Keys>,
    pub(super) slices_by_service: BTreeMap<(String, String), Keys>,
    /// Workloads that opted in to restarts on configuration changes.
    pub(super) rolling: BTreeMap<NamespacedResource, Keys>,
    pub(super) linked: BTreeMap<IndexKey, Keys>,
    /// Events, ordered by last occurrence.
    pub(super) events: BTreeSet<(Timestamp, Arc<ObjectKey>)>,
    /// Succeeded and Failed pods, ordered by creation time.
    pub(super) finished_pods: BTreeSet<(Timestamp, Arc<ObjectKey>)>,
    pub(super) nodes: Nodes,
    pub(super) pod_counts: PodCountIndex,
    pub(super) waiting: PendingPods,
}

impl Index {
    /// Updates the indexes for an object that was added (no `before`), changed or deleted (no `after`).
    pub(super) fn replace(&mut self, before: Option<&Object>, after: Option<&Object>) {
        let identity = |object: &Object| {
            let metadata = &object.metadata;
            let kind = std::mem::discriminant(&object.view);
            (Arc::clone(&metadata.uid), Arc::clone(&metadata.owners), kind)
        };
        // Most changes touch only the status and leave the identity indexes unchanged.
        if before.map(identity) != after.map(identity) {
            if let Some(object) = before {
                self.remove_identity(object);
            }
            if let Some(object) = after {
                self.insert_identity(object);
            }
        }
        match (before.map(|object| &object.view), after.map(|object| &object.view)) {
            (_, Some(TypedView::Node(node))) => {
                let name = after.map(|object| object.key.name.as_str()).unwrap_or_default();
                self.nodes.set(name, Some(node));
            }
            (Some(TypedView::Node(_)), _) => {
                let name = before.map(|object| object.key.name.as_str()).unwrap_or_default();
                self.nodes.set(name, None);
            }
            _ => {}
        }
        if let Some(object) = before {
            self.remove(object);
        }
        if let Some(object) = after {
            self.insert(object);
        }
        if let Some(TypedView::Pod(pod)) = before.map(|object| &object.view) {
            self.pod_counts.remove_if_empty(&pod.pod_class);
        }
        self.update_links(before, after);
    }

    fn update_links(&mut self, before: Option<&Object>, after: Option<&Object>) {
        let [old, new] = [before, after].map(|object| object.map(links).unwrap_or_default());
        if old == new {
            return;
        }
        let Some(Object { key, .. }) = after.or(before) else { return };
        for link in &old {
            remove_from(&mut self.linked, link, key);
        }
        for link in new {
            self.linked.entry(link).or_default().insert(Arc::clone(key));
        }
    }

    /// Adds the index entries for an object's UID and owners.
    fn insert_identity(&mut self, object: &Object) {
        let key = &object.key;
        if !object.uid().is_empty() {
            self.by_uid.insert(Arc::clone(&object.metadata.uid), Arc::clone(key));
        }
        for owner in object.metadata.owners.iter() {
            self.dependents.entry(Arc::clone(&owner.uid)).or_default().insert(Arc::clone(key));
        }
        if let Some(entry) = unowned_entry(object) {
            self.unowned.entry(entry).or_default().insert(Arc::clone(key));
        }
    }

    fn remove_identity(&mut self, object: &Object) {
        let key = &object.key;
        if self.by_uid.get(object.uid()) == Some(key) {
            self.by_uid.remove(object.uid());
        }
        for owner in object.metadata.owners.iter() {
            remove_from(&mut self.dependents, &owner.uid, key);
        }
        if let Some(entry) = unowned_entry(object) {
            remove_from(&mut self.unowned, &entry, key);
        }
    }

    /// Adds the index entries derived from an object's contents.
    fn insert(&mut self, object: &Object) {
        let key = &object.key;
        match &object.view {
            TypedView::Pod(pod) => self.insert_pod(pod),
            TypedView::Event(event) => drop(self.events.insert((event.last, Arc::clone(key)))),
            TypedView::EndpointSlice(_) => {
                if let Some(entry) = slice_entry(object) {
                    self.slices_by_service.entry(entry).or_default().insert(Arc::clone(key));
                }
            }
            _ => {
                if let Some(entry) = rolling_entry(object) {
                    self.rolling.entry(entry).or_default().insert(Arc::clone(key));
                }
                if let Some(entry) = selecting_entry(object) {
                    self.selecting.entry(entry).or_default().insert(Arc::clone(key));
                }
            }
        }
    }

    /// Removes the entries that [`Self::insert`] has added.
    fn remove(&mut self, object: &Object) {
        let key = &object.key;
        match &object.view {
            TypedView::Pod(pod) => self.remove_pod(pod),
            TypedView::Event(event) => drop(self.events.remove(&(event.last, Arc::clone(key)))),
            TypedView::EndpointSlice(_) => {
                if let Some(entry) = slice_entry(object) {
                    remove_from(&mut self.slices_by_service, &entry, key);
                }
            }
            _ => {
                if let Some(entry) = rolling_entry(object) {
                    remove_from(&mut self.rolling, &entry, key);
                }
                if let Some(entry) = selecting_entry(object) {
                    remove_from(&mut self.selecting, &entry, key);
                }
            }
        }
    }

    fn insert_pod(&mut self, pod: &Arc<Pod>) {
        let node = self.nodes.add_pod(pod);
        self.pod_counts.insert(pod, node);
        self.waiting.insert(pod);
        if pod.finished() {
            self.finished_pods.insert((pod.metadata.created, Arc::clone(&pod.key)));
        }
    }

    fn remove_pod(&mut self, pod: &Pod) {
        self.pod_counts.remove(pod, self.nodes.id(&pod.node));
        self.nodes.remove_pod(pod);
        self.waiting.remove(pod);
        if pod.finished() {
            self.finished_pods.remove(&(pod.metadata.created, Arc::clone(&pod.key)));
        }
    }
}

fn unowned_entry(object: &Object) -> Option<NamespacedResource> {
    let adoptable =
        matches!(object.view, TypedView::ReplicaSet(_) | TypedView::ControllerRevision(_));
    (adoptable && object.metadata.controller().is_none())
        .then(|| (object.key.resource.clone(), object.key.namespace.clone()))
}

fn rolling_entry(object: &Object) -> Option<NamespacedResource> {
    reloader::opted_in(object).map(|_| (object.key.resource.clone(), object.key.namespace.clone()))
}

fn slice_entry(object: &Object) -> Option<(String, String)> {
    let service = object.metadata.labels.get(SERVICE_NAME)?;
    Some((object.key.namespace.clone(), service.clone()))
}

/// The key under which an object's label selector is indexed; `None` for an object that selects nothing.
fn selecting_entry(object: &Object) -> Option<(NamespacedResource, Option<LabelPair>)> {
    let pair = match &object.view {
        TypedView::Service(service) => {
            let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
            Some(selector.and_then(first_pair)?)
        }
        TypedView::PodDisruptionBudget(budget) => {
            // A PDB with an empty selector matches every pod.
            let selector = budget.spec.as_ref()?.selector.as_ref()?;
            selector.match_labels.as_ref().and_then(first_pair)
        }
        workload => {
            let selector =
                workload.selector().filter(|selector| !crate::selector::is_empty(selector))?;
            selector.match_labels.as_ref().and_then(first_pair)
        }
    };
    Some(((object.key.resource.clone(), object.key.namespace.clone()), pair))
}

fn first_pair(labels: &Labels) -> Option<LabelPair> {
    labels.first_key_value().map(|(key, value)| (key.clone(), value.clone()))
}

fn remove_from<K: Ord + std::borrow::Borrow<Q>, Q: Ord + ?Sized>(
    map: &mut BTreeMap<K, Keys>,
    entry: &Q,
    key: &Arc<ObjectKey>,
) {
    if let Some(keys) = map.get_mut(entry) {
        keys.remove(key);
        if keys.is_empty() {
            map.remove(entry);
        }
    }
}
