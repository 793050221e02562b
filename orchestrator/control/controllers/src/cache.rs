//! Controller cache (the counterpart of shared informers): every object, typed and indexed at one revision, with
//! precomputed totals (aggregates).
//!
//! [`Cache::apply`] builds the cache from the store's watch stream. The only other contents are node health
//! ([`Cache::assessment`]), autoscaler recommendations, extender state and device selector results. Indexes are updated
//! together with the objects, so they are exact after every call. All iterated collections are ordered, so iteration is
//! the same on every node.
//!
//! # Aggregates
//!
//! Controllers read counts instead of scanning a node's or workload's pods. [`Cache::nodes`] has each node's capacity
//! and usage, [`Cache::pod_counts`] the readiness and locations of each pod group, and [`Cache::pending_queues`] the
//! pending pods. Each event updates them incrementally.
//!
//! # Revision
//!
//! A transaction may write several objects at one revision. [`Cache::revision`] is the last revision whose events have
//! *all* been applied, as signalled by [`Cache::mark_applied`]. Controllers reconcile only at such revisions, so they
//! never see part of a transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use jiff::Timestamp;
use podium_types::k8s::api::core::v1::Node;
use podium_types::panic_containment::Panic;
use podium_types::{GroupResource, ObjectKey};

use crate::machines::node_health::NodeAssessment;
use crate::object::{Object, Typed};
use crate::pod::{Pod, PodClass, Spec};
use crate::scheduler::device_selectors::SelectorCache;
use crate::scheduler::extenders::ExtenderPods;
use crate::selector::Labels;
use crate::volumes::storage::IndexKey;
use crate::workloads::autoscaler::Recommendation;

mod index;
mod interning;
mod nodes;
mod objects;
mod pending_pods;
mod pod_counts;
#[cfg(test)]
mod tests;
mod topology_domains;
mod undecodable;

pub(crate) use index::SERVICE_NAME;
pub(crate) use interning::Interner;
pub use nodes::{HOSTNAME, NodeId, NodeInfo, Nodes, ZONE};
pub use pending_pods::{PodQueue, QueuedPod};
pub use pod_counts::PodCounts;
pub use topology_domains::{Domain, Domains};

use index::Index;
use objects::Objects;

/// A write to one object, as the store's watch reports it.
#[derive(Debug, Clone)]
pub struct ObjectEvent {
    /// The revision of the transaction.
    pub revision: u64,
    pub key: ObjectKey,
    /// The stored JSON; `None` for a deletion.
    stored: Option<Bytes>,
}

impl ObjectEvent {
    /// An event for an object that was created or changed; `json` is the stored form.
    #[must_use]
    pub fn put(key: ObjectKey, revision: u64, json: &[u8]) -> Self {
        Self::shared(key, revision, Bytes::copy_from_slice(json))
    }

    /// An event for a created or changed object that shares the store's buffer, so that keeping the bytes takes no
    /// extra memory.
    #[must_use]
    pub fn shared(key: ObjectKey, revision: u64, json: Bytes) -> Self {
        Self { revision, key, stored: Some(json) }
    }

    /// An event for an object that was deleted.
    #[must_use]
    pub fn delete(key: ObjectKey, revision: u64) -> Self {
        Self { revision, key, stored: None }
    }
}

/// The change that an event made to the cache.
#[derive(Debug, Clone)]
pub struct Change {
    pub key: Arc<ObjectKey>,
    /// The revision of the event.
    pub revision: u64,
    /// The object before the change; `None` if it was not cached.
    pub before: Option<Object>,
    /// The object after the change; `None` if it was deleted.
    pub after: Option<Object>,
}

impl Change {
    /// The change that creates an object.
    pub(crate) fn added(object: Object) -> Self {
        Self {
            key: Arc::clone(&object.key),
            revision: object.revision,
            before: None,
            after: Some(object),
        }
    }

    /// The object before the change, if it was of this kind.
    #[must_use]
    pub fn before<T: Typed>(&self) -> Option<&Arc<T>> {
        self.before.as_ref().and_then(|object| T::from_view(&object.view))
    }

    /// The object after the change, if it is of this kind.
    #[must_use]
    pub fn after<T: Typed>(&self) -> Option<&Arc<T>> {
        self.after.as_ref().and_then(|object| T::from_view(&object.view))
    }

    /// The old and the new version of the object, whichever exist.
    pub fn versions(&self) -> impl Iterator<Item = &Object> {
        self.before.iter().chain(&self.after)
    }

    /// Whether the change may affect a workload's replica counts.
    #[must_use]
    pub fn affects_replica_counts(&self) -> bool {
        match (self.before::<Pod>(), self.after::<Pod>()) {
            (Some(before), Some(after)) => !after.counts_as(before),
            (before, after) => before.is_some() || after.is_some(),
        }
    }

    /// The old and the new version of the object, whichever exist and are of this kind.
    pub fn versions_of<T: Typed + 'static>(&self) -> impl Iterator<Item = &Arc<T>> {
        self.versions().filter_map(|object| T::from_view(&object.view))
    }
}

/// The controller cache: all objects at one revision. Cloning copies all maps, so the leader never does it.
#[derive(Debug, Clone, Default)]
pub struct Cache {
    revision: u64,
    objects: Objects,
    shared: Interner,
    index: Index,
    assessments: BTreeMap<String, NodeAssessment>,
    /// Objects of which only the metadata is cached, because decoding or indexing the rest caused a panic.
    pub(crate) undecodable: BTreeMap<ObjectKey, Panic>,
    /// Pending pods whose scheduling panicked. [`Cache::pending_queues`] omits their groups.
    pub(crate) quarantined_pods: Vec<Arc<Pod>>,
    /// The scheduler extender state of pending pods.
    pub(crate) extender_pods: ExtenderPods,
    pub(crate) selectors: SelectorCache,
    /// The latest recommendation for each HPA, by UID.
    pub(crate) recommendations: BTreeMap<Arc<str>, Recommendation>,
}

impl Cache {
    /// Creates an empty cache.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The last fully applied revision.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Marks all events up to and including this revision as applied. The revision never decreases.
    pub fn mark_applied(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
    }

    /// Applies one event, in revision order. Returns `None` for an event no newer than the cached object, since a
    /// snapshot and its watch may overlap.
    pub fn apply(&mut self, event: &ObjectEvent) -> Option<Change> {
        let before = self.objects.get(&event.key).cloned();
        if before.as_ref().is_some_and(|before| before.revision >= event.revision) {
            return None;
        }
        if before.is_none() && event.stored.is_none() {
            return None;
        }
        let key = match &before {
            Some(before) => Arc::clone(&before.key),
            None => Arc::new(event.key.clone()),
        };
        let revision = event.revision;
        let after = self.replace(&key, before.as_ref(), event);
        self.mark_applied(revision.saturating_sub(1));
        Some(Change { key, revision, before, after })
    }

    /// An object of any kind.
    #[must_use]
    pub fn object(&self, key: &ObjectKey) -> Option<&Object> {
        self.objects.get(key)
    }

    /// The typed view of an object.
    #[must_use]
    pub fn get<T: Typed>(&self, key: &ObjectKey) -> Option<&Arc<T>> {
        if key.resource == T::RESOURCE { self.typed(self.objects.get(key)?) } else { None }
    }

    /// An object together with its typed view.
    #[must_use]
    pub fn get_with_object<T: Typed>(&self, key: &ObjectKey) -> Option<(&Object, &Arc<T>)> {
        let object = self.object(key)?;
        Some((object, self.typed(object)?))
    }

    /// The object of kind `T` with this namespace and name. The namespace is empty for a cluster-scoped object.
    #[must_use]
    pub fn named<T: Typed>(&self, namespace: &str, name: &str) -> Option<&Arc<T>> {
        self.get(&ObjectKey::new(T::RESOURCE, namespace, name))
    }

    /// Every object, in key order.
    pub fn objects(&self) -> impl Iterator<Item = &Object> {
        self.objects.all()
    }

    /// All objects of a kind, by namespace and name.
    pub fn all<T: Typed + 'static>(&self) -> impl Iterator<Item = (&Arc<ObjectKey>, &Arc<T>)> {
        let objects = self.objects.list(&T::RESOURCE);
        objects.filter_map(|object| Some((&object.key, T::from_view(&object.view)?)))
    }

    /// All objects of the given resource, sorted by namespace and name.
    pub fn list<'a>(
        &'a self,
        resource: &GroupResource,
    ) -> impl Iterator<Item = &'a Object> + use<'a> {
        self.objects.list(resource)
    }

    /// Objects of one kind in a namespace, by name.
    pub fn in_namespace<'a, T: Typed + 'static>(
        &'a self,
        namespace: &str,
    ) -> impl Iterator<Item = &'a Object> + use<'a, T> {
        self.objects.of_in(&T::RESOURCE, namespace)
    }

    /// The objects of the given resource in a namespace, sorted by name.
    pub(crate) fn of_in<'a>(
        &'a self,
        resource: &GroupResource,
        namespace: &str,
    ) -> impl Iterator<Item = &'a Object> + use<'a> {
        self.objects.of_in(resource, namespace)
    }

    /// The object with this UID.
    #[must_use]
    pub fn by_uid(&self, uid: &str) -> Option<&Object> {
        self.objects.get(self.index.by_uid.get(uid)?)
    }

    /// The [workload](podium_types::ownership) of a pod, unless the pod is a task or has no controller.
    #[must_use]
    pub fn workload_of<'a>(&'a self, pod: &'a Pod) -> Option<&'a Object> {
        if pod.spec.is_never_restarted {
            return None;
        }
        let controller = pod.metadata.controller()?.as_borrowed();
        let workload = podium_types::ownership::find_workload(controller, |owner| {
            let next = self.by_uid(owner.uid)?.metadata.controller()?;
            self.by_uid(&next.uid).map(|_| next.as_borrowed())
        })?;
        self.by_uid(workload.uid)
    }

    /// Objects of any kind that name this uid as an owner.
    pub fn dependents(&self, uid: &str) -> impl Iterator<Item = &Object> {
        self.keyed(self.index.dependents.get(uid))
    }

    /// The number of objects that name this UID as an owner.
    pub(crate) fn dependents_count(&self, uid: &str) -> usize {
        self.index.dependents.get(uid).map_or(0, BTreeSet::len)
    }

    /// Objects of one kind that name this uid as an owner.
    pub fn dependents_of<T: Typed + 'static>(
        &self,
        uid: &str,
    ) -> impl Iterator<Item = (&Arc<ObjectKey>, &Arc<T>)> {
        self.dependents(uid).filter_map(|object| Some((&object.key, self.typed(object)?)))
    }

    /// A namespace's orphaned ReplicaSets or ControllerRevisions. For orphaned pods, call [`Cache::pod_counts_of`] with
    /// an empty controller.
    pub fn unowned<T: Typed>(&self, namespace: &str) -> impl Iterator<Item = &Object> {
        self.keyed(self.index.unowned.get(&(T::RESOURCE, namespace.to_owned())))
    }

    /// A namespace's workloads that opted in to restarts on ConfigMap or Secret changes.
    pub(crate) fn restarted_on_config_change<T: Typed>(
        &self,
        namespace: &str,
    ) -> impl Iterator<Item = &Object> {
        self.keyed(self.index.rolling.get(&(T::RESOURCE, namespace.to_owned())))
    }

    /// Returns the namespace's Services, workloads or PodDisruptionBudgets whose selectors may match these labels. The
    /// result can include some that do not match.
    pub fn selecting<'a, T: Typed + 'static>(
        &'a self,
        namespace: &str,
        labels: &Labels,
    ) -> impl Iterator<Item = (&'a Arc<ObjectKey>, &'a Arc<T>)> + use<'a, T> {
        let scope = (T::RESOURCE, namespace.to_owned());
        let pairs = labels.iter().map(|(key, value)| Some((key.clone(), value.clone())));
        let index_keys: Vec<_> = pairs.chain([None]).map(|pair| (scope.clone(), pair)).collect();
        let keys =
            index_keys.into_iter().filter_map(|index_key| self.index.selecting.get(&index_key));
        let objects = keys.flatten().filter_map(|key| self.objects.get(key));
        objects.filter_map(|object| Some((&object.key, T::from_view(&object.view)?)))
    }

    /// Everything in a namespace, of any resource.
    pub fn namespace_objects<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a Object> {
        self.objects.within(namespace)
    }

    /// The resource accounting of all nodes.
    #[must_use]
    pub fn nodes(&self) -> &Nodes {
        &self.index.nodes
    }

    /// The Node of this name.
    #[must_use]
    pub fn node(&self, name: &str) -> Option<&Arc<Node>> {
        self.require_cached(|key| key.resource == Node::RESOURCE && key.name == name);
        self.index.nodes.named(name)?.node.as_ref()
    }

    /// Pods bound to a node, whatever their phase.
    pub fn pods_on(&self, node: &str) -> impl Iterator<Item = &Arc<Pod>> {
        self.index.nodes.named(node).into_iter().flat_map(NodeInfo::pods)
    }

    /// The pod counts of a namespace, for each group of pods with the same controller and labels.
    pub fn pod_counts<'a>(
        &'a self,
        namespace: &str,
    ) -> impl Iterator<Item = (&'a Arc<PodClass>, &'a PodCounts)> + use<'a> {
        self.index.pod_counts.from(&PodClass::first(namespace, ""))
    }

    /// Returns the pod groups (pods with the same controller and labels) that may have all these labels, at a cost
    /// proportional to the result. The result can include groups that do not have them.
    pub fn pod_counts_matching<'a>(
        &'a self,
        namespace: &str,
        labels: Option<&Labels>,
    ) -> impl Iterator<Item = (&'a Arc<PodClass>, &'a PodCounts)> + use<'a> {
        let by_label = labels.and_then(|labels| self.index.pod_counts.by_label(namespace, labels));
        let all = by_label.is_none().then(|| self.pod_counts(namespace));
        by_label.into_iter().flatten().chain(all.into_iter().flatten())
    }

    /// The pod counts, grouped by labels, of the controller with this UID. An empty UID selects the pods without a
    /// controller.
    pub fn pod_counts_of<'a>(
        &'a self,
        namespace: &str,
        controller: &str,
    ) -> impl Iterator<Item = (&'a Arc<PodClass>, &'a PodCounts)> + use<'a> {
        let first = PodClass::first(namespace, controller);
        let controller = Arc::clone(&first.controller);
        let from = self.index.pod_counts.from(&first);
        from.take_while(move |(pod_class, _)| pod_class.controller == controller)
    }

    /// The pending pods, in queues of equivalent pods.
    pub fn pending_queues(&self) -> impl Iterator<Item = (&Arc<PodClass>, &Arc<Spec>, &PodQueue)> {
        self.index.waiting.queues().filter(|(pod_class, spec, _)| {
            !self
                .quarantined_pods
                .iter()
                .any(|pod| pod.pod_class == **pod_class && pod.spec == **spec)
        })
    }

    /// Pending pod counts as `(scheduler, queue, count)`. The queue is active (0), gated (1) or unschedulable (2).
    pub(crate) fn waiting_counts(&self) -> impl Iterator<Item = (&str, usize, usize)> {
        self.index
            .waiting
            .pods_by_metric_labels
            .iter()
            .map(|((name, queue), pods)| (name.as_str(), *queue, *pods))
    }

    /// The creation time of the oldest pod that the scheduler has not tried yet.
    pub(crate) fn oldest_untried(&self) -> Option<Timestamp> {
        self.index.waiting.untried_by_creation_time.keys().next().copied()
    }

    /// Pods that have finished (`Succeeded`, `Failed`), oldest first.
    pub fn finished_pods(&self) -> impl ExactSizeIterator<Item = &Arc<ObjectKey>> {
        self.index.finished_pods.iter().map(|(_, key)| key)
    }

    /// Events, ordered by last occurrence, oldest first.
    pub fn events(&self) -> impl DoubleEndedIterator<Item = &Arc<ObjectKey>> {
        self.index.events.iter().map(|(_, key)| key)
    }

    /// The EndpointSlices that are labelled with this Service's name.
    pub fn slices_of(&self, namespace: &str, service: &str) -> impl Iterator<Item = &Object> {
        self.keyed(self.index.slices_by_service.get(&(namespace.to_owned(), service.to_owned())))
    }

    /// The objects of one kind under a storage index key.
    pub(crate) fn by_storage_key<'a, T: Typed + 'static>(
        &'a self,
        link: &IndexKey,
    ) -> impl Iterator<Item = &'a T> + use<'a, T> {
        // An opaque object is not indexed, so it could be missing from the result.
        self.require_cached(|key| key.resource == T::RESOURCE && key.resource != Pod::RESOURCE);
        let objects = self.keyed(self.index.linked.get(link));
        objects.filter_map(|object| T::from_view(&object.view)).map(|view| &**view)
    }

    /// The failure detector's current assessment of a node's health, or `None` if health monitoring is disabled.
    #[must_use]
    pub fn assessment(&self, node: &str) -> Option<&NodeAssessment> {
        self.assessments.get(node)
    }

    /// Stores a node's health assessment.
    pub fn set_node_health(&mut self, node: &str, assessment: Option<NodeAssessment>) {
        match assessment {
            Some(assessment) => self.assessments.insert(node.to_owned(), assessment),
            None => self.assessments.remove(node),
        };
    }

    fn keyed<'a>(
        &'a self,
        keys: Option<&'a BTreeSet<Arc<ObjectKey>>>,
    ) -> impl Iterator<Item = &'a Object> {
        keys.into_iter().flatten().filter_map(|key| self.objects.get(key))
    }
}
