//! Snapshotter for `local.podium.dev` and `replicated.podium.dev` (the counterpart of the CSI external-snapshotter).
//! For each VolumeSnapshotContent, it creates an Allotment object, which asks a node to allocate storage and copy the
//! volume into it.
//!
//! The VolumeSnapshotContent gets its snapshot handle once the copy is complete. A lost snapshot is never retaken,
//! because it would capture a different point in time.

use podium_types::kinds::podium::allotment::{Allotment, AllotmentPhase, AllotmentSpec};
use podium_types::{Now, ObjectKey, Propagation, Step, time};
use serde_json::json;

use super::replicated::{self, NoReplicaAvailable};
use super::{BackingVolume, affected, allotment, is_built_in, is_on_disks, request_backing};
use crate::cache::{Cache, Change};
use crate::cleanup::garbage_collector::remove_finalizer;
use crate::controller::Controller;
use crate::object::Object;
use crate::plan::Plan;
use crate::scheduler::filter;
use crate::volumes::volume_snapshot::{CONTENT_PROTECTION, Content};

#[derive(Debug, Clone, Copy, Default)]
pub struct Snapshotter;

/// The reason why a VolumeSnapshotContent is not ready, for its `status.error`.
#[derive(Debug, thiserror::Error)]
enum SnapshotError<'a> {
    #[error("{driver} does not support snapshots")]
    UnsupportedDriver { driver: &'a str },
    #[error("the snapshot's storage (Allotment {allotment}) does not exist or is not a snapshot")]
    SnapshotNotFound { allotment: String },
    #[error("the source volume's storage (Allotment {handle}) does not exist")]
    VolumeNotFound { handle: &'a str },
    #[error("the volume {handle} {problem}")]
    NoReplica { handle: &'a str, problem: NoReplicaAvailable },
    #[error("the snapshot is lost: its machine {node} has left the cluster")]
    NodeGone { node: &'a str },
    #[error("the snapshot is lost: on {node}, {message}")]
    Lost { node: &'a str, message: &'a str },
    #[error("the machine {node} is not Ready; the snapshot is taken when it returns")]
    NodeNotReady { node: &'a str },
    #[error("on {node}: {message}")]
    Failed { node: &'a str, message: &'a str },
}

impl Controller for Snapshotter {
    fn name(&self) -> &'static str {
        "disk-snapshotter"
    }

    /// Enqueues a changed VolumeSnapshotContent, and those whose snapshot or source storage the change affects.
    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let mut keys: Vec<_> = change
            .after
            .iter()
            .filter_map(Content::from_object)
            .map(|_| (*change.key).clone())
            .collect();
        let names: Vec<&str> = affected(cache, change).into_iter().map(|(name, _)| name).collect();
        if !names.is_empty() {
            let is_affected = |content: &Content<'_>| {
                names.contains(&allotment_name(content).as_str())
                    || content.volume_handle().is_some_and(|handle| names.contains(&handle))
            };
            keys.extend(
                Content::all(cache)
                    .filter(is_affected)
                    .map(|content| (*content.object.key).clone()),
            );
        }
        keys
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let Some(content) = cache.object(key).and_then(Content::from_object) else {
            return Plan::nothing();
        };
        if !is_built_in(content.driver()) {
            return Plan::nothing();
        }
        let step = if content.object.terminating() {
            finalize(cache, &content)
        } else {
            take_snapshot(cache, &content, now)
                .unwrap_or_else(|error| content.fail(&error.to_string(), now))
        };
        Plan::from_steps(step.into_iter().collect())
    }
}

/// The current or future name of the Allotment (allocated storage) that holds a VolumeSnapshotContent's data.
pub(super) fn allotment_name(content: &Content<'_>) -> String {
    content.handle().map_or_else(|| format!("snapshot-{}", content.object.uid()), str::to_owned)
}

/// Whether a VolumeSnapshotContent still needs the data of the Allotment (allocated storage) with this name.
pub(super) fn needs_allotment(content: &Content<'_>, name: &str) -> bool {
    is_on_disks(content.driver()) && content.handle() == Some(name) && !content.is_due()
}

/// Finds the Allotment with this name. A VolumeSnapshotContent's author could name a volume's Allotment, so only a
/// snapshot's is accepted.
fn find_snapshot<'a>(cache: &'a Cache, name: &str) -> Option<(&'a Object, &'a Allotment)> {
    allotment(cache, name).filter(|(_, allotment)| allotment.spec.snapshot)
}

/// Returns the next step towards a ready snapshot: requesting its Allotment, or reporting that the copy is complete.
fn take_snapshot<'a>(
    cache: &'a Cache,
    content: &Content<'a>,
    now: Now,
) -> Result<Option<Step>, SnapshotError<'a>> {
    if !is_on_disks(content.driver()) {
        return Err(SnapshotError::UnsupportedDriver { driver: content.driver() });
    }
    let name = allotment_name(content);
    let Some((_, snapshot)) = find_snapshot(cache, &name) else {
        let (Some(volume), None) = (content.volume_handle(), content.handle()) else {
            return Err(SnapshotError::SnapshotNotFound { allotment: name });
        };
        let spec = build_snapshot_spec(cache, volume, content.object.uid())?;
        return Ok(Some(request_backing::<Allotment>(&name, &spec)));
    };
    let Allotment { spec, status, .. } = snapshot;
    let node = spec.node_name.as_str();
    if cache.node(node).is_none() {
        return Err(SnapshotError::NodeGone { node });
    }
    match status.phase {
        Some(AllotmentPhase::Ready) if !content.is_ready() => {
            Ok(Some(mark_ready(content, &name, snapshot, now)))
        }
        None if is_down(cache, node) => Err(SnapshotError::NodeNotReady { node }),
        None | Some(AllotmentPhase::Ready | AllotmentPhase::Erased) => Ok(None),
        Some(AllotmentPhase::Refused) => {
            Err(SnapshotError::Failed { node, message: &status.message })
        }
        Some(AllotmentPhase::Lost) => Err(SnapshotError::Lost { node, message: &status.message }),
    }
}

/// Returns the status update for a complete snapshot. An existing `creationTime` is kept.
fn mark_ready(content: &Content<'_>, handle: &str, snapshot: &Allotment, now: Now) -> Step {
    let status = &snapshot.status;
    let recorded = content.creation_time();
    let captured_at = status.captured_at.as_deref().and_then(time::parse_time).unwrap_or(now.wall);
    let creation_time =
        recorded.unwrap_or(i64::try_from(captured_at.as_nanosecond()).unwrap_or_default());
    let patch = json!({"status": {
        "snapshotHandle": handle, "readyToUse": true, "restoreSize": status.bytes, "creationTime": creation_time, "error": null,
    }});
    content.object.patch(Some("status"), patch)
}

/// Builds the storage request (Allotment spec) for a snapshot of volume `handle`, on behalf of the
/// VolumeSnapshotContent with this UID.
fn build_snapshot_spec<'a>(
    cache: &Cache,
    handle: &'a str,
    uid: &str,
) -> Result<AllotmentSpec, SnapshotError<'a>> {
    match BackingVolume::named(cache, handle).filter(|(object, _)| !object.terminating()) {
        Some((_, BackingVolume::Single(volume)))
            if volume.status.was_created() && volume.spec.is_on_node() =>
        {
            Ok(AllotmentSpec {
                snapshot: true,
                source: handle.to_owned(),
                made_for: uid.to_owned(),
                bytes: 0,
                erase: false,
                ..volume.spec.clone()
            })
        }
        Some((_, BackingVolume::Replicated(volume))) => {
            replicated::build_snapshot_spec(cache, volume, uid)
                .map_err(|problem| SnapshotError::NoReplica { handle, problem })
        }
        Some(_) | None => Err(SnapshotError::VolumeNotFound { handle }),
    }
}

/// Returns the next step for a deleted VolumeSnapshotContent: delete its Allotment if the policy says so, then remove
/// the finalizer.
fn finalize(cache: &Cache, content: &Content<'_>) -> Option<Step> {
    if !content.is_released() || !content.object.metadata.has_finalizer(CONTENT_PROTECTION) {
        return None;
    }
    match find_snapshot(cache, &allotment_name(content)) {
        // The Allotment remains until its machine returns and erases it.
        Some((object, Allotment { spec, .. }))
            if object.terminating() && is_down(cache, &spec.node_name) =>
        {
            Some(remove_finalizer(content.object, CONTENT_PROTECTION))
        }
        Some((object, _)) if content.is_due() => {
            (!object.terminating()).then(|| object.delete(Propagation::Background))
        }
        // The Allotment is about to be marked as retained, or deleted as incomplete.
        Some((_, snapshot)) if !snapshot.spec.made_for.is_empty() => None,
        Some(_) | None => Some(remove_finalizer(content.object, CONTENT_PROTECTION)),
    }
}

fn is_down(cache: &Cache, node: &str) -> bool {
    cache.node(node).is_some_and(|node| !filter::ready(node))
}
