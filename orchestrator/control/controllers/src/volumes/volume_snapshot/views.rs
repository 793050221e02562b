//! Cached views of the snapshot kinds. They have only the fields that the controllers read.

use std::collections::BTreeMap;

use podium_types::GroupResource;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Number, Value};

use super::{CONTENTS, SNAPSHOTS};

/// A VolumeSnapshot, VolumeSnapshotContent or VolumeSnapshotClass.
#[derive(Debug)]
pub struct SnapshotObject {
    pub(crate) api_version: String,
    pub(crate) kind: String,
    pub(super) annotations: BTreeMap<String, String>,
    pub(super) fields: Fields,
}

#[derive(Debug)]
pub(super) enum Fields {
    Snapshot(SpecAndStatus<SnapshotSpec, SnapshotStatus>),
    Content(SpecAndStatus<ContentSpec, ContentStatus>),
    Class(ClassFields),
}

impl SnapshotObject {
    /// Decodes an object of a resource for which [`super::is_kind`] is true.
    pub(crate) fn decode(resource: &GroupResource, json: &[u8]) -> Result<Self, serde_json::Error> {
        let fields = if *resource == SNAPSHOTS {
            Fields::Snapshot(serde_json::from_slice(json)?)
        } else if *resource == CONTENTS {
            Fields::Content(serde_json::from_slice(json)?)
        } else {
            Fields::Class(serde_json::from_slice(json)?)
        };
        let Header { api_version, kind, metadata } = serde_json::from_slice(json)?;
        Ok(Self {
            api_version,
            kind,
            annotations: metadata.annotations.unwrap_or_default(),
            fields,
        })
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Header {
    api_version: String,
    kind: String,
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
struct Metadata {
    annotations: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Deserialize)]
#[serde(bound = "Spec: Default + Deserialize<'de>, Status: Default + Deserialize<'de>")]
pub(super) struct SpecAndStatus<Spec, Status> {
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) spec: Spec,
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) status: Status,
}

/// A string field for which empty means the same as absent.
#[derive(Debug, Default, Deserialize)]
#[serde(transparent)]
pub(super) struct Text(Option<String>);

impl Text {
    pub(super) fn get(&self) -> Option<&str> {
        self.0.as_deref().filter(|text| !text.is_empty())
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct SnapshotSpec {
    #[serde(deserialize_with = "null_as_default")]
    pub(super) source: SnapshotSource,
    pub(super) volume_snapshot_class_name: Text,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct SnapshotSource {
    pub(super) persistent_volume_claim_name: Text,
    pub(super) volume_snapshot_content_name: Text,
}

/// Absent fields are written as null, which removes them in a merge patch.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct SnapshotStatus {
    pub(super) bound_volume_snapshot_content_name: Option<String>,
    pub(super) ready_to_use: Option<bool>,
    pub(super) creation_time: Option<String>,
    /// A quantity, as a string or a number.
    pub(super) restore_size: Value,
    pub(super) error: Option<StatusError>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ContentSpec {
    pub(super) driver: Text,
    pub(super) deletion_policy: Text,
    #[serde(deserialize_with = "null_as_default")]
    pub(super) source: ContentSource,
    #[serde(deserialize_with = "null_as_default")]
    pub(super) volume_snapshot_ref: SnapshotReference,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ContentSource {
    pub(super) snapshot_handle: Text,
    pub(super) volume_handle: Text,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct SnapshotReference {
    pub(super) namespace: Text,
    pub(super) name: Text,
    pub(super) uid: Text,
}

/// The numbers come from a driver. One that is out of range must not make the whole object unreadable.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ContentStatus {
    pub(super) snapshot_handle: Text,
    pub(super) ready_to_use: Option<bool>,
    /// In nanoseconds since the Unix epoch.
    pub(super) creation_time: Option<Number>,
    /// In bytes.
    pub(super) restore_size: Option<Number>,
    pub(super) error: Option<StatusError>,
}

/// `status.error`, which has the same form on snapshots and contents.
#[derive(Debug, Clone, Deserialize, Serialize)]
pub(super) struct StatusError {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) message: Option<String>,
    #[serde(flatten)]
    other: Map<String, Value>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ClassFields {
    pub(super) driver: Option<String>,
    pub(super) deletion_policy: Option<String>,
    #[serde(deserialize_with = "null_as_default")]
    pub(super) parameters: BTreeMap<String, Text>,
}

fn null_as_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}
