//! Controller that has nodes take snapshots of replicated volumes.
//!
//! A snapshot is stored like a local volume, on the machine of one replica. It is represented by an Allotment (a
//! request for storage on a node) that names the volume as its source. The controller names one pending snapshot at a
//! time in the volume's spec, and the nodes then copy the data.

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
        let changed = change.after::<ReplicatedVolume>().map(|volume| &**volume);
        list_snapshot_sources(cache, change).chain(changed).map(key_of).collect()
    }

    /// Maintains the snapshot request in the volume's spec: clears a finished one, retries a failed one, or requests
    /// the next waiting snapshot from the replica on its node.
    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let Some((object, volume)) = cache.get_with_object::<ReplicatedVolume>(key) else {
            return Plan::nothing();
        };
        let set_order = |order: Option<SnapshotOrder>| {
            Plan::from_steps(vec![object.patch(None, json!({"spec": {"snapshot": order}}))])
        };
        let mut waiting = waiting_allotments(cache, &key.name);
        if let Some(order) = &volume.spec.snapshot {
            let Some((target, allotment)) =
                waiting.find(|(target, _)| target.key.name == order.name)
            else {
                return set_order(None);
            };
            return match find_failure(volume, order, allotment) {
                Some(message) => retry_later(cache, target, message, now),
                None => Plan::nothing(),
            };
        }
        let Some((target, Allotment { spec, .. })) = waiting.next() else { return Plan::nothing() };
        match volume.spec.members().find(|copy| copy.node_name == spec.node_name) {
            None => retry_later(cache, target, GONE, now),
            // The node has not yet cleared the previous request.
            Some(copy) if volume.status.copy(copy.id).snapshot.is_some() => Plan::nothing(),
            Some(copy) => {
                set_order(Some(SnapshotOrder { name: target.key.name.clone(), copy: copy.id }))
            }
        }
    }
}

/// Returns the reason why the snapshot in progress cannot complete, if there is one.
fn find_failure<'a>(
    volume: &'a ReplicatedVolume,
    order: &SnapshotOrder,
    allotment: &'a Allotment,
) -> Option<&'a str> {
    let report =
        volume.status.copy(order.copy).snapshot.as_ref().filter(|report| report.name == order.name);
    match report {
        Some(report) if report.phase == SnapshotPhase::Failed => Some(&report.message),
        _ if !volume.spec.is_member(order.copy) => Some(GONE),
        _ if allotment.status.phase == Some(AllotmentPhase::Refused) => {
            Some(&allotment.status.message)
        }
        None if !volume.is_in_sync(order.copy) => Some(STALE),
        Some(_) | None => None,
    }
}

const STALE: &str = "the replica on the snapshot's machine is not in sync";
const GONE: &str = "the snapshot's machine no longer has a copy of the volume";

/// Deletes a failed snapshot's Allotment (its storage request) after the retry interval. Its requester then creates
/// another, possibly on a different replica.
fn retry_later(cache: &Cache, target: &Object, message: &str, now: Now) -> Plan {
    let Some(delay) = remaining_delay(RETRY, target.metadata.created, now) else {
        return Plan::from_steps(vec![target.delete(Propagation::Background)]);
    };
    let requester = Allotment::from_view(&target.view)
        .and_then(|allotment| cache.by_uid(&allotment.spec.made_for));
    let event = (Severity::Warning, "SnapshotFailed", message.to_owned());
    let mut plan = emit_once(cache, &requester.unwrap_or(target).key, COMPONENT, event);
    plan.wake(delay);
    plan
}

/// The replicated volume whose snapshot a changed Allotment (allocated storage) holds.
pub(super) fn list_snapshot_sources<'a>(
    cache: &'a Cache,
    change: &'a Change,
) -> impl Iterator<Item = &'a ReplicatedVolume> {
    let handles = change
        .versions_of::<Allotment>()
        .filter_map(|allotment| allotment.spec.source.strip_prefix(SOURCE_PREFIX));
    handles.filter_map(|handle| cache.named::<ReplicatedVolume>("", handle)).map(|volume| &**volume)
}

/// The Allotments (allocated storage) that are waiting to be filled with a snapshot of a volume. Those on an
/// unavailable machine are left out, so that they hold up neither later snapshots nor a rebuild.
pub(super) fn waiting_allotments<'a>(
    cache: &'a Cache,
    handle: &str,
) -> impl Iterator<Item = (&'a Object, &'a Allotment)> + use<'a> {
    let snapshots = cache.by_storage_key::<Allotment>(&IndexKey::CopyOf(handle.to_owned()));
    let with_objects =
        snapshots.filter_map(|snapshot| allotment(cache, snapshot.metadata.name.as_deref()?));
    with_objects.filter(|(object, Allotment { spec, status, .. })| {
        !object.terminating()
            && !status.was_created()
            && !status.failed
            && is_node_available(cache, &spec.node_name)
    })
}

/// A volume has no replica from which to take a snapshot. The message follows the volume's name.
#[derive(Debug, thiserror::Error)]
#[error("has no copy in sync on an available machine")]
pub(in crate::volumes::volume_drivers) struct NoReplicaAvailable;

/// Builds the Allotment spec for a snapshot requested by the object with UID `made_for`.
///
/// The primary is preferred, because a secondary must be detached. A primary of an older release would block writes for
/// the whole copy.
pub(in crate::volumes::volume_drivers) fn build_snapshot_spec(
    cache: &Cache,
    volume: &ReplicatedVolume,
    made_for: &str,
) -> Result<AllotmentSpec, NoReplicaAvailable> {
    let best = available_replicas(cache, volume).max_by_key(|copy| {
        let has_room = free_space(cache, &copy.node_name, &copy.disk) >= volume.status.bytes;
        let is_primary = volume.status.writer == Some(copy.id);
        let needs_no_detach = is_primary && has_copy_on_write(cache, &copy.node_name);
        (needs_no_detach, volume.can_snapshot(copy.id), has_room, !is_primary)
    });
    let copy = best.ok_or(NoReplicaAvailable)?;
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
