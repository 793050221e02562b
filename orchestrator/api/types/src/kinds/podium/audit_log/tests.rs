use serde_json::json;

use crate::kinds::podium::identity_provider::tests::invalid_fields;

#[test]
fn audit_log_validation_names_the_invalid_field() {
    let policy = json!({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [{"level": "Metadata"}]});
    let spec = json!({"policy": policy, "machineLog": true});
    let refused = |place, value| invalid_fields("AuditLog", spec.clone(), place, value);
    assert_eq!(refused("file", json!({})), [""; 0]);
    for (place, value, field) in [
        ("machineLog", json!(false), "spec"),
        ("file.maxBackups", json!(0), "spec.file.maxBackups"),
        ("webhook", json!({}), "spec.webhook.clientConfig"),
        ("webhook.clientConfig.url", json!("http://a"), "spec.webhook.clientConfig.url"),
        (
            "webhook.clientConfig.service.name",
            json!("a"),
            "spec.webhook.clientConfig.service.namespace",
        ),
        ("policy.rules", json!([]), "spec.policy.rules"),
        ("policy.omitStages", json!(["Received"]), "spec.policy.omitStages[0]"),
    ] {
        assert_eq!(refused(place, value), [field]);
    }
    for (rule, field) in [
        (json!({}), "level"),
        (json!({"level": "All"}), "level"),
        (json!({"level": "None", "nonResourceURLs": ["*", "/a*", "/a/*/b"]}), "nonResourceURLs[2]"),
        (
            json!({"level": "None", "nonResourceURLs": ["/a"], "namespaces": [""]}),
            "nonResourceURLs",
        ),
        (json!({"level": "None", "resources": [{"group": "apps/v1"}]}), "resources[0].group"),
        (
            json!({"level": "None", "resources": [{"resourceNames": ["a"]}]}),
            "resources[0].resources",
        ),
    ] {
        assert_eq!(
            refused("policy.rules", json!([rule])),
            [format!("spec.policy.rules[0].{field}")]
        );
    }
}
