//! Decodes parts of JSON objects into structs. Unknown fields are ignored, and null counts as absent.

use podium_types::object;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::builder::{RouteProblem, truncate_message};

/// Decodes the field at `path` of a Gateway API object. It can have the wrong type if a user has replaced the CRD.
pub(crate) fn decode_field<T: DeserializeOwned + Default>(
    object: &Value,
    path: &[&str],
) -> Result<T, RouteProblem> {
    let field = object::at(object, path);
    if field.is_null() {
        return Ok(T::default());
    }
    T::deserialize(field).or_else(|_| T::deserialize(&remove_nulls(field))).map_err(|error| {
        RouteProblem::new(
            "UnsupportedValue",
            truncate_message(&format!("{}: {error}", path.join("."))),
        )
    })
}

/// Decodes the field at `path` of an object of a built-in kind. The API server has checked its types, so the default is
/// used only if it is absent.
pub(crate) fn decode_built_in<T: DeserializeOwned + Default>(object: &Value, path: &[&str]) -> T {
    decode_field(object, path).unwrap_or_default()
}

fn remove_nulls(value: &Value) -> Value {
    match value {
        Value::Object(fields) => fields
            .iter()
            .filter(|(_, field)| !field.is_null())
            .map(|(name, field)| (name.clone(), remove_nulls(field)))
            .collect(),
        Value::Array(items) => {
            items.iter().filter(|item| !item.is_null()).map(remove_nulls).collect()
        }
        _ => value.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::gateway::spec::GatewaySpec;

    #[test]
    fn null_and_unknown_fields_are_tolerated_and_wrong_types_are_reported() {
        let decode = |spec: Value| decode_field::<GatewaySpec>(&json!({"spec": spec}), &["spec"]);
        let listeners =
            json!([null, {"port": 80, "hostname": null, "allowedRoutes": null, "future": 1}]);
        let spec = decode(json!({"listeners": listeners, "tls": null})).unwrap();
        assert_eq!(spec.listeners.iter().map(|listener| listener.port).collect::<Vec<_>>(), [80]);
        assert!(decode(Value::Null).unwrap().listeners.is_empty());
        let problem = decode(json!({"listeners": [{"port": "http"}]})).unwrap_err();
        assert!(problem.message.starts_with("spec: invalid type"), "{problem}");
    }
}
