//! The life of an Allotment, and the one place where bytes are ordered to be erased.
//!
//! ```text
//!   made for somebody ──(a volume or a snapshot holds it)──► in use ──(deleted)──┐
//!           └──(that somebody is gone, or served otherwise)──► deleted ──────────┴──(nobody holds or copies it)──► erase ──► gone
//! ```
//!
//! One that is in use and held by nobody stays: its volume had the policy `Retain`.

use podium_types::kinds::podium::allotment::{Allotment, AllotmentPhase};
use podium_types::{Machine, Now, ObjectKey, Propagation, Step};
use serde_json::json;

use super::{
    BYTES_PROTECTION, allotment, allotment_key, deleter, handle_of, messenger, snapshotter,
    touched, volumes_of,
};
use crate::collector::remove_finalizer;
use crate::controller::Controller;
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::scheduler::filter;
use crate::snapshot::Content;
use crate::storage::{Claim, Volume};
use crate::world::{Change, World};

/// See the module.
#[derive(Debug, Clone, Copy, Default)]
pub struct Steward;

impl Controller for Steward {
    fn name(&self) -> &'static str {
        "allotment-controller"
    }

    fn keys_for(&self, world: &World, change: &Change) -> Vec<ObjectKey> {
        let own = touched(world, change).into_iter().flat_map(|(name, it)| [name, &it.spec.source]);
        let of_volumes = change.sides_of::<Volume>().filter_map(|it| handle_of(it));
        let mut names: Vec<String> = own.chain(of_volumes).map(str::to_owned).collect();
        names.extend(change.sides_of::<Claim>().map(|claim| format!("pvc-{}", claim.head.uid)));
        names.extend(
            change.sides().filter_map(Content::of).map(|it| snapshotter::allotment_of(&it)),
        );
        names
            .iter()
            .map(|name| allotment_key(name))
            .filter(|key| world.object(key).is_some())
            .collect()
    }

    fn plan(&self, world: &World, key: &ObjectKey, _: Now) -> Plan {
        let step = allotment(world, &key.name).and_then(|(object, it)| next(world, object, it));
        Plan::of(step.into_iter().collect())
    }
}

fn next(world: &World, object: &Object, allotment: &Allotment) -> Option<Step> {
    let (name, Allotment { spec, status, .. }) = (&object.key.name, allotment);
    let respec = |spec| Some(object.patch(None, json!({"spec": spec})));
    if spec.erase {
        // A machine that has left can come back only after a reset.
        let node = &spec.node_name;
        let has_left = world.node(node).is_none() && world.named::<Machine>("", node).is_none();
        if status.phase == Some(AllotmentPhase::Erased) || (has_left && spec.nfs.is_none()) {
            return match object.terminating() {
                true => object
                    .metadata
                    .has_finalizer(BYTES_PROTECTION)
                    .then(|| remove_finalizer(object, BYTES_PROTECTION)),
                false => Some(object.delete(Propagation::Background)),
            };
        }
    } else if !spec.made_for.is_empty() && is_held(world, name, allotment) {
        return respec(json!({"madeFor": null}));
    } else if object.terminating() {
        if !is_held(world, name, allotment) && !is_being_copied(world, name) {
            return respec(json!({"erase": true}));
        }
    } else if !spec.made_for.is_empty() && !is_awaited(world, name, &spec.made_for) {
        return Some(object.delete(Propagation::Background));
    }
    let has_work = spec.erase || !status.was_made() || status.bytes < spec.bytes;
    let is_ready = world.node(&spec.node_name).is_some_and(|node| filter::ready(node));
    if spec.nfs.is_some() && has_work && !is_ready {
        return respec(json!({"nodeName": messenger(world)?}));
    }
    None
}

fn is_held(world: &World, name: &str, allotment: &Allotment) -> bool {
    let mut contents = Content::all(world).take_while(|_| allotment.spec.snapshot);
    volumes_of(world, name).any(|volume| !deleter::is_due(world, volume))
        || contents.any(|content| snapshotter::holds(&content, name))
}

fn is_being_copied(world: &World, name: &str) -> bool {
    let mut copies = world.all::<Allotment>().filter(|(_, it)| it.spec.source == name);
    copies.any(|(_, it)| !it.status.was_made() && !it.spec.erase)
}

/// Whether the claim or the content with this uid may still take it.
fn is_awaited(world: &World, name: &str, uid: &str) -> bool {
    world.by_uid(uid).is_some_and(|object| {
        let taken = Claim::of(&object.view).and_then(|claim| claim.volume.as_deref());
        !object.terminating() && taken.is_none_or(|volume| volume == name)
    })
}
