//! Garbage collector: cascading deletion through `ownerReferences`, as in kube-controller-manager.
//!
//! Each object is reconciled independently. Each of its owners is *solid* (exists and is not waiting for its dependents
//! to be deleted), *waiting* (in foreground deletion) or *gone* (no object with that UID in the reference's scope). One
//! solid owner keeps the object alive:
//!
//! ```text
//!   some solid ───────────────────────► references to the others are taken away
//!   none solid, some waiting ─────────► deleted; in the foreground if it has dependents of its own
//!   none solid, none waiting ─────────► deleted, as its own finalizers ask
//!   being deleted, finalizer orphan ──► references of its dependents are taken away, then the finalizer
//!   being deleted, foreground ────────► when no blocking dependent is left, the finalizer is taken away
//! ```
//!
//! An ownership cycle would deadlock foreground deletion, so a cycle in which every object is waiting is released.
//!
//! The controller cache holds every object of every resource, and a dependent is written after its owner, so an unknown
//! UID means that the owner is gone. Only objects of aggregated API servers are not cached: such an owner counts as
//! solid while its APIService is registered.

use std::collections::BTreeSet;

use podium_types::k8s::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use podium_types::kinds::apiregistration::api_service;
use podium_types::{Now, ObjectKey, Propagation, Step};
use serde_json::json;

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::{Object, OwnerReference};
use crate::plan::Plan;
use crate::workload::ownership::replace_references;

/// The finalizer for foreground deletion.
pub const FOREGROUND: &str = "foregroundDeletion";
/// The finalizer for a deletion that orphans the dependents.
pub const ORPHAN: &str = "orphan";

/// The controller that deletes objects whose owners are gone, and carries out foreground and orphan deletion.
#[derive(Debug, Clone, Copy, Default)]
pub struct GarbageCollector;

impl Controller for GarbageCollector {
    fn name(&self) -> &'static str {
        "generic-garbage-collector"
    }

    /// Enqueues the changed object if it may need collection, its dependents if it is gone or being deleted, and those
    /// of its owners that are being deleted.
    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        if change.before.as_ref().map(gc_fields) == change.after.as_ref().map(gc_fields) {
            return Vec::new();
        }
        let mut keys = Vec::new();
        if change.after.as_ref().is_some_and(|object| may_need_collection(cache, object)) {
            keys.push((*change.key).clone());
        }
        if owner_state(change.before.as_ref()) != owner_state(change.after.as_ref()) {
            for side in change.versions().filter(|side| !side.uid().is_empty()) {
                if cache.by_uid(side.uid()).is_none_or(Object::terminating) {
                    keys.extend(cache.dependents(side.uid()).map(|object| (*object.key).clone()));
                }
            }
        }
        for side in change.versions() {
            let owners = side.metadata.owners.iter().filter_map(|owner| cache.by_uid(&owner.uid));
            keys.extend(
                owners.filter(|owner| owner.terminating()).map(|owner| (*owner.key).clone()),
            );
        }
        keys.sort();
        keys.dedup();
        keys
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let Some(object) = cache.object(key) else { return Plan::nothing() };
        let steps = if object.metadata.has_finalizer(ORPHAN) && object.terminating() {
            orphan(cache, object)
        } else if object.metadata.has_finalizer(FOREGROUND) && object.terminating() {
            finish_foreground(cache, object)
        } else if object.terminating() {
            Vec::new()
        } else {
            collect(cache, object)
        };
        Plan::from_steps(steps)
    }
}

/// The fields relevant to garbage collection. Most changes touch only the status and are skipped.
fn gc_fields(object: &Object) -> (&str, &[OwnerReference], &[String], bool) {
    let metadata = &object.metadata;
    (object.uid(), &metadata.owners, &metadata.finalizers, metadata.terminating)
}

/// Whether an object may need garbage collection. Most do not, because all their owners exist.
fn may_need_collection(cache: &Cache, object: &Object) -> bool {
    let metadata = &object.metadata;
    if object.terminating() {
        return metadata.has_finalizer(ORPHAN) || metadata.has_finalizer(FOREGROUND);
    }
    let is_solid = |reference| {
        owner(cache, object, reference).is_some_and(|owner| !is_in_foreground_deletion(owner))
    };
    !metadata.owners.iter().all(is_solid)
}

/// Whether an object is being deleted in the foreground.
fn is_in_foreground_deletion(object: &Object) -> bool {
    object.terminating() && object.metadata.has_finalizer(FOREGROUND)
}

/// The owner state that affects dependents: existence, deletion, and foreground deletion.
fn owner_state(object: Option<&Object>) -> Option<(bool, bool)> {
    object.map(|object| (object.terminating(), is_in_foreground_deletion(object)))
}

/// Resolves an owner reference of `object`. A namespaced owner must be in its dependent's namespace.
fn owner<'a>(cache: &'a Cache, object: &Object, reference: &OwnerReference) -> Option<&'a Object> {
    let owner = cache.by_uid(&reference.uid)?;
    let reachable = owner.key.namespace.is_empty() || owner.key.namespace == object.key.namespace;
    reachable.then_some(owner)
}

/// Whether a reference points to an object of an aggregated API server.
fn is_aggregated(cache: &Cache, reference: &OwnerReference) -> bool {
    let Some((group, version)) = reference.api_version.split_once('/') else { return false };
    let registered = cache.get::<APIService>(&api_service::key(group, version));
    registered
        .and_then(|api_service| api_service.spec.as_ref())
        .is_some_and(|spec| spec.service.is_some())
}

/// Deletes an object whose owners are all gone or in foreground deletion. If it has a live owner, removes only the
/// references to its other owners.
fn collect(cache: &Cache, object: &Object) -> Vec<Step> {
    let references = &object.metadata.owners;
    if references.is_empty() {
        return Vec::new();
    }
    let mut live_owners = Vec::new();
    let mut waiting_owners = 0_usize;
    for reference in references.iter() {
        match owner(cache, object, reference) {
            Some(owner) if is_in_foreground_deletion(owner) => waiting_owners += 1,
            Some(_) => live_owners.push(reference.clone()),
            None if is_aggregated(cache, reference) => live_owners.push(reference.clone()),
            None => {}
        }
    }
    if live_owners.len() == references.len() {
        return Vec::new();
    }
    if !live_owners.is_empty() {
        return vec![replace_references(
            &object.key,
            object.revision,
            &object.metadata,
            live_owners,
        )];
    }
    let has_dependents = cache.dependents(object.uid()).next().is_some();
    let propagation =
        if waiting_owners > 0 && has_dependents || object.metadata.has_finalizer(FOREGROUND) {
            Propagation::Foreground
        } else if object.metadata.has_finalizer(ORPHAN) {
            Propagation::Orphan
        } else {
            Propagation::Background
        };
    vec![Step::Delete {
        key: (*object.key).clone(),
        uid: object.uid().to_owned(),
        grace_seconds: None,
        propagation,
    }]
}

/// Removes the owner reference from all dependents, then the finalizer once none is left.
fn orphan(cache: &Cache, object: &Object) -> Vec<Step> {
    let steps: Vec<Step> = cache
        .dependents(object.uid())
        .map(|dependent| {
            let references = dependent.metadata.owners.iter();
            let others = references.filter(|owner| *owner.uid != *object.uid()).cloned().collect();
            replace_references(&dependent.key, dependent.revision, &dependent.metadata, others)
        })
        .collect();
    if steps.is_empty() { vec![remove_finalizer(object, ORPHAN)] } else { steps }
}

fn finish_foreground(cache: &Cache, object: &Object) -> Vec<Step> {
    if blocking(cache, object).next().is_some() && !waits_for_itself(cache, object) {
        return Vec::new();
    }
    vec![remove_finalizer(object, FOREGROUND)]
}

/// The dependents that block an object's foreground deletion.
fn blocking<'a>(cache: &'a Cache, object: &'a Object) -> impl Iterator<Item = &'a Object> {
    let blocks = |dependent: &&Object| {
        let references = dependent.metadata.owners.iter();
        references
            .filter(|owner| *owner.uid == *object.uid())
            .any(|owner| owner.block_owner_deletion == Some(true))
    };
    cache.dependents(object.uid()).filter(blocks)
}

/// Whether an object's foreground deletion is blocked by an ownership cycle: no object in the cycle, and none of their
/// dependents, can be deleted first.
fn waits_for_itself(cache: &Cache, object: &Object) -> bool {
    let mut seen = BTreeSet::new();
    let mut to_visit = vec![object];
    while let Some(next) = to_visit.pop() {
        let mut is_blocked = false;
        for dependent in blocking(cache, next) {
            if !is_in_foreground_deletion(dependent) {
                return false;
            }
            if seen.insert(dependent.uid()) {
                to_visit.push(dependent);
            }
            is_blocked = true;
        }
        if !is_blocked {
            return false;
        }
    }
    seen.contains(object.uid())
}

pub(crate) fn remove_finalizer(object: &Object, finalizer: &str) -> Step {
    let left = object.metadata.finalizers.iter().filter(|present| *present != finalizer);
    let left: Vec<&String> = left.collect();
    let left = if left.is_empty() { None } else { Some(left) };
    object.patch(None, json!({"metadata": {"finalizers": left}}))
}
