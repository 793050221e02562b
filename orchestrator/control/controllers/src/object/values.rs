//! The values of a ConfigMap or a Secret. Few are ever looked at here, so they stay the store's own bytes until then.

use std::sync::OnceLock;

use bytes::Bytes;
use podium_types::names::derived;
use serde_json::{Map, Value};

/// See the module.
#[derive(Debug)]
pub struct Values {
    stored: Bytes,
    /// Made once: a hundred workloads may ask at each of their changes.
    digest: OnceLock<String>,
}

impl Values {
    pub(super) fn new(stored: Bytes) -> Self {
        Self { stored, digest: OnceLock::new() }
    }

    /// The fields of the object that hold them.
    pub(crate) fn fields(&self) -> Value {
        let mut fields: Map<_, _> = serde_json::from_slice(&self.stored).unwrap_or_default();
        fields.retain(|field, _| field == "data" || field == "binaryData");
        fields.into()
    }

    pub(crate) fn digest(&self) -> &str {
        self.digest.get_or_init(|| derived::digest(&[&self.fields().to_string()]))
    }
}
