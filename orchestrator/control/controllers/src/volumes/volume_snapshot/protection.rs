//! Snapshot protection finalizers: keep a source PVC until its snapshots are taken, and a VolumeSnapshotContent until
//! the driver has handled its data.

use podium_types::{Now, ObjectKey, Step};

use super::{CONTENT_PROTECTION, Content, SOURCE_PROTECTION, Snapshot};
use crate::cache::{Cache, Change};
use crate::cleanup::garbage_collector::remove_finalizer;
use crate::controller::Controller;
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::volumes::storage::{Claim, claim_key};

/// The snapshot protection controller, keyed by PVC and VolumeSnapshotContent.
#[derive(Debug, Clone, Copy, Default)]
pub struct SnapshotProtection;

impl Controller for SnapshotProtection {
    fn name(&self) -> &'static str {
        "snapshot-protection-controller"
    }

    fn keys_for(&self, _: &Cache, change: &Change) -> Vec<ObjectKey> {
        let mut keys = Vec::new();
        for snapshot in change.versions().filter_map(Snapshot::from_object) {
            keys.extend(snapshot.claim().map(|name| claim_key(&change.key.namespace, name)));
            keys.push(snapshot.content_key());
        }
        if change.after::<Claim>().is_some()
            || change.after.as_ref().and_then(Content::from_object).is_some()
        {
            keys.push((*change.key).clone());
        }
        keys
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let step = cache.object(key).and_then(|object| match Content::from_object(object) {
            Some(content) => plan_content(cache, content),
            None => plan_claim(cache, object, Claim::from_view(&object.view)?),
        });
        Plan::from_steps(step.into_iter().collect())
    }
}

/// Adds a content's finalizer, and releases the content if its snapshot no longer exists.
fn plan_content(cache: &Cache, content: Content<'_>) -> Option<Step> {
    let object = content.object;
    if !object.terminating() && !object.metadata.has_finalizer(CONTENT_PROTECTION) {
        return Some(object.add_finalizer(CONTENT_PROTECTION));
    }
    // Release but do not delete an orphaned content: objects restored from a backup have new UIDs.
    let is_orphan = cache.by_uid(content.snapshot_uid()?).is_none();
    (is_orphan && !content.is_released()).then(|| content.release())
}

/// Keeps the finalizer on a bound PVC for as long as a snapshot of it has yet to be taken.
fn plan_claim(cache: &Cache, object: &Object, claim: &Claim) -> Option<Step> {
    let needs_claim = |snapshot: Snapshot<'_>| {
        snapshot.claim() == Some(&object.key.name)
            && !snapshot.is_taken()
            && !snapshot.object.terminating()
    };
    let is_source =
        claim.volume.is_some() && Snapshot::within(cache, &object.key.namespace).any(needs_claim);
    match (is_source, object.metadata.has_finalizer(SOURCE_PROTECTION)) {
        (true, false) if !object.terminating() => Some(object.add_finalizer(SOURCE_PROTECTION)),
        (false, true) => Some(remove_finalizer(object, SOURCE_PROTECTION)),
        (_, _) => None,
    }
}
