//! CustomResourceDefinition (CRD) controller. Accepts a CRD's names once a conflicting CRD no longer uses them, and
//! deletes a deleted CRD's custom resources before removing its finalizer.
//!
//! ```text
//!   Established ── delete ──► Terminating: no new objects ── its objects are deleted, and have gone ──► finalizer removed ──► gone
//! ```
//!
//! A CRD without name conflicts has its names accepted in the write that creates it. Creating a custom resource is
//! conditional on the CRD not being deleted, so all its objects are known by the time the deletion is observed.

use podium_types::crd::naming::{CrdSummary, FINALIZER};
use podium_types::{Now, ObjectKey, Propagation};

use crate::cache::{Cache, Change};
use crate::cleanup::garbage_collector::remove_finalizer;
use crate::controller::Controller;
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::workload::status;

/// The most custom objects deleted per reconcile. The deletions trigger the next reconcile.
const DELETE_BATCH_SIZE: usize = 512;

/// The controller that accepts a CRD's names and deletes a deleted CRD's custom objects.
#[derive(Debug, Clone, Copy, Default)]
pub struct CrdController;

impl Controller for CrdController {
    fn name(&self) -> &'static str {
        "custom-resource-definition-controller"
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        if let Some(changed) = change.versions_of::<CrdSummary>().next() {
            let competing =
                cache.all::<CrdSummary>().filter(|(_, other)| changed.competes_with(other));
            let keys = competing.map(|(key, _)| key).chain([&change.key]);
            return keys.map(|key| (**key).clone()).collect();
        }
        // Only deletions advance finalization. Most objects are in API groups without a dot, which cannot be custom.
        let is_deleted = change.after.as_ref().is_none_or(Object::terminating);
        if !is_deleted || !change.key.resource.group.contains('.') {
            return Vec::new();
        }
        let key = ObjectKey::new(CrdSummary::RESOURCE, "", change.key.resource.to_string());
        if cache.object(&key).is_some_and(Object::terminating) { vec![key] } else { Vec::new() }
    }

    /// Updates the CRD's status. For a deleted CRD, deletes a batch of its custom objects, or removes the finalizer
    /// once none is left.
    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let Some((definition, summary)) = cache.get_with_object::<CrdSummary>(key) else {
            return Plan::nothing();
        };
        let time = now.time();
        let mut plan = Plan::nothing();
        let mut new_status =
            summary.compute_status(cache.all::<CrdSummary>().map(|(_, crd)| &**crd), &time);
        if definition.terminating() && definition.metadata.has_finalizer(FINALIZER) {
            let resource = summary.resource();
            // A CRD whose resource became built-in in a later Podium version owns no objects.
            let is_custom = podium_types::kinds::stored(&resource).is_none();
            let first_object = if is_custom { cache.list(&resource).next() } else { None };
            let Some(first_object) = first_object else {
                return Plan::from_steps(vec![remove_finalizer(definition, FINALIZER)]);
            };
            let undeleted = cache
                .list(&resource)
                .filter(|object| !object.terminating())
                .take(DELETE_BATCH_SIZE);
            plan.steps.extend(undeleted.map(|object| object.delete(Propagation::Background)));
            let message = match plan.steps.is_empty() {
                true => format!(
                    "deletion of {} is waiting for the finalizers {}",
                    first_object.key,
                    first_object.metadata.finalizers.join(", ")
                ),
                false => "CustomResource deletion is in progress".to_owned(),
            };
            new_status.set_terminating(&message, &time);
        }
        plan.steps.extend(status::write(definition, &summary.status, &new_status));
        plan
    }
}
