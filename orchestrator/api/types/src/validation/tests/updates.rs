//! Golden tests of validation errors on update.

use serde_json::{Value, json};

use super::{container, deployment, pod, service, update_errors};
use crate::resource::of;

#[test]
fn immutable_field_changes_are_rejected() {
    let old = container(json!({}));
    let mut image = old.clone();
    image["spec"]["containers"][0]["image"] = json!("j:2");
    assert_eq!(update_errors(of("Pod"), image, old.clone()), Vec::<String>::new());
    let changed = container(json!({"command": ["x"], "env": [{"name": "A", "value": "b"}]}));
    let lines = update_errors(of("Pod"), changed, old.clone());
    assert!(lines[0].starts_with("spec: Forbidden: pod updates may not change fields other than `spec.containers[*].image`"), "{lines:?}");
    assert!(
        lines[0].ends_with("changed: spec.containers[0].command, spec.containers[0].env"),
        "{lines:?}"
    );
    let added =
        pod(json!({"containers": [{"name": "c", "image": "i:1"}, {"name": "d", "image": "i:1"}]}));
    assert_eq!(
        update_errors(of("Pod"), added, old),
        ["spec.containers: Forbidden: pod updates may not add or remove containers"]
    );

    let other = deployment(
        json!({"selector": {"matchLabels": {"c": "d"}}, "template": {"metadata": {"labels": {"a": "b", "c": "d"}}, "spec": {"containers": [{"name": "c", "image": "i:1"}]}}}),
    );
    assert_eq!(
        update_errors(of("Deployment"), other, deployment(json!({}))),
        [r#"spec.selector: Invalid value: {"matchLabels":{"c":"d"}}: field is immutable"#]
    );

    let address = |address: &str| {
        service(json!({"clusterIP": address, "clusterIPs": [address], "ports": [{"port": 1}]}))
    };
    assert_eq!(
        update_errors(of("Service"), address("None"), address("10.96.0.5")),
        [r#"spec.clusterIPs[0]: Invalid value: ["None"]: may not change once set"#]
    );

    let fixed = |value: &str| json!({"metadata": {"name": "c", "namespace": "n"}, "immutable": true, "data": {"a": value}});
    assert_eq!(
        update_errors(of("ConfigMap"), fixed("2"), fixed("1")),
        ["data: Forbidden: field is immutable when `immutable` is set"]
    );
    let revision = |image: &str| json!({"metadata": {"name": "c", "namespace": "n"}, "revision": 1, "data": {"image": image}});
    assert_eq!(
        update_errors(of("ControllerRevision"), revision("b"), revision("a")),
        [r#"data: Invalid value: {"image":"b"}: field is immutable"#]
    );
    let typed = |kind: &str| json!({"metadata": {"name": "c", "namespace": "n"}, "type": kind});
    assert_eq!(
        update_errors(of("Secret"), typed("b"), typed("a")),
        [r#"type: Invalid value: "b": field is immutable"#]
    );
}

#[test]
fn go_zero_value_differences_are_not_changes() {
    let old = container(json!({
        "args": [], "env": [{"name": "A", "value": ""}], "stdin": false,
        "securityContext": {"runAsUser": 0},
    }));
    let mut new = container(json!({
        "env": [{"name": "A"}], "resources": {},
        "securityContext": {"runAsUser": 0},
    }));
    assert_eq!(update_errors(of("Pod"), new.clone(), old.clone()), Vec::<String>::new());
    new["spec"]["containers"][0]["securityContext"] = json!({});
    let lines = update_errors(of("Pod"), new, old);
    assert!(
        lines[0].ends_with("changed: spec.containers[0].securityContext.runAsUser"),
        "{lines:?}"
    );
}

#[test]
fn terminating_object_rejects_new_finalizers() {
    let terminating = |finalizers: Value| json!({"metadata": {"name": "c", "namespace": "n", "deletionTimestamp": "2026-11-21T10:00:00Z", "finalizers": finalizers}});
    assert_eq!(
        update_errors(
            of("ConfigMap"),
            terminating(json!(["a.b/c", "a.b/d"])),
            terminating(json!(["a.b/c"]))
        ),
        [
            r#"metadata.finalizers: Forbidden: no new finalizers can be added if the object is being deleted, found new finalizers []string{"a.b/d"}"#
        ]
    );
    assert_eq!(
        update_errors(of("ConfigMap"), terminating(json!([])), terminating(json!(["a.b/c"]))),
        Vec::<String>::new()
    );
}
