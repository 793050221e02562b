//! Validation tests for the clusterTrustBundle and podCertificate projected volume sources.

use super::*;

/// Returns a source's invalid fields, relative to the source. Another source already uses the file `taken`.
fn invalid_fields(kind: &str, source: &Value) -> Vec<String> {
    let other = json!({"configMap": {"name": "c", "items": [{"key": "k", "path": "taken"}]}});
    let mut pod = container(json!({}));
    pod["spec"]["volumes"] =
        json!([{"name": "v", "projected": {"sources": [{kind: source}, other]}}]);
    let above = format!("spec.volumes[0].projected.sources[0].{kind}");
    let short = |line: &String| {
        line.trim_start_matches(&above).split(": ").take(2).collect::<Vec<_>>().join(": ")
    };
    create_errors(of("Pod"), pod).iter().map(short).collect()
}

#[test]
fn trust_bundle_source_selects_by_name_or_signer() {
    for (source, cause) in [
        (json!({"name": "a.b:c:v1", "path": "p"}), None),
        (json!({"signerName": "a.b/c", "labelSelector": {}, "optional": true, "path": "p"}), None),
        (json!({"path": "p"}), Some(": Required value")),
        (json!({"name": "n", "signerName": "a.b/c", "path": "p"}), Some(": Forbidden")),
        (json!({"name": "a:b", "path": "p"}), Some(".name: Invalid value")),
        (json!({"name": "n", "labelSelector": {}, "path": "p"}), Some(".labelSelector: Forbidden")),
        (json!({"signerName": "me", "path": "p"}), Some(".signerName: Invalid value")),
        (json!({"name": "n", "path": "../p"}), Some(".path: Invalid value")),
        (json!({"name": "n", "path": "taken"}), Some(".path: Duplicate value")),
        (json!({"name": "n", "path": "p", "user": 7}), Some(".user: Forbidden")),
    ] {
        assert_eq!(invalid_fields("clusterTrustBundle", &source), cause.as_slice(), "{source}");
    }
}

#[test]
fn pod_certificate_requires_signer_supported_key_type_and_path() {
    for (more, cause) in [
        (json!({"credentialBundlePath": "b", "certificateChainPath": "c"}), None),
        (json!({"maxExpirationSeconds": 7_862_400, "userAnnotations": {"a.b/c": "d"}}), None),
        (json!({"keyPath": ""}), Some(": Required value")),
        (json!({"keyPath": "taken"}), Some(".keyPath: Duplicate value")),
        (json!({"credentialBundlePath": "/b"}), Some(".credentialBundlePath: Invalid value")),
        (json!({"keyType": "RSA4096"}), Some(".keyType: Forbidden")),
        (json!({"keyType": "ECDSAP521"}), Some(".keyType: Forbidden")),
        (json!({"keyType": "DSA"}), Some(".keyType: Unsupported value")),
        (json!({"signerName": ""}), Some(".signerName: Required value")),
        (json!({"userAnnotations": {"c": "d"}}), Some(".userAnnotations: Invalid value")),
        (
            json!({"signerName": "kubernetes.io/a", "maxExpirationSeconds": 86401}),
            Some(".maxExpirationSeconds: Invalid value"),
        ),
        (json!({"user": 7}), Some(".user: Forbidden")),
    ] {
        let mut source = json!({"signerName": "a.b/c", "keyType": "ED25519", "keyPath": "k"});
        for (field, value) in more.as_object().expect("fields") {
            source[field] = value.clone();
        }
        assert_eq!(invalid_fields("podCertificate", &source), cause.as_slice(), "{source}");
    }
}
