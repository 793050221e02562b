//! Defaulting of custom resources. Absent values and non-nullable nulls get their schema default, recursively.

use serde_json::Value;

use super::{Node, WEIGHT_MAX_BYTES, decoded_size};

impl Node {
    /// Applies the schema's defaults. A large default in each item of a long list could exhaust memory, so defaulting
    /// stops at the size at which validation rejects the object.
    pub(crate) fn set_defaults(&self, value: &mut Value) {
        self.fill(value, &mut 0);
    }

    /// Applies the defaults to a value and everything in it. `added_bytes` is the estimated size of the defaults added
    /// so far.
    fn fill(&self, value: &mut Value, added_bytes: &mut usize) {
        if value.is_null()
            && !self.nullable
            && let Some(default) = self.charged_default(0, added_bytes)
        {
            *value = default;
        }
        match value {
            _ if !self.has_defaults => {}
            Value::Object(map) => {
                for (name, node) in self.defaulted.iter().map(|index| &self.properties[*index]) {
                    if *added_bytes > WEIGHT_MAX_BYTES {
                        return;
                    }
                    if !map.contains_key(&**name)
                        && let Some(default) =
                            node.charged_default(decoded_size::ITEM_BYTES + name.len(), added_bytes)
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

    /// Clones the default if the size budget allows, and charges its size plus `entry_bytes`.
    fn charged_default(&self, entry_bytes: usize, added_bytes: &mut usize) -> Option<Value> {
        if *added_bytes > WEIGHT_MAX_BYTES {
            return None;
        }
        let default = self.default.as_deref()?;
        *added_bytes += entry_bytes + decoded_size::of_value(default).bytes;
        Some(default.clone())
    }
}
