//! The field names and types of a kind as one OpenAPI schema without references, for type-checking CEL expressions.

use serde_json::{Map, Value, json};

use super::Schema;
use super::tree::{FieldType, Tree};

impl Schema {
    /// Returns the outline. Fields that may have several types, and recursive ones, are marked as int-or-string, which
    /// CEL reads as `dyn`.
    #[must_use]
    pub fn outline(&self) -> Value {
        describe(self.tree(), self.root(), &mut Vec::new())
    }
}

/// Returns the outline of a type. `ancestors` are the object types that enclose it, which end the recursion.
fn describe(tree: &Tree, shape: &FieldType, ancestors: &mut Vec<usize>) -> Value {
    match shape {
        FieldType::String => json!({"type": "string"}),
        FieldType::Bool => json!({"type": "boolean"}),
        FieldType::Int32 | FieldType::Int64 => json!({"type": "integer"}),
        FieldType::List(item) => json!({"type": "array", "items": describe(tree, item, ancestors)}),
        FieldType::Map(value) => {
            json!({"type": "object", "additionalProperties": describe(tree, value, ancestors)})
        }
        FieldType::Object(index)
            if !ancestors.contains(index) && tree.ty(*index).additional.is_none() =>
        {
            ancestors.push(*index);
            let fields = tree.ty(*index).fields().iter();
            let properties: Map<_, _> = fields
                .map(|field| (field.name.to_string(), describe(tree, &field.shape, ancestors)))
                .collect();
            ancestors.pop();
            json!({"type": "object", "properties": properties})
        }
        _ => json!({"x-kubernetes-int-or-string": true}),
    }
}
