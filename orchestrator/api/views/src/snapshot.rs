//! VolumeSnapshots, their contents and their classes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Number, Value};

/// A string field for which empty means the same as absent.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct Text(String);

/// `status.error`, which has the same form on snapshots and contents.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
pub struct StatusError {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    #[serde(flatten)]
    other: Map<String, Value>,
}

serde_fields!(StatusError, Text);

views! {
    struct SnapshotSpec {
        source: SnapshotSource,
        volume_snapshot_class_name: Text,
    }

    struct SnapshotSource {
        persistent_volume_claim_name: Text,
        volume_snapshot_content_name: Text,
    }

    /// Absent fields are written as null, which removes them in a merge patch.
    #[derive(Serialize)]
    #[serde(rename_all = "camelCase")]
    struct SnapshotStatus {
        bound_volume_snapshot_content_name: Option<String>,
        ready_to_use: Option<bool>,
        creation_time: Option<String>,
        /// A quantity, as a string or a number.
        restore_size: Value,
        error: Option<StatusError>,
    }

    struct ContentSpec {
        driver: Text,
        deletion_policy: Text,
        source: ContentSource,
        volume_snapshot_ref: SnapshotReference,
    }

    struct ContentSource {
        snapshot_handle: Text,
        volume_handle: Text,
    }

    struct SnapshotReference {
        namespace: Text,
        name: Text,
        uid: Text,
    }

    /// The numbers come from a driver. One that is out of range must not make the whole object unreadable.
    struct ContentStatus {
        snapshot_handle: Text,
        ready_to_use: Option<bool>,
        /// In nanoseconds since the Unix epoch.
        creation_time: Option<Number>,
        /// In bytes.
        restore_size: Option<Number>,
        error: Option<StatusError>,
    }

    struct ClassFields {
        driver: Option<String>,
        deletion_policy: Option<String>,
        parameters: BTreeMap<String, Text>,
    }
}

impl Text {
    pub fn get(&self) -> Option<&str> {
        Some(self.0.as_str()).filter(|text| !text.is_empty())
    }
}
