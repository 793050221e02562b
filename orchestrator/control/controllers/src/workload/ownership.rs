//! Controller references: a workload owns the objects that name it as their controller and match its selector.
//!
//! Matching orphans are adopted, and owned objects that no longer match are released. Invariant: an object with another
//! controller is never touched, whatever its labels.

use std::borrow::Cow;
use std::sync::Arc;

use podium_types::k8s::apimachinery::pkg::apis::meta::v1::LabelSelector;
use podium_types::kind::resources;
use podium_types::{ObjectKey, Step};
use serde_json::json;

use crate::cache::{Cache, Change, PodCounts};
use crate::object::{Metadata, Object, OwnerReference, Typed};
use crate::plan::Plan;
use crate::planted_bugs::{self, Bug};
use crate::pod::{Pod, PodClass};
use crate::selector::{self, Labels};

/// A workload with its selector. A terminating workload neither adopts nor releases.
pub(crate) struct Owner<'a> {
    pub(crate) object: &'a Object,
    pub(crate) selector: &'a LabelSelector,
}

/// An object's relation to a workload.
enum Relation {
    /// Owned by the workload.
    Owned,
    /// An orphan that matches the selector.
    Adoptable,
    /// Owned, but no longer matching the selector.
    Releasable,
    /// Unrelated to the workload.
    Foreign,
}

/// A workload's pods, in groups.
pub(crate) struct OwnedPods<'a> {
    /// The pod groups that the workload owns now, or will own once `steps` are applied.
    pub(crate) pod_groups: Vec<(&'a Arc<PodClass>, Cow<'a, PodCounts>)>,
    /// The API calls that adopt and release pods.
    pub(crate) steps: Vec<Step>,
}

/// A workload's owned objects other than pods.
pub(crate) struct OwnedObjects<'a, T> {
    /// The objects that the workload owns now, or will own once `steps` are applied.
    pub(crate) objects: Vec<(&'a Arc<ObjectKey>, &'a Arc<T>)>,
    /// The API calls that adopt and release objects.
    pub(crate) steps: Vec<Step>,
}

/// Builds a controller reference to `owner`.
pub(crate) fn reference_to(owner: &Object) -> OwnerReference {
    let (api_version, kind) = owner.type_names();
    OwnerReference {
        api_version: api_version.to_owned(),
        kind: kind.to_owned(),
        name: owner.key.name.clone(),
        uid: Arc::clone(&owner.metadata.uid),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// The workloads of kind `T` that a change affects: the changed one, or those that own or may adopt the changed pod or
/// revision.
pub(crate) fn list_affected<T: Typed + 'static>(cache: &Cache, change: &Change) -> Vec<ObjectKey> {
    if change.key.resource == T::RESOURCE {
        return vec![(*change.key).clone()];
    }
    let is_relevant =
        change.affects_replica_counts() || change.key.resource == resources::CONTROLLER_REVISIONS;
    if !is_relevant {
        return Vec::new();
    }
    let mut keys: Vec<_> =
        change.versions().flat_map(|object| claimants::<T>(cache, object)).collect();
    keys.dedup();
    keys
}

/// The workload of kind `T` that owns an object, or the workloads that may adopt it.
pub(crate) fn claimants<T: Typed + 'static>(cache: &Cache, object: &Object) -> Vec<ObjectKey> {
    let namespace = &object.key.namespace;
    let labels = &object.metadata.labels;
    if let Some(owner) = object.metadata.controller() {
        let key = || ObjectKey::new(T::RESOURCE, namespace, &owner.name);
        return (owner.kind == T::KIND).then(key).into_iter().collect();
    }
    let selects = |key: &&Arc<ObjectKey>| {
        let selector = cache.object(key).and_then(|workload| workload.view.selector());
        selector.is_some_and(|selector| selector::selects(selector, Some(labels)))
    };
    let candidates = cache.selecting::<T>(namespace, labels).map(|(key, _)| key);
    candidates.filter(selects).map(|key| (**key).clone()).collect()
}

impl<'a> Owner<'a> {
    /// Lists the workload's pods individually. `Err` holds the adoptions and releases that must be applied first.
    pub(crate) fn each_pod<'w>(
        &self,
        cache: &'w Cache,
        may_adopt: impl Fn(&Pod) -> bool,
    ) -> Result<Vec<&'w Pod>, Plan> {
        let OwnedPods { steps, .. } = self.pods(cache, may_adopt);
        if !steps.is_empty() {
            return Err(Plan::from_steps(steps));
        }
        let pod_groups = cache.pod_counts_of(&self.object.key.namespace, self.object.uid());
        Ok(pod_groups.flat_map(|(_, group_counts)| group_counts.pods()).map(|pod| &**pod).collect())
    }

    /// Classifies the namespace's pods, at a cost proportional to the number of groups. A matching orphan is adopted if
    /// `may_adopt` accepts it.
    pub(crate) fn pods<'w>(
        &self,
        cache: &'w Cache,
        may_adopt: impl Fn(&Pod) -> bool,
    ) -> OwnedPods<'w> {
        let namespace = &self.object.key.namespace;
        let uid = self.object.uid();
        let candidates: Vec<_> = if planted_bugs::active(Bug::AdoptForeignPod) {
            cache.pod_counts(namespace).collect()
        } else {
            cache.pod_counts_of(namespace, uid).chain(cache.pod_counts_of(namespace, "")).collect()
        };
        let mut owned = OwnedPods { pod_groups: Vec::new(), steps: Vec::new() };
        for (pod_class, group_counts) in candidates {
            match self.relation(pod_class.controller(), &pod_class.labels) {
                Relation::Owned => owned.pod_groups.push((pod_class, Cow::Borrowed(group_counts))),
                Relation::Adoptable => {
                    let mut adopted = PodCounts::default();
                    for pod in
                        group_counts.pods().filter(|pod| !pod.terminating() && may_adopt(pod))
                    {
                        owned.steps.push(self.adopt(&pod.key, pod.revision, &pod.metadata));
                        adopted.insert(pod, cache.nodes().id(&pod.node));
                    }
                    owned.pod_groups.push((pod_class, Cow::Owned(adopted)));
                }
                Relation::Releasable => {
                    let live_pods = group_counts.pods().filter(|pod| !pod.terminating());
                    let release =
                        |pod: &Arc<Pod>| self.release(&pod.key, pod.revision, &pod.metadata);
                    owned.steps.extend(live_pods.map(release));
                }
                Relation::Foreign => {}
            }
        }
        owned
    }

    /// Classifies the namespace's objects of kind `T` as owned, to adopt or to release.
    pub(crate) fn objects<'w, T: Typed + 'static>(&self, cache: &'w Cache) -> OwnedObjects<'w, T> {
        let namespace = &self.object.key.namespace;
        let candidates: Vec<&Object> = if planted_bugs::active(Bug::AdoptForeignPod) {
            cache.in_namespace::<T>(namespace).collect()
        } else {
            let dependents = cache.dependents(self.object.uid());
            let in_namespace = dependents.filter(|object| object.key.namespace == *namespace);
            in_namespace.chain(cache.unowned::<T>(namespace)).collect()
        };
        let mut owned = OwnedObjects { objects: Vec::new(), steps: Vec::new() };
        for object in candidates {
            let Some(typed) = T::from_view(&object.view) else { continue };
            let metadata = &object.metadata;
            let controller = metadata.controller().map(|owner| &*owner.uid);
            match self.relation(controller, &metadata.labels) {
                Relation::Owned => owned.objects.push((&object.key, typed)),
                Relation::Adoptable if !object.terminating() => {
                    owned.objects.push((&object.key, typed));
                    owned.steps.push(self.adopt(&object.key, object.revision, metadata));
                }
                Relation::Releasable if !object.terminating() => {
                    owned.steps.push(self.release(&object.key, object.revision, metadata));
                }
                Relation::Adoptable | Relation::Releasable | Relation::Foreign => {}
            }
        }
        owned.objects.sort_by_key(|(key, _)| *key);
        owned
    }

    /// Classifies an object by its controller's UID and its labels.
    fn relation(&self, controller: Option<&str>, labels: &Labels) -> Relation {
        let selected = selector::selects(self.selector, Some(labels));
        let is_terminating = self.object.terminating();
        match controller {
            Some(uid) if uid == self.object.uid() => {
                if selected || is_terminating {
                    Relation::Owned
                } else {
                    Relation::Releasable
                }
            }
            other_controller => {
                let is_orphan =
                    other_controller.is_none() || planted_bugs::active(Bug::AdoptForeignPod);
                if selected && is_orphan && !is_terminating {
                    Relation::Adoptable
                } else {
                    Relation::Foreign
                }
            }
        }
    }

    fn adopt(&self, key: &ObjectKey, revision: u64, metadata: &Metadata) -> Step {
        let uid = self.object.uid();
        let others = metadata.owners.iter();
        let others = others.filter(|owner| owner.controller != Some(true) && *owner.uid != *uid);
        let references = others.cloned().chain([reference_to(self.object)]).collect();
        replace_references(key, revision, metadata, references)
    }

    fn release(&self, key: &ObjectKey, revision: u64, metadata: &Metadata) -> Step {
        let others = metadata.owners.iter().filter(|owner| *owner.uid != *self.object.uid());
        replace_references(key, revision, metadata, others.cloned().collect())
    }
}

/// A patch that sets the owner references, conditional on the resourceVersion.
pub(crate) fn replace_references(
    key: &ObjectKey,
    revision: u64,
    metadata: &Metadata,
    references: Vec<OwnerReference>,
) -> Step {
    let references = Some(references).filter(|references| !references.is_empty());
    Step::Patch {
        key: key.clone(),
        subresource: None,
        patch: json!({"metadata": {
            "uid": metadata.uid, "resourceVersion": revision.to_string(),
            "ownerReferences": references,
        }}),
    }
}
