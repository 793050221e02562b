//! Where the objects of a custom kind have their replicas.

use serde_json::Value;

use crate::object::map_of;
use crate::validation::{Path, Report, text};

/// The paths of `subresources.scale`: names of fields, each behind a dot.
#[derive(Debug, Clone)]
pub struct Scale {
    /// How many there shall be: `.spec.replicas`.
    pub wanted_path: String,
    /// How many there are.
    pub present_path: String,
    /// The label selector of the pods, as text; empty if objects have none.
    pub selector_path: String,
}

impl Scale {
    pub(super) fn of(version: &Value) -> Option<Self> {
        let scale = version["subresources"].get("scale")?;
        let path = |field| text(scale, field).to_owned();
        Some(Self {
            wanted_path: path("specReplicasPath"),
            present_path: path("statusReplicasPath"),
            selector_path: path("labelSelectorPath"),
        })
    }

    /// What an object has at one of the paths; null if nothing.
    #[must_use]
    pub fn read<'a>(object: &'a Value, path: &str) -> &'a Value {
        let Some(path) = path.strip_prefix('.') else { return &Value::Null };
        path.split('.').fold(object, |place, name| &place[name])
    }

    /// Makes an object ask for so many replicas.
    pub fn ask(&self, object: &mut Value, replicas: Value) {
        let names = self.wanted_path.split('.').skip(1);
        *names.fold(object, |place, name| map_of(place).entry(name).or_insert(Value::Null)) =
            replicas;
    }

    /// Whatever the schema says, a Scale has to be made of what stands at the paths. Of a status that is written, only that counts.
    pub(super) fn validate(&self, report: &mut Report, object: &Value, only_status: bool) {
        for path in [&self.wanted_path, &self.present_path, &self.selector_path] {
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
