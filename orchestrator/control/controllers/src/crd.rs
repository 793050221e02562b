//! Definitions of custom kinds: who gets a name that has become free, and how one comes to its end.
//!
//! ```text
//!   Established ── delete ──► Terminating: no new objects ── its objects are deleted, and have gone ──► finalizer removed ──► gone
//! ```
//!
//! A definition whose names are free gets them in the write that makes it. Whoever makes an object rests on the definition as it was
//! before its deletion, so all that ever will be of the kind are known when the deletion is.

use podium_types::crd::naming::{CrdSummary, FINALIZER};
use podium_types::{Now, ObjectKey, Propagation};

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::garbage_collector::remove_finalizer;
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::workload::status;

/// So many objects are deleted by one plan; their going brings about the next.
const AT_ONCE: usize = 512;

/// See the module.
#[derive(Debug, Clone, Copy, Default)]
pub struct CrdController;

impl Controller for CrdController {
    fn name(&self) -> &'static str {
        "custom-resource-definition-controller"
    }

    fn keys_for(&self, world: &Cache, change: &Change) -> Vec<ObjectKey> {
        if let Some(changed) = change.sides_of::<CrdSummary>().next() {
            let rivals =
                world.all::<CrdSummary>().filter(|(_, other)| changed.competes_with(other));
            let keys = rivals.map(|(key, _)| key).chain([&change.key]);
            return keys.map(|key| (**key).clone()).collect();
        }
        // Nothing but the going of an object brings an end nearer, and most objects are of groups without a dot.
        let goes = change.after.as_ref().is_none_or(Object::terminating);
        if !goes || !change.key.resource.group.contains('.') {
            return Vec::new();
        }
        let key = ObjectKey::new(CrdSummary::RESOURCE, "", change.key.resource.to_string());
        if world.object(&key).is_some_and(Object::terminating) { vec![key] } else { Vec::new() }
    }

    fn plan(&self, world: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let Some((definition, outline)) = world.whole::<CrdSummary>(key) else {
            return Plan::nothing();
        };
        let (time, mut plan) = (now.time(), Plan::nothing());
        let mut standing = outline.among(world.all::<CrdSummary>().map(|(_, it)| &**it), &time);
        if definition.terminating() && definition.metadata.has_finalizer(FINALIZER) {
            let resource = outline.resource();
            // One that a later version of Podium has made a kind of its own has no objects.
            let is_own = podium_types::kinds::stored(&resource).is_none();
            let objects = || world.of(&resource).filter(move |_| is_own);
            let Some(first) = objects().next() else {
                return Plan::of(vec![remove_finalizer(definition, FINALIZER)]);
            };
            let living = objects().filter(|object| !object.terminating()).take(AT_ONCE);
            plan.steps.extend(living.map(|object| object.delete(Propagation::Background)));
            let message = match plan.steps.is_empty() {
                true => format!("{} waits for {}", first.key, first.metadata.finalizers.join(", ")),
                false => "CustomResource deletion is in progress".to_owned(),
            };
            standing.end(&message, &time);
        }
        plan.steps.extend(status::write(definition, &outline.status, &standing));
        plan
    }
}
