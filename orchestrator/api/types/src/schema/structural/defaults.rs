//! Defaults: what is absent, or null and may not be, gets its default; and so does what is in that.

use serde_json::Value;

use super::{Node, WEIGHT_MAX_BYTES, decoded_size};

impl Node {
    /// A large default in each item of a long list would take all memory: this ends where validation refuses the object for its weight.
    pub(crate) fn set_defaults(&self, value: &mut Value) {
        self.fill(value, &mut 0);
    }

    fn fill(&self, value: &mut Value, added_bytes: &mut usize) {
        if value.is_null()
            && !self.nullable
            && let Some(default) = self.draw(0, added_bytes)
        {
            *value = default;
        }
        match value {
            _ if !self.has_defaults => {}
            Value::Object(map) => {
                for (name, node) in self.defaulted.iter().map(|at| &self.properties[*at]) {
                    if *added_bytes > WEIGHT_MAX_BYTES {
                        return;
                    }
                    if !map.contains_key(&**name)
                        && let Some(default) =
                            node.draw(decoded_size::ITEM_BYTES + name.len(), added_bytes)
                    {
                        map.insert(name.to_string(), default);
                    }
                }
                for (name, value) in map {
                    if let Some(node) = self.field(name) {
                        node.fill(value, added_bytes);
                    }
                }
            }
            Value::Array(items) => {
                let Some(node) = &self.items else { return };
                items.iter_mut().for_each(|item| node.fill(item, added_bytes));
            }
            _ => {}
        }
    }

    /// The default, for a place that weighs so much.
    fn draw(&self, place_bytes: usize, added_bytes: &mut usize) -> Option<Value> {
        let default = self.default.as_deref().filter(|_| *added_bytes <= WEIGHT_MAX_BYTES)?;
        *added_bytes += place_bytes + decoded_size::of_value(default).0;
        Some(default.clone())
    }
}
