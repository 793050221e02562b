//! Cached views of the snapshot kinds.

use std::collections::BTreeMap;

use podium_types::GroupResource;
use podium_views::snapshot::{
    ClassFields, ContentSpec, ContentStatus, SnapshotSpec, SnapshotStatus,
};
use podium_views::{FieldError, decode, decode_at};
use serde_json::Value;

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
    Snapshot(SnapshotSpec, SnapshotStatus),
    Content(ContentSpec, ContentStatus),
    Class(ClassFields),
}

impl SnapshotObject {
    /// Decodes an object of a resource for which [`super::is_kind`] is true.
    pub(crate) fn decode(resource: &GroupResource, json: &[u8]) -> Result<Self, serde_json::Error> {
        Self::read(resource, &serde_json::from_slice(json)?).map_err(serde::de::Error::custom)
    }

    fn read(resource: &GroupResource, object: &Value) -> Result<Self, FieldError> {
        let fields = if *resource == SNAPSHOTS {
            Fields::Snapshot(decode_at(object, &["spec"])?, decode_at(object, &["status"])?)
        } else if *resource == CONTENTS {
            Fields::Content(decode_at(object, &["spec"])?, decode_at(object, &["status"])?)
        } else {
            Fields::Class(decode(object)?)
        };
        Ok(Self {
            api_version: decode_at(object, &["apiVersion"])?,
            kind: decode_at(object, &["kind"])?,
            annotations: decode_at(object, &["metadata", "annotations"])?,
            fields,
        })
    }
}
