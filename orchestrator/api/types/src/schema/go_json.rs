//! Adds the fields that Go serializes even when they are unset, such as `"lastTimestamp":null` and `"metadata":{}`.
//! Untyped clients index into them. They are added to responses and not stored, which also covers the objects of
//! earlier releases.

use super::Schema;
use super::tree::{Field, FieldType, Tree, Type};
use crate::canonical::value_length;

/// Tracks which of a struct's always serialized fields have not occurred. No built-in type has more than 64 of them.
#[derive(Debug, Clone, Copy)]
pub struct UnsetFields<'a> {
    ty: Option<&'a Type>,
    seen: u64,
}

impl<'a> UnsetFields<'a> {
    pub(super) fn new(ty: Option<&'a Type>) -> Self {
        Self { ty, seen: 0 }
    }

    pub fn remove(&mut self, name: &str) {
        if let Some(position) =
            self.ty.and_then(|ty| ty.always_serialized().position(|field| field.name == name))
        {
            self.seen |= 1 << position;
        }
    }

    pub fn names(self) -> impl Iterator<Item = &'a str> {
        self.fields().map(|field| &*field.name)
    }

    fn fields(self) -> impl Iterator<Item = &'a Field> {
        let fields = self.ty.into_iter().flat_map(Type::always_serialized).enumerate();
        fields.filter(move |(position, _)| self.seen & (1 << position) == 0).map(|(_, field)| field)
    }
}

/// Completes an object's JSON, which has no whitespace. Returns `None` if Kubernetes has no Go type for the schema.
#[must_use]
pub fn add_zero_values(schema: &Schema, json: &[u8]) -> Option<Vec<u8>> {
    if schema.is_custom() || !schema.definition().starts_with("io.k8s.") {
        return None;
    }
    let mut copier = Copier {
        tree: schema.tree(),
        is_stored: !["Review", "Metrics"]
            .iter()
            .any(|suffix| schema.definition().ends_with(suffix)),
        rest: str::from_utf8(json).ok()?,
        output: String::with_capacity(json.len() + 128),
    };
    copier.copy_value(schema.root())?;
    Some(copier.output.into_bytes())
}

struct Copier<'a> {
    /// Whether Kubernetes stores objects of this kind.
    is_stored: bool,
    tree: &'a Tree,
    rest: &'a str,
    output: String,
}

impl<'a> Copier<'a> {
    /// Copies the next value from the input to the output, and completes the structs in it. Returns `None` if the input
    /// is malformed.
    fn copy_value(&mut self, shape: &FieldType) -> Option<()> {
        match shape {
            FieldType::Object(index) if self.copy_if('{') => {
                self.copy_struct(self.tree.ty(*index))?;
            }
            FieldType::List(item) if self.copy_if('[') => {
                while !self.copy_if(']') {
                    self.copy_value(item)?;
                    self.copy_if(',');
                }
            }
            FieldType::Map(item) if matches!(**item, FieldType::Object(_)) && self.copy_if('{') => {
                while !self.copy_if('}') {
                    self.copy_key()?;
                    self.copy_value(item)?;
                    self.copy_if(',');
                }
            }
            _ => {
                self.copy_verbatim()?;
            }
        }
        Some(())
    }

    /// Copies the fields of a struct after its opening brace, and appends the always serialized ones that it lacks.
    fn copy_struct(&mut self, ty: &Type) -> Option<()> {
        let mut unset = UnsetFields::new(Some(ty));
        while !self.rest.starts_with('}') {
            let name = self.copy_key()?;
            unset.remove(name);
            let field = ty.field(name);
            match self.rest.strip_prefix("[]") {
                // kube-apiserver stores protobuf, which has no empty lists.
                Some(rest)
                    if self.is_stored && field.is_some_and(Field::is_always_serialized_list) =>
                {
                    self.rest = rest;
                    self.output.push_str("null");
                }
                _ => self.copy_value(field.map_or(&FieldType::Any, |field| &field.shape))?,
            }
            self.copy_if(',');
        }
        self.write_zero_values(unset);
        self.copy_if('}').then_some(())
    }

    fn write_zero_values(&mut self, unset: UnsetFields<'_>) {
        for field in unset.fields() {
            let separator = if self.output.ends_with('{') { "" } else { "," };
            self.output.extend([separator, "\"", &field.name, "\":"]);
            match field.shape {
                FieldType::Object(index) if !field.wire.is_nullable => {
                    self.output.push('{');
                    self.write_zero_values(UnsetFields::new(Some(self.tree.ty(index))));
                    self.output.push('}');
                }
                _ => self.output.push_str(field.zero_json()),
            }
        }
    }

    fn copy_key(&mut self) -> Option<&'a str> {
        let quoted = self.copy_verbatim()?;
        self.copy_if(':').then(|| quoted.trim_matches('"'))
    }

    fn copy_verbatim(&mut self) -> Option<&'a str> {
        let (value, rest) = self.rest.split_at_checked(value_length(self.rest.as_bytes())?)?;
        self.rest = rest;
        self.output.push_str(value);
        Some(value)
    }

    fn copy_if(&mut self, delimiter: char) -> bool {
        let Some(rest) = self.rest.strip_prefix(delimiter) else { return false };
        self.rest = rest;
        self.output.push(delimiter);
        true
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn unset_fields_get_their_zero_values() {
        let complete = |definition: &str, object: Value| -> Value {
            let schema = Schema::built_in(format!("io.k8s.api.{definition}"));
            serde_json::from_slice(
                &add_zero_values(&schema, object.to_string().as_bytes()).unwrap(),
            )
            .unwrap()
        };
        assert_eq!(
            complete("core.v1.Event", json!({"message": "{\"", "newer": [{}]})),
            json!({"message": "{\"", "newer": [{}], "metadata": {}, "involvedObject": {}, "source": {}, "eventTime": null,
                "firstTimestamp": null, "lastTimestamp": null, "reportingComponent": "", "reportingInstance": ""})
        );
        assert_eq!(
            complete("apps.v1.ReplicaSet", json!({"status": {"conditions": [{"type": "A"}]}})),
            json!({"metadata": {}, "spec": {"selector": null, "template": {"metadata": {}, "spec": {"containers": null}}},
                "status": {"replicas": 0, "conditions": [{"type": "A", "status": "", "lastTransitionTime": null}]}})
        );
    }
}
