use serde_json::{Value, json};

use crate::kinds;
use crate::schema::{FieldValidation, check};
use crate::validation::create;

/// Returns the invalid fields of `spec` after setting one field path to `value`.
pub(crate) fn invalid_fields(
    kind: &str,
    mut spec: Value,
    field_path: &str,
    value: Value,
) -> Vec<String> {
    *field_path.split('.').fold(&mut spec, |at, field| &mut at[field]) = value;
    let kind = kinds::of_kind("podium.dev", "v1", kind).expect("served");
    let object = json!({"metadata": {"name": "cluster"}, "spec": spec});
    let mut object = check(&kind.kind, object, FieldValidation::Strict).expect("its shape").object;
    kind.rules().set_defaults(&mut object);
    create(&kind.definition, &object).into_iter().map(|cause| cause.field).collect()
}

#[test]
fn identity_provider_rejects_invalid_and_unsupported_fields() {
    let spec = json!({
        "issuer": {"url": "https://id.example.com/realm", "audiences": ["podium"]},
        "claimMappings": {"username": {"claim": "email", "prefix": ""}},
    });
    let refused =
        |field_path, value| invalid_fields("IdentityProvider", spec.clone(), field_path, value);
    assert_eq!(refused("claimMappings.uid.claim", json!("sub")), [""; 0]);
    for (field_path, value, field) in [
        ("issuer.url", json!("http://id.example.com"), ""),
        ("issuer.url", json!("https://me@id.example.com"), ""),
        ("issuer.discoveryURL", json!("https://id.example.com/?a=b"), ""),
        ("issuer.certificateAuthority", json!("AAAA"), ""),
        ("issuer.audiences", json!([]), ""),
        ("issuer.audiences", json!([""]), "issuer.audiences[0]"),
        ("issuer.audiences", json!(["a", "b"]), "issuer.audienceMatchPolicy"),
        ("issuer.egressSelectorType", json!("cluster"), ""),
        ("claimMappings.username.claim", json!(""), ""),
        ("claimMappings.username.prefix", json!("system:node:"), ""),
        ("claimMappings.username.expression", json!("claims.sub"), ""),
        ("claimMappings.groups.claim", json!("groups"), "claimMappings.groups.prefix"),
        ("claimMappings.extra", json!([{"key": "a.b/c", "valueExpression": "'d'"}]), ""),
        (
            "claimValidationRules",
            json!([{"expression": "true"}]),
            "claimValidationRules[0].expression",
        ),
        (
            "claimValidationRules",
            json!([{"claim": "a"}, {"claim": "a"}]),
            "claimValidationRules[1].claim",
        ),
        ("userValidationRules", json!([{"expression": "true"}]), ""),
    ] {
        let field = if field.is_empty() { field_path } else { field };
        assert_eq!(refused(field_path, value), [format!("spec.{field}")]);
    }
}
