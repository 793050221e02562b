//! Decodes parts of objects as views, and says what a field of another type means for a route.

use podium_views::{Decode, decode_at};
use serde_json::Value;

use crate::builder::{RouteProblem, truncate_message};

/// Decodes the field at `path` of a Gateway API object. It can have the wrong type if a user has replaced the CRD.
pub(crate) fn decode_field<T: Decode + Default>(
    object: &Value,
    path: &[&str],
) -> Result<T, RouteProblem> {
    decode_at(object, path).map_err(|error| {
        RouteProblem::new("UnsupportedValue", truncate_message(&error.to_string()))
    })
}

/// Decodes the field at `path` of an object of a built-in kind, whose types the API server has checked. If a part does
/// not fit, all of it is left out: a rule without its host would match every request.
pub(crate) fn decode_built_in<T: Decode + Default>(object: &Value, path: &[&str]) -> T {
    decode_at(object, path).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use podium_views::gateway::GatewaySpec;
    use serde_json::json;

    use super::*;

    #[test]
    fn null_and_unknown_fields_are_tolerated_and_wrong_types_are_reported() {
        let decode = |spec: Value| decode_field::<GatewaySpec>(&json!({"spec": spec}), &["spec"]);
        let listeners =
            json!([null, {"port": 80, "hostname": null, "allowedRoutes": null, "future": 1}]);
        let spec = decode(json!({"listeners": listeners, "tls": null})).unwrap();
        assert_eq!(spec.listeners.iter().map(|listener| listener.port).collect::<Vec<_>>(), [80]);
        assert!(decode(Value::Null).unwrap().listeners.is_empty());
        let problem = decode(json!({"listeners": [{"port": "http"}]})).unwrap_err();
        assert!(problem.message.starts_with("spec.listeners[0].port: invalid type"), "{problem}");
    }
}
