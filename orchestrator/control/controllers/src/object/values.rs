//! The data of ConfigMaps and Secrets in the controller cache. Controllers rarely read it, so the cache shares the
//! store's bytes and decodes them only on demand.

use std::sync::OnceLock;

use bytes::Bytes;
use podium_types::names::derived;
use serde_json::{Map, Value};

/// The data of a ConfigMap or Secret.
#[derive(Debug)]
pub struct Values {
    stored: Bytes,
    /// A hash of the data. It is cached because many workloads may request it on every change.
    digest: OnceLock<String>,
}

impl Values {
    pub(super) fn new(stored: Bytes) -> Self {
        Self { stored, digest: OnceLock::new() }
    }

    /// The `data` and `binaryData` fields.
    pub(crate) fn fields(&self) -> Value {
        let mut fields: Map<_, _> = serde_json::from_slice(&self.stored).unwrap_or_default();
        fields.retain(|field, _| field == "data" || field == "binaryData");
        fields.into()
    }

    /// The time of the latest write by a manager of the data.
    pub(crate) fn find_write_time(&self) -> Option<jiff::Timestamp> {
        let object: Value = serde_json::from_slice(&self.stored).ok()?;
        let metadata = podium_types::object::from_value(&object["metadata"]).ok()?;
        podium_types::config_reference::find_data_write_time(&metadata)
    }

    pub(crate) fn digest(&self) -> &str {
        self.digest.get_or_init(|| derived::digest(&[&self.fields().to_string()]))
    }
}
