//! What the values of a custom kind mean: all that its schema says.

use serde_json::Value;

use crate::object::{self, at, map_of};
use crate::resource::Rules;
use crate::schema::Schema;
use crate::schema::structural::HEAD;

pub(super) struct Custom {
    schema: Schema,
    has_status: bool,
}

impl Custom {
    /// Of an entry of `spec.versions` with this schema.
    pub(super) fn new(schema: Schema, version: &Value) -> Self {
        Self { schema, has_status: version["subresources"]["status"].is_object() }
    }
}

impl Rules for Custom {
    fn set_defaults(&self, object: &mut Value) {
        if let Some(node) = self.schema.structure() {
            node.set_defaults(object);
        }
    }

    /// The first status is its default, if it has one.
    fn prepare_create(&self, object: &mut Value) {
        if self.has_status && map_of(object).remove("status").is_some() {
            self.set_defaults(object);
        }
    }

    /// Who writes a status writes no metadata.
    fn prepare_part(&self, _: &str, new: &mut Value, old: &Value) {
        let annotations = at(old, &["metadata"]).get("annotations").cloned();
        object::set_metadata(new, "annotations", annotations);
    }

    /// Nobody knows where the spec of such a kind is: all counts but metadata.
    fn needs_action(&self, new: &Value, old: &Value) -> bool {
        let names = [new, old].into_iter().filter_map(Value::as_object).flat_map(|it| it.keys());
        names.filter(|name| !HEAD.contains(&name.as_str())).any(|it| new.get(it) != old.get(it))
    }
}
