//! VolumeSnapshot lifecycle: class selection, binding to a VolumeSnapshotContent, and deletion.
//!
//! Each reconcile makes one write, conditional on the resourceVersion. `status.error` explains why a snapshot is
//! pending.

use jiff::Timestamp;
use podium_types::object;
use podium_types::time::print_time;
use podium_types::{Now, ObjectKey, Propagation, Quantity, Severity, Step};
use podium_views::snapshot::{SnapshotStatus, Text};
use serde_json::{Value, json};

use super::{
    CLASSES, CONTENT_PROTECTION, CONTENTS, Content, GROUP, SNAPSHOTS, SOURCE_PROTECTION, Snapshot,
    SnapshotClass, read_annotation, record_error,
};
use crate::cache::{Cache, Change};
use crate::cleanup::garbage_collector::remove_finalizer;
use crate::controller::Controller;
use crate::object::Typed;
use crate::plan::Plan;
use crate::volumes::storage::{Claim, Volume, claim_key};

const COMPONENT: &str = "snapshot-controller";
const DEFAULT_CLASS: &str = "snapshot.storage.kubernetes.io/is-default-class";
/// The finalizers that keep a VolumeSnapshot while a volume is restored from it, and until its VolumeSnapshotContent is
/// deleted.
const FINALIZERS: [&str; 2] = [
    "snapshot.storage.kubernetes.io/volumesnapshot-as-source-protection",
    "snapshot.storage.kubernetes.io/volumesnapshot-bound-protection",
];

/// The snapshot controller, keyed by VolumeSnapshot.
#[derive(Debug, Clone, Copy, Default)]
pub struct SnapshotController;

/// The reason why a VolumeSnapshot is pending, for its `status.error`.
#[derive(Debug, thiserror::Error)]
enum BindError<'a> {
    #[error("VolumeSnapshotContent {0} does not exist or does not reference this snapshot")]
    ContentNotFound(String),
    #[error("the claim {0} does not exist")]
    ClaimNotFound(&'a str),
    #[error("the claim {0} has no volume yet")]
    ClaimUnbound(&'a str),
    #[error("the claim {0} is not backed by a CSI volume")]
    ClaimNotCsi(&'a str),
    #[error("the claim {0} is being deleted")]
    ClaimTerminating(&'a str),
    #[error("there is no VolumeSnapshotClass {class} of the driver {driver}")]
    ClassNotFound { class: &'a str, driver: &'a str },
    #[error(
        "volumeSnapshotClassName is not set, and driver {driver} has {count} default classes instead of one"
    )]
    NoUniqueDefaultClass { driver: &'a str, count: usize },
}

impl Controller for SnapshotController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    /// Enqueues the VolumeSnapshots that a change of a snapshot, class, content or PVC may advance.
    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let key = &*change.key;
        let collect_keys = |snapshots: &mut dyn Iterator<Item = Snapshot<'_>>| {
            snapshots.map(|snapshot| (*snapshot.object.key).clone()).collect()
        };
        let unbound = || {
            cache
                .list(&SNAPSHOTS)
                .filter_map(Snapshot::from_object)
                .filter(|snapshot| snapshot.bound(cache).is_none())
        };
        if key.resource == SNAPSHOTS {
            vec![key.clone()]
        } else if key.resource == CLASSES {
            collect_keys(&mut unbound())
        } else if key.resource == CONTENTS {
            change
                .versions()
                .filter_map(Content::from_object)
                .map(|content| content.snapshot_key())
                .collect()
        } else if key.resource == Claim::RESOURCE {
            let is_affected = |snapshot: &Snapshot<'_>| {
                snapshot.object.terminating() || snapshot.claim() == Some(&key.name)
            };
            collect_keys(&mut Snapshot::within(cache, &key.namespace).filter(is_affected))
        } else {
            Vec::new()
        }
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let mut plan = Plan::nothing();
        let Some(snapshot) = cache.object(key).and_then(Snapshot::from_object) else { return plan };
        let object = snapshot.object;
        let next = if object.terminating() {
            Ok(finalize(cache, snapshot))
        } else {
            bind(cache, snapshot)
        };
        match next {
            Ok(step) => plan.steps.extend(step),
            Err(error) => {
                let message = error.to_string();
                if let Some(step) =
                    record_error(object, snapshot.status.error.as_ref(), &message, now)
                {
                    plan.push_with_event(
                        step,
                        object.build_event(COMPONENT, Severity::Warning, "SnapshotFailed", message),
                    );
                }
            }
        }
        plan
    }
}

/// Returns the next step towards a bound VolumeSnapshot with a current status.
fn bind<'a>(cache: &'a Cache, snapshot: Snapshot<'a>) -> Result<Option<Step>, BindError<'a>> {
    let object = snapshot.object;
    if let Some(missing) =
        FINALIZERS.into_iter().find(|finalizer| !object.metadata.has_finalizer(finalizer))
    {
        return Ok(Some(object.add_finalizer(missing)));
    }
    if let Some(content) = snapshot.bound(cache) {
        return Ok(copy_status(snapshot, content));
    }
    let key = snapshot.content_key();
    let content = cache.object(&key).and_then(Content::from_object);
    // A snapshot that was bound before is never retaken.
    let source_claim = if snapshot.bound_name().is_none() { snapshot.claim() } else { None };
    match (source_claim, content) {
        (Some(claim), None) => request_snapshot(cache, snapshot, claim),
        (None, Some(content)) if is_meant_for(content, snapshot) => {
            let patch = json!({"spec": {"volumeSnapshotRef": {"uid": object.uid()}}});
            Ok(Some(content.object.patch(None, patch)))
        }
        (_, _) => Err(BindError::ContentNotFound(key.name)),
    }
}

/// Whether a VolumeSnapshotContent was pre-provisioned for a snapshot of this name and has never been bound.
fn is_meant_for(content: Content<'_>, snapshot: Snapshot<'_>) -> bool {
    let is_free = content.snapshot_uid().is_none() && !content.object.terminating();
    is_free && content.volume_handle().is_none() && content.snapshot_key() == *snapshot.object.key
}

/// Requests a snapshot from the driver of a PVC's volume.
fn request_snapshot<'a>(
    cache: &'a Cache,
    snapshot: Snapshot<'a>,
    claim_name: &'a str,
) -> Result<Option<Step>, BindError<'a>> {
    let key = claim_key(&snapshot.object.key.namespace, claim_name);
    let (claim_object, claim) =
        cache.get_with_object::<Claim>(&key).ok_or(BindError::ClaimNotFound(claim_name))?;
    let volume = claim.bound(cache).ok_or(BindError::ClaimUnbound(claim_name))?;
    let (driver, _) = volume.csi.as_ref().ok_or(BindError::ClaimNotCsi(claim_name))?;
    let Some(class_name) = snapshot.spec.volume_snapshot_class_name.get() else {
        let patch =
            json!({"spec": {"volumeSnapshotClassName": find_default_class(cache, driver)?}});
        return Ok(Some(snapshot.object.patch(None, patch)));
    };
    let class = cache
        .object(&ObjectKey::new(CLASSES, "", class_name))
        .and_then(|class| SnapshotClass::for_driver(class, driver))
        .ok_or(BindError::ClassNotFound { class: class_name, driver })?;
    if claim_object.metadata.has_finalizer(SOURCE_PROTECTION) {
        Ok(Some(Step::Create {
            resource: CONTENTS,
            object: build_content(snapshot, volume, class),
        }))
    } else if claim_object.terminating() {
        Err(BindError::ClaimTerminating(claim_name))
    } else {
        Ok(None)
    }
}

fn find_default_class<'a>(cache: &'a Cache, driver: &'a str) -> Result<&'a str, BindError<'a>> {
    let classes = cache.list(&CLASSES).filter_map(|class| SnapshotClass::for_driver(class, driver));
    let defaults: Vec<_> = classes
        .filter(|class| read_annotation(class.object, DEFAULT_CLASS) == Some("true"))
        .collect();
    match defaults.as_slice() {
        [class] => Ok(&class.object.key.name),
        defaults => Err(BindError::NoUniqueDefaultClass { driver, count: defaults.len() }),
    }
}

/// Builds the VolumeSnapshotContent that asks the class's driver for a snapshot of `volume`.
fn build_content(snapshot: Snapshot<'_>, volume: &Volume, class: SnapshotClass<'_>) -> Value {
    let key = &snapshot.object.key;
    let name = snapshot.content_key().name;
    let mut content = json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "VolumeSnapshotContent",
        "metadata": {"name": name, "finalizers": [CONTENT_PROTECTION]},
        "spec": {
            "driver": class.fields.driver, "deletionPolicy": class.fields.deletion_policy,
            "volumeSnapshotClassName": class.object.key.name,
            "source": {"volumeHandle": volume.csi.as_ref().map(|(_, handle)| handle)},
            "sourceVolumeMode": if volume.properties.is_block { "Block" } else { "Filesystem" },
            "volumeSnapshotRef": {
                "apiVersion": format!("{GROUP}/v1"), "kind": "VolumeSnapshot",
                "namespace": key.namespace, "name": key.name, "uid": snapshot.object.uid(),
            },
        },
    });
    // Record the Secret, which the driver needs after the class may be gone. Users choose snapshot names, so these must
    // not select the namespace.
    for (part, snapshot_name) in [("name", key.name.as_str()), ("namespace", "")] {
        let parameter = format!("csi.storage.k8s.io/snapshotter-secret-{part}");
        let Some(template) = class.fields.parameters.get(&parameter).and_then(Text::get) else {
            continue;
        };
        let value = template
            .replace("${volumesnapshotcontent.name}", &name)
            .replace("${volumesnapshot.namespace}", &key.namespace)
            .replace("${volumesnapshot.name}", snapshot_name);
        let annotation = format!("snapshot.storage.kubernetes.io/deletion-secret-{part}");
        object::set_annotation(&mut content, &annotation, Some(&value));
    }
    content
}

/// Returns the step that copies a content's status to its snapshot, unless that is up to date.
fn copy_status(snapshot: Snapshot<'_>, content: Content<'_>) -> Option<Step> {
    let creation_time =
        content.creation_time().and_then(|nanos| Timestamp::from_nanosecond(nanos.into()).ok());
    let restore_bytes = content.status.restore_size.as_ref().and_then(serde_json::Number::as_i64);
    let status = SnapshotStatus {
        bound_volume_snapshot_content_name: Some(content.object.key.name.clone()),
        ready_to_use: Some(content.is_ready()),
        creation_time: creation_time.map(print_time),
        restore_size: restore_bytes.map(|bytes| Quantity::from_bytes(bytes).to_string()).into(),
        error: content.status.error.clone(),
    };
    if is_up_to_date(snapshot.status, &status) {
        return None;
    }
    Some(snapshot.object.patch(Some("status"), json!({"status": status})))
}

/// Whether a VolumeSnapshot's status already has the desired values.
fn is_up_to_date(current: &SnapshotStatus, desired: &SnapshotStatus) -> bool {
    let has_same_error = match (&current.error, &desired.error) {
        // A merge patch keeps fields of an earlier error that the new one lacks.
        (Some(current), Some(desired)) => {
            desired.message.is_none() || current.message == desired.message
        }
        (current, desired) => current.is_none() && desired.is_none(),
    };
    current.bound_volume_snapshot_content_name == desired.bound_volume_snapshot_content_name
        && current.ready_to_use == desired.ready_to_use
        && current.creation_time == desired.creation_time
        && current.restore_size == desired.restore_size
        && has_same_error
}

/// Whether a PVC is still waiting to be restored from the VolumeSnapshot with this name.
fn is_restoring(claim: &Claim, snapshot_name: &str) -> bool {
    let names_snapshot = |source: &Value| {
        source["apiGroup"] == GROUP
            && source["kind"] == "VolumeSnapshot"
            && source["name"] == snapshot_name
    };
    claim.volume.is_none()
        && !claim.identity.terminating
        && claim.source.as_ref().is_some_and(names_snapshot)
}

/// Returns the next step for a deleted VolumeSnapshot: wait for restores from it, release its content, delete that if
/// its policy says so, and remove the finalizers.
fn finalize(cache: &Cache, snapshot: Snapshot<'_>) -> Option<Step> {
    let object = snapshot.object;
    let content = snapshot.bound(cache);
    let finalizer =
        FINALIZERS.into_iter().find(|finalizer| object.metadata.has_finalizer(finalizer))?;
    let mut claims = cache
        .in_namespace::<Claim>(&object.key.namespace)
        .filter_map(|claim| Claim::from_view(&claim.view));
    match content {
        Some(content)
            if content.is_ready() && claims.any(|claim| is_restoring(claim, &object.key.name)) =>
        {
            None
        }
        Some(content) if !content.is_released() => Some(content.release()),
        Some(content) if content.is_deleted_with_snapshot() => {
            (!content.object.terminating()).then(|| content.object.delete(Propagation::Background))
        }
        Some(_) | None => Some(remove_finalizer(object, finalizer)),
    }
}
