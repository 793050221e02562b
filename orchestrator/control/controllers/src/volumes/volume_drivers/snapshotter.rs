//! Snapshotter for `local.podium.dev` and `replicated.podium.dev` (the counterpart of the CSI external-snapshotter). For each
//! VolumeSnapshotContent, it creates an Allotment object, which asks a node to allocate storage and copy the volume into it.
//!
//! The VolumeSnapshotContent gets its snapshot handle once the copy is complete. A lost snapshot is never retaken, because it would capture
//! a different point in time.

use podium_types::kinds::podium::allotment::{Allotment, AllotmentPhase, AllotmentSpec};
use podium_types::{Now, ObjectKey, Propagation, Step, time};
use serde_json::json;

use super::{BackingVolume, affected, allotment, is_built_in, is_on_disks, order, replicated};
use crate::cache::{Cache, Change};
use crate::cleanup::garbage_collector::remove_finalizer;
use crate::controller::Controller;
use crate::plan::Plan;
use crate::scheduler::filter;
use crate::volumes::volume_snapshot::{CONTENT_PROTECTION, Content};

#[derive(Debug, Clone, Copy, Default)]
pub struct Snapshotter;

impl Controller for Snapshotter {
    fn name(&self) -> &'static str {
        "disk-snapshotter"
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let mut keys: Vec<_> =
            change.after.iter().filter_map(Content::of).map(|_| (*change.key).clone()).collect();
        let names: Vec<&str> = affected(cache, change).into_iter().map(|(name, _)| name).collect();
        if !names.is_empty() {
            let concerned = |it: &Content<'_>| {
                names.contains(&allotment_of(it).as_str())
                    || it.volume_handle().is_some_and(|it| names.contains(&it))
            };
            keys.extend(Content::all(cache).filter(concerned).map(|it| (*it.object.key).clone()));
        }
        keys
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let content = cache.object(key).and_then(Content::of).filter(|it| is_built_in(it.driver()));
        let step = content.and_then(|content| match content.object.terminating() {
            true => finalize(cache, &content),
            false => take(cache, &content, now).unwrap_or_else(|why| content.fail(&why, now)),
        });
        Plan::of(step.into_iter().collect())
    }
}

/// The current or future name of the Allotment (allocated storage) that holds a VolumeSnapshotContent's data.
pub(super) fn allotment_of(content: &Content<'_>) -> String {
    content.handle().map_or_else(|| format!("snapshot-{}", content.object.uid()), str::to_owned)
}

/// Whether a VolumeSnapshotContent still needs the data of the Allotment (allocated storage) with this name.
pub(super) fn holds(content: &Content<'_>, name: &str) -> bool {
    is_on_disks(content.driver()) && content.handle() == Some(name) && !content.is_due()
}

fn take(cache: &Cache, content: &Content<'_>, now: Now) -> Result<Option<Step>, String> {
    if !is_on_disks(content.driver()) {
        return Err(format!("{} does not support snapshots", content.driver()));
    }
    let name = allotment_of(content);
    let Some((_, copy)) = allotment(cache, &name).filter(|(_, it)| it.spec.snapshot) else {
        let volume = content.volume_handle().filter(|_| content.handle().is_none());
        let volume = volume.ok_or_else(|| {
            format!("the snapshot's storage (Allotment {name}) does not exist or is not a snapshot")
        })?;
        let spec = copy_of(cache, volume, content.object.uid())?;
        return Ok(Some(order::<Allotment>(&name, &spec)));
    };
    let Allotment { spec, status, .. } = copy;
    match status.phase {
        _ if cache.node(&spec.node_name).is_none() => {
            Err(format!("the machine {} has left the cluster", spec.node_name))
        }
        Some(AllotmentPhase::Ready) if !content.is_ready() => {
            let taken = content.json["status"]["creationTime"].as_i64();
            let captured_at =
                status.captured_at.as_deref().and_then(time::parse_time).unwrap_or(now.wall);
            let taken =
                taken.unwrap_or(i64::try_from(captured_at.as_nanosecond()).unwrap_or_default());
            Ok(Some(content.object.patch(Some("status"), json!({"status": {
                "snapshotHandle": name, "readyToUse": true, "restoreSize": status.bytes, "creationTime": taken, "error": null,
            }}))))
        }
        None if is_down(cache, &spec.node_name) => Err(format!(
            "the machine {} is not Ready; the snapshot is taken when it returns",
            spec.node_name
        )),
        None | Some(AllotmentPhase::Ready | AllotmentPhase::Erased) => Ok(None),
        Some(AllotmentPhase::Refused | AllotmentPhase::Lost) => {
            Err(format!("on {}: {}", spec.node_name, status.message))
        }
    }
}

/// Builds the storage request (Allotment spec) for a snapshot of volume `handle`, on behalf of the VolumeSnapshotContent with this UID.
fn copy_of(cache: &Cache, handle: &str, uid: &str) -> Result<AllotmentSpec, String> {
    match BackingVolume::named(cache, handle).filter(|(object, _)| !object.terminating()) {
        Some((_, BackingVolume::Single(it)))
            if it.status.was_created() && it.spec.nfs.is_none() =>
        {
            Ok(AllotmentSpec {
                snapshot: true,
                source: handle.to_owned(),
                made_for: uid.to_owned(),
                bytes: 0,
                erase: false,
                ..it.spec.clone()
            })
        }
        Some((_, BackingVolume::Replicated(volume))) => {
            replicated::order_of_snapshot(cache, volume, uid)
                .map_err(|why| format!("the volume {handle} {why}"))
        }
        Some(_) | None => {
            Err(format!("the source volume's storage (Allotment {handle}) does not exist"))
        }
    }
}

fn finalize(cache: &Cache, content: &Content<'_>) -> Option<Step> {
    if !content.is_released() || !content.object.metadata.has_finalizer(CONTENT_PROTECTION) {
        return None;
    }
    // A content's author could name a volume's Allotment, so accept only snapshots.
    let copy = allotment(cache, &allotment_of(content)).filter(|(_, it)| it.spec.snapshot);
    match copy {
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
        Some((_, it)) if !it.spec.made_for.is_empty() => None,
        Some(_) | None => Some(remove_finalizer(content.object, CONTENT_PROTECTION)),
    }
}

fn is_down(cache: &Cache, node: &str) -> bool {
    cache.node(node).is_some_and(|node| !filter::ready(node))
}
