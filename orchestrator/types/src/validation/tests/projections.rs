//! Sources of projected volumes that are about certificates.

use super::*;

/// The fields that speak against a source, from it down. The file `taken` is another source's.
fn wrong(kind: &str, source: &Value) -> Vec<String> {
    let other = json!({"configMap": {"name": "c", "items": [{"key": "k", "path": "taken"}]}});
    let mut pod = container(json!({}));
    pod["spec"]["volumes"] =
        json!([{"name": "v", "projected": {"sources": [{kind: source}, other]}}]);
    let above = format!("spec.volumes[0].projected.sources[0].{kind}");
    let short = |line: &String| {
        line.trim_start_matches(&above).split(": ").take(2).collect::<Vec<_>>().join(": ")
    };
    refused(of("Pod"), pod).iter().map(short).collect()
}

#[test]
fn trust_bundles_are_chosen_by_name_or_by_signer() {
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
        assert_eq!(wrong("clusterTrustBundle", &source), cause.as_slice(), "{source}");
    }
}
