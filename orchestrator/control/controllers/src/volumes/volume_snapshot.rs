//! VolumeSnapshot controllers for any driver (the counterpart of Kubernetes' snapshot-controller).
//!
//! ```text
//!   PVC ◄──source── VolumeSnapshot ◄──bound──► VolumeSnapshotContent ◄── the driver takes the snapshot and reports status
//!                         └─ VolumeSnapshotClass: driver and deletion policy
//! ```
//!
//! [`SnapshotController`] binds the two and copies the content's status to the snapshot. [`SnapshotProtection`] keeps
//! contents and source PVCs while they are needed. Finalizers and annotations are those of the `csi-snapshotter`
//! sidecar.
//!
//! Invariant: a snapshot is bound only if it and its content reference each other, the content by UID. A user therefore
//! cannot restore another user's snapshot.

mod binding;
mod protection;
mod views;

use podium_types::{GroupResource, Now, ObjectKey, Step};
use podium_views::snapshot::{
    ClassFields, ContentSpec, ContentStatus, SnapshotSpec, SnapshotStatus, StatusError,
};
use serde_json::json;

use crate::cache::Cache;
use crate::object::{Object, TypedView};

pub use binding::SnapshotController;
pub use protection::SnapshotProtection;
use views::Fields;
pub use views::SnapshotObject;

/// The API group of the three snapshot kinds.
pub const GROUP: &str = "snapshot.storage.k8s.io";
/// The API resource of VolumeSnapshots.
pub const SNAPSHOTS: GroupResource = GroupResource::new(GROUP, "volumesnapshots");
/// The API resource of VolumeSnapshotContents.
pub const CONTENTS: GroupResource = GroupResource::new(GROUP, "volumesnapshotcontents");
/// The API resource of VolumeSnapshotClasses.
pub const CLASSES: GroupResource = GroupResource::new(GROUP, "volumesnapshotclasses");

/// The finalizer that keeps a VolumeSnapshotContent until the driver has applied its deletion policy. The driver
/// removes the finalizer.
pub(crate) const CONTENT_PROTECTION: &str =
    "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";
/// Finalizer that keeps a PVC until its snapshots have been taken.
const SOURCE_PROTECTION: &str = "snapshot.storage.kubernetes.io/pvc-as-source-protection";
/// The annotation on a VolumeSnapshotContent whose VolumeSnapshot has been deleted.
const RELEASED: &str = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted";

/// Whether objects of a resource are kept as [`TypedView::Snapshotting`].
pub(crate) fn is_kind(resource: &GroupResource) -> bool {
    [SNAPSHOTS, CONTENTS, CLASSES].contains(resource)
}

fn as_snapshot_object(object: &Object) -> Option<&SnapshotObject> {
    if let TypedView::Snapshotting(view) = &object.view { Some(view) } else { None }
}

fn read_annotation<'a>(object: &'a Object, name: &str) -> Option<&'a str> {
    as_snapshot_object(object)?.annotations.get(name).map(String::as_str)
}

/// A VolumeSnapshotClass.
#[derive(Clone, Copy)]
struct SnapshotClass<'a> {
    object: &'a Object,
    fields: &'a ClassFields,
}

impl<'a> SnapshotClass<'a> {
    /// Returns `None` unless the object is a class of this driver.
    fn for_driver(object: &'a Object, driver: &str) -> Option<Self> {
        let Fields::Class(fields) = &as_snapshot_object(object)?.fields else { return None };
        (fields.driver.as_deref() == Some(driver)).then_some(Self { object, fields })
    }
}

/// A VolumeSnapshot.
#[derive(Clone, Copy)]
pub(crate) struct Snapshot<'a> {
    object: &'a Object,
    spec: &'a SnapshotSpec,
    status: &'a SnapshotStatus,
}

impl<'a> Snapshot<'a> {
    fn from_object(object: &'a Object) -> Option<Self> {
        let Fields::Snapshot(spec, status) = &as_snapshot_object(object)?.fields else {
            return None;
        };
        Some(Self { object, spec, status })
    }

    pub(crate) fn named(cache: &'a Cache, namespace: &str, name: &str) -> Option<Self> {
        Self::from_object(cache.object(&ObjectKey::new(SNAPSHOTS, namespace, name))?)
    }

    fn within(cache: &'a Cache, namespace: &str) -> impl Iterator<Item = Self> + use<'a> {
        cache.of_in(&SNAPSHOTS, namespace).filter_map(Self::from_object)
    }

    /// The name of the source PVC.
    fn claim(&self) -> Option<&'a str> {
        self.spec.source.persistent_volume_claim_name.get()
    }

    /// The key of the bound or expected VolumeSnapshotContent. Once the snapshot is bound, `spec.source` is ignored.
    fn content_key(&self) -> ObjectKey {
        let named = self.bound_name().or(self.spec.source.volume_snapshot_content_name.get());
        let name =
            named.map_or_else(|| format!("snapcontent-{}", self.object.uid()), str::to_owned);
        ObjectKey::new(CONTENTS, "", name)
    }

    fn bound_name(&self) -> Option<&'a str> {
        self.status.bound_volume_snapshot_content_name.as_deref().filter(|name| !name.is_empty())
    }

    /// The snapshot's VolumeSnapshotContent, if the two reference each other.
    pub(crate) fn bound(&self, cache: &'a Cache) -> Option<Content<'a>> {
        let content = Content::from_object(cache.object(&self.content_key())?)?;
        (content.snapshot_uid() == Some(self.object.uid())).then_some(content)
    }

    fn is_taken(&self) -> bool {
        self.status.ready_to_use == Some(true) || self.status.creation_time.is_some()
    }
}

/// A VolumeSnapshotContent.
#[derive(Clone, Copy)]
pub(crate) struct Content<'a> {
    pub(crate) object: &'a Object,
    spec: &'a ContentSpec,
    status: &'a ContentStatus,
}

impl<'a> Content<'a> {
    pub(crate) fn from_object(object: &'a Object) -> Option<Self> {
        let Fields::Content(spec, status) = &as_snapshot_object(object)?.fields else {
            return None;
        };
        Some(Self { object, spec, status })
    }

    pub(crate) fn all(cache: &'a Cache) -> impl Iterator<Item = Self> {
        cache.list(&CONTENTS).filter_map(Self::from_object)
    }

    pub(crate) fn driver(&self) -> &'a str {
        self.spec.driver.get().unwrap_or_default()
    }

    /// The driver's snapshot handle, once it exists.
    pub(crate) fn handle(&self) -> Option<&'a str> {
        let given = self.spec.source.snapshot_handle.get();
        self.status.snapshot_handle.get().or(given)
    }

    /// The driver's handle of the source volume.
    pub(crate) fn volume_handle(&self) -> Option<&'a str> {
        self.spec.source.volume_handle.get()
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.status.ready_to_use == Some(true)
    }

    /// The time of the snapshot, in nanoseconds since the Unix epoch.
    pub(crate) fn creation_time(&self) -> Option<i64> {
        self.status.creation_time.as_ref()?.as_i64()
    }

    /// Whether the content is unbound or its snapshot has been deleted.
    pub(crate) fn is_released(&self) -> bool {
        self.snapshot_uid().is_none() || read_annotation(self.object, RELEASED).is_some()
    }

    /// Whether the snapshot data should be erased.
    pub(crate) fn is_due(&self) -> bool {
        self.object.terminating() && self.is_released() && self.is_deleted_with_snapshot()
    }

    /// The step that records a driver error, unless it is already recorded.
    pub(crate) fn fail(&self, message: &str, now: Now) -> Option<Step> {
        record_error(self.object, self.status.error.as_ref(), message, now)
    }

    fn is_deleted_with_snapshot(&self) -> bool {
        self.spec.deletion_policy.get() == Some("Delete")
    }

    fn snapshot_key(&self) -> ObjectKey {
        let reference = &self.spec.volume_snapshot_ref;
        ObjectKey::new(
            SNAPSHOTS,
            reference.namespace.get().unwrap_or_default(),
            reference.name.get().unwrap_or_default(),
        )
    }

    fn snapshot_uid(&self) -> Option<&'a str> {
        self.spec.volume_snapshot_ref.uid.get()
    }

    fn release(&self) -> Step {
        self.object.patch(None, json!({"metadata": {"annotations": {RELEASED: "yes"}}}))
    }
}

/// Returns the step that sets `status.error`, unless the `current` error has this message.
fn record_error(
    object: &Object,
    current: Option<&StatusError>,
    message: &str,
    now: Now,
) -> Option<Step> {
    if current.and_then(|error| error.message.as_deref()) == Some(message) {
        return None;
    }
    let status = json!({"readyToUse": false, "error": {"message": message, "time": now.time()}});
    Some(object.patch(Some("status"), json!({"status": status})))
}
