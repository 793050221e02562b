//! Finalizers that keep what is deleted while it is in use: a claim while a pod on a node has it, a volume while a claim has it or it is
//! attached, a VolumeAttributesClass while one of the two names it.
//!
//! The API gives each its finalizer when it is made. One that somebody has replaced without it gets it again.

use podium_types::kind::resources;
use podium_types::storage::{ATTRIBUTES_PROTECTION, CLAIM_PROTECTION, VOLUME_PROTECTION};
use podium_types::{Now, ObjectKey};

use super::{Attachment, Claim, Link, Volume, links, users};
use crate::bugs::{self, Bug};
use crate::collector::remove_finalizer;
use crate::controller::Controller;
use crate::object::{Object, Typed, View};
use crate::plan::Plan;
use crate::world::{Change, World};

/// See the module.
#[derive(Debug, Clone, Copy, Default)]
pub struct Protection;

impl Controller for Protection {
    fn name(&self) -> &'static str {
        "storage-protection-controller"
    }

    fn keys_for(&self, world: &World, change: &Change) -> Vec<ObjectKey> {
        let named = |link| match link {
            Link::Uses(claim) => Some(claim),
            Link::Names(name) | Link::Attaches(name) => {
                Some(ObjectKey::new(Volume::RESOURCE, "", name))
            }
            Link::Tuned(name) => {
                Some(ObjectKey::new(resources::VOLUME_ATTRIBUTES_CLASSES, "", name))
            }
            _ => None,
        };
        let mut keys: Vec<_> = change.before.iter().flat_map(links).filter_map(named).collect();
        if change.key.resource == Claim::RESOURCE {
            let kept = world.linked::<Volume>(&Link::KeptFor((*change.key).clone()));
            keys.extend(kept.map(|volume| (*volume.head.key).clone()));
        }
        keys.retain(|key| world.object(key).is_some_and(Object::terminating));
        keys.extend(change.after.as_ref().and_then(finalizer).map(|_| (*change.key).clone()));
        keys
    }

    fn plan(&self, world: &World, key: &ObjectKey, _: Now) -> Plan {
        let found = world.object(key).and_then(|object| Some((object, finalizer(object)?)));
        let Some((object, finalizer)) = found else { return Plan::nothing() };
        match (object.terminating(), object.metadata.has_finalizer(finalizer)) {
            (false, false) => Plan::of(vec![object.add_finalizer(finalizer)]),
            (true, true) if !is_in_use(world, object) => {
                Plan::of(vec![remove_finalizer(object, finalizer)])
            }
            _ => Plan::nothing(),
        }
    }
}

fn finalizer(object: &Object) -> Option<&'static str> {
    match &object.view {
        View::Claim(_) => Some(CLAIM_PROTECTION),
        View::Volume(_) => Some(VOLUME_PROTECTION),
        _ => (object.key.resource == resources::VOLUME_ATTRIBUTES_CLASSES)
            .then_some(ATTRIBUTES_PROTECTION),
    }
}

fn is_in_use(world: &World, object: &Object) -> bool {
    let name = &object.key.name;
    match &object.view {
        View::Claim(claim) => {
            users(world, claim).next().is_some() && !bugs::active(Bug::DropClaimInUse)
        }
        View::Volume(volume) => {
            let claim = volume.claim(world);
            let mut attachments = world.linked::<Attachment>(&Link::Attaches(name.clone()));
            claim.is_some_and(|claim| claim.volume.as_ref().is_none_or(|named| named == name))
                || attachments.any(|it| it.of_cluster(world).is_some())
        }
        _ => {
            let link = Link::Tuned(name.clone());
            world.linked::<Claim>(&link).next().is_some()
                || world.linked::<Volume>(&link).next().is_some()
        }
    }
}
