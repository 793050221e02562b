//! Controller that has nodes take snapshots of replicated volumes.
//!
//! A snapshot is stored like a local volume, on the machine of one replica. It is represented by an Allotment (a request for storage on a
//! node) that names the volume as its source. The controller names one pending snapshot at a time in the volume's spec, and the nodes then
//! copy the data.

use std::time::Duration;

use podium_types::kinds::podium::allotment::{Allotment, AllotmentPhase, AllotmentSpec};
use podium_types::kinds::podium::replicated_volume::{
    ReplicatedVolume, SOURCE_PREFIX, SnapshotOrder, SnapshotPhase,
};
use podium_types::version_gate::Version;
use podium_types::{Machine, Now, ObjectKey, Propagation, Severity};
use serde_json::json;

use super::placement::free_space;
use super::{
    available_replicas, is_node_available, key_of, name_of, placement_changed, volumes_on_node,
};
use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::pod::remaining_delay;
use crate::volumes::storage::{IndexKey, emit_once};
use crate::volumes::volume_drivers::allotment;

const COMPONENT: &str = "replica-snapshotter";
/// Minimum interval between snapshot attempts, because each briefly pauses writes.
const RETRY: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, Default)]
pub struct SnapshotRequests;

impl Controller for SnapshotRequests {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        if placement_changed(change) {
            return volumes_on_node(cache, &change.key.name).map(key_of).collect();
        }
        let own = change.after::<ReplicatedVolume>().map(|it| &**it);
        copied(cache, change).chain(own).map(key_of).collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let Some((object, volume)) = cache.get_with_object::<ReplicatedVolume>(key) else {
            return Plan::nothing();
        };
        let order = |order: Option<SnapshotOrder>| {
            Plan::of(vec![object.patch(None, json!({"spec": {"snapshot": order}}))])
        };
        let mut waiting = waiting_allotments(cache, &key.name);
        if let Some(SnapshotOrder { name, copy }) = &volume.spec.snapshot {
            let Some((target, Allotment { status, .. })) =
                waiting.find(|(it, _)| it.key.name == *name)
            else {
                return order(None);
            };
            let reported =
                volume.status.copy(*copy).snapshot.as_ref().filter(|it| it.name == *name);
            return match reported.filter(|it| it.phase == SnapshotPhase::Failed) {
                Some(failed) => give_up(cache, target, &failed.message, now),
                None if !volume.spec.is_member(*copy) => give_up(cache, target, GONE, now),
                None if status.phase == Some(AllotmentPhase::Refused) => {
                    give_up(cache, target, &status.message, now)
                }
                None if reported.is_none() && !volume.is_in_sync(*copy) => {
                    give_up(cache, target, STALE, now)
                }
                None => Plan::nothing(),
            };
        }
        let Some((target, Allotment { spec, .. })) = waiting.next() else { return Plan::nothing() };
        match volume.spec.members().find(|it| it.node_name == spec.node_name) {
            None => give_up(cache, target, GONE, now),
            // The node has not yet cleared the previous request.
            Some(copy) if volume.status.copy(copy.id).snapshot.is_some() => Plan::nothing(),
            Some(copy) => {
                order(Some(SnapshotOrder { name: target.key.name.clone(), copy: copy.id }))
            }
        }
    }
}

const STALE: &str = "the replica on the snapshot's machine is not in sync";
const GONE: &str = "the snapshot's machine no longer has a copy of the volume";

/// Deletes a failed snapshot's Allotment (its storage request) after the retry interval. Its requester then creates another, possibly on a
/// different replica.
fn give_up(cache: &Cache, target: &Object, why: &str, now: Now) -> Plan {
    let Some(rest) = remaining_delay(RETRY, target.metadata.created, now) else {
        return Plan::of(vec![target.delete(Propagation::Background)]);
    };
    let made_for = Allotment::of(&target.view).and_then(|it| cache.by_uid(&it.spec.made_for));
    let word = (Severity::Warning, "SnapshotFailed", why.to_owned());
    let mut plan = emit_once(cache, &made_for.unwrap_or(target).key, COMPONENT, word);
    plan.wake(rest);
    plan
}

/// The replicated volume whose snapshot a changed Allotment (allocated storage) holds.
pub(super) fn copied<'a>(
    cache: &'a Cache,
    change: &'a Change,
) -> impl Iterator<Item = &'a ReplicatedVolume> {
    let handles =
        change.sides_of::<Allotment>().filter_map(|it| it.spec.source.strip_prefix(SOURCE_PREFIX));
    handles.filter_map(|handle| cache.named::<ReplicatedVolume>("", handle)).map(|it| &**it)
}

/// The Allotments (allocated storage) that are waiting to be filled with a snapshot of a volume. Those on an unavailable machine
/// are left out, so that they hold up neither later snapshots nor a rebuild.
pub(super) fn waiting_allotments<'a>(
    cache: &'a Cache,
    handle: &str,
) -> impl Iterator<Item = (&'a Object, &'a Allotment)> + use<'a> {
    let all = cache.linked::<Allotment>(&IndexKey::CopyOf(handle.to_owned()));
    let whole = all.filter_map(|it| allotment(cache, it.metadata.name.as_deref()?));
    whole.filter(|(object, Allotment { spec, status, .. })| {
        !object.terminating()
            && !status.was_created()
            && !status.failed
            && is_node_available(cache, &spec.node_name)
    })
}

/// Builds the Allotment spec for a snapshot requested by the object with UID `made_for`. The error is user-facing.
///
/// The primary is preferred, because a secondary must be detached. A primary of an older release would block writes for the whole copy.
pub(in crate::volumes::volume_drivers) fn order_of_snapshot(
    cache: &Cache,
    volume: &ReplicatedVolume,
    made_for: &str,
) -> Result<AllotmentSpec, &'static str> {
    let best = available_replicas(cache, volume).max_by_key(|copy| {
        let has_room = free_space(cache, &copy.node_name, &copy.disk) >= volume.status.bytes;
        let is_primary = volume.status.writer == Some(copy.id);
        let keeps_replicas = is_primary && has_copy_on_write(cache, &copy.node_name);
        (keeps_replicas, volume.can_snapshot(copy.id), has_room, !is_primary)
    });
    let copy = best.ok_or("has no copy in sync on an available machine")?;
    Ok(AllotmentSpec {
        node_name: copy.node_name.clone(),
        bytes: volume.status.bytes,
        block: volume.spec.block,
        snapshot: true,
        disk: copy.disk.clone(),
        source: format!("{SOURCE_PREFIX}{}", name_of(volume)),
        claim: volume.spec.claim.clone(),
        made_for: made_for.to_owned(),
        ..AllotmentSpec::default()
    })
}

fn has_copy_on_write(cache: &Cache, node: &str) -> bool {
    let status = cache.named::<Machine>("", node).and_then(|machine| machine.status.as_ref());
    status.and_then(|status| status.version.as_deref()).is_none_or(Version::has_copy_on_write)
}
