//! Tests of validation ratcheting for stored objects.

use serde_json::{Value, json};

use super::{container, create_errors, deployment, of, prepared, update_errors};
use crate::validation::Write;

fn with_mount(mut mount: Value) -> Value {
    (mount["name"], mount["mountPath"]) = (json!("v"), json!("/v"));
    let mut pod = container(json!({"volumeMounts": [mount]}));
    pod["spec"]["volumes"] = json!([{"name": "v", "emptyDir": {}}]);
    pod
}

#[test]
fn values_that_a_node_would_ignore_are_rejected() {
    let with = |field: &str, value: Value| {
        let mut pod = container(json!({}));
        pod["spec"][field] = value;
        pod
    };
    let security = |context| with("securityContext", context);
    let propagated = json!({"recursiveReadOnly": "IfPossible", "readOnly": true, "mountPropagation": "HostToContainer"});
    for (pod, cause) in [
        (with_mount(json!({"recursiveReadOnly": "Enabled"})), "when readOnly is true"),
        (with_mount(propagated), "when mountPropagation is None"),
        (with_mount(json!({"recursiveReadOnly": "yes"})), "recursiveReadOnly: Unsupported"),
        (security(json!({"supplementalGroupsPolicy": "strict"})), "GroupsPolicy: Unsupported"),
        (security(json!({"appArmorProfile": {"type": "runtime/default"}})), "type: Unsupported"),
        (container(json!({"securityContext": {"procMount": "default"}})), "procMount: Unsupported"),
        (with("os", json!({"name": "Windows"})), "spec.os: Unsupported"),
    ] {
        let causes = create_errors(of("Pod"), pod);
        assert!(matches!(&causes[..], [one] if one.contains(cause)), "{cause}: {causes:?}");
    }
    for pod in [
        with_mount(json!({"recursiveReadOnly": "Enabled", "readOnly": true})),
        with_mount(json!({"recursiveReadOnly": "Disabled", "bindMountOptions": []})),
        security(json!({"supplementalGroupsPolicy": "Strict"})),
        container(json!({"livenessProbe": {"httpGet": {"port": 80, "protocol": "HTTP1"}}})),
    ] {
        assert_eq!(create_errors(of("Pod"), pod), [""; 0]);
    }
}

#[test]
fn stored_workload_with_rejected_field_still_updates_and_creates_pods() {
    let pod = with_mount(json!({"bindMountOptions": ["noexec"]}));
    let mut stored = deployment(json!({}));
    stored["spec"]["template"]["spec"] = pod["spec"].clone();
    assert_eq!(create_errors(of("Deployment"), stored.clone()).len(), 1);
    assert_eq!(update_errors(of("Deployment"), stored.clone(), deployment(json!({}))).len(), 1);

    let mut changed = stored.clone();
    let containers = changed["spec"]["template"]["spec"]["containers"].as_array_mut().unwrap();
    containers.insert(0, json!({"name": "first", "image": "i"}));
    assert_eq!(update_errors(of("Deployment"), changed, stored), [""; 0]);

    let pod = prepared(of("Pod"), pod);
    for is_from_cluster in [true, false] {
        let write = Write { resource: of("Pod"), part: None, old: None, is_from_cluster };
        assert_eq!(write.validate(&pod).is_ok(), is_from_cluster);
    }
}
