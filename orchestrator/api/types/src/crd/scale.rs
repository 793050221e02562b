//! The scale subresource of custom resources.

use serde_json::Value;

use crate::object::ensure_map;
use crate::validation::{Path, Report, text};

/// The dotted field paths in `subresources.scale`.
#[derive(Debug, Clone)]
pub struct Scale {
    /// Path of the desired replica count, such as `.spec.replicas`.
    pub spec_replicas_path: String,
    /// Path of the observed replica count.
    pub status_replicas_path: String,
    /// Path of the serialized pod label selector, or empty if there is none.
    pub selector_path: String,
}

impl Scale {
    pub(super) fn from_version(version: &Value) -> Option<Self> {
        let scale = version["subresources"].get("scale")?;
        let path = |field| text(scale, field).to_owned();
        Some(Self {
            spec_replicas_path: path("specReplicasPath"),
            status_replicas_path: path("statusReplicasPath"),
            selector_path: path("labelSelectorPath"),
        })
    }

    /// Returns the value at one of the paths, or null.
    #[must_use]
    pub fn read<'a>(object: &'a Value, path: &str) -> &'a Value {
        let Some(path) = path.strip_prefix('.') else { return &Value::Null };
        path.split('.').fold(object, |parent, name| &parent[name])
    }

    /// Sets the object's desired replica count.
    pub fn set_replicas(&self, object: &mut Value, replicas: Value) {
        let names = self.spec_replicas_path.split('.').skip(1);
        *names.fold(object, |parent, name| ensure_map(parent).entry(name).or_insert(Value::Null)) =
            replicas;
    }

    /// Checks that the values at the paths form a valid Scale, regardless of the schema. A status update checks only
    /// the status paths.
    pub(super) fn validate(&self, report: &mut Report, object: &Value, only_status: bool) {
        for path in [&self.spec_replicas_path, &self.status_replicas_path, &self.selector_path] {
            let value = Self::read(object, path);
            let detail = match value.as_i64() {
                _ if value.is_null() || only_status && !path.starts_with(".status.") => continue,
                _ if *path == self.selector_path && value.is_string() => continue,
                _ if *path == self.selector_path => "should be a string",
                Some(0..=0x7fff_ffff) => continue,
                Some(0..) => "should be less than or equal to 2147483647",
                _ => "should be a non-negative integer",
            };
            report.invalid(&Path::Root.child(path), value.clone(), detail);
        }
    }
}
