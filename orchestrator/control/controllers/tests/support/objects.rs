//! Objects for tests, as users and nodes would write them.

use podium_types::kind::resources;
use podium_types::{Now, ObjectKey, kinds, object};
use serde_json::{Value, json};

/// The key of an object, derived from its `kind` and metadata.
pub fn key_of(value: &Value) -> ObjectKey {
    let text = |field: &str| value[field].as_str().unwrap_or_default();
    let (group, version) = text("apiVersion").rsplit_once('/').unwrap_or(("", text("apiVersion")));
    let kind = kinds::of_kind(group, version, text("kind"));
    let resource = kind.expect("a kind that is stored").storage_resource().clone();
    object::key_of(resource, value)
}

/// The key of the Namespace with this name.
pub fn namespace_key(name: &str) -> ObjectKey {
    ObjectKey::new(resources::NAMESPACES, "", name)
}

/// The key of the Node with this name.
pub fn node_key(name: &str) -> ObjectKey {
    ObjectKey::new(resources::NODES, "", name)
}

/// The key of the Pod with this namespace and name.
pub fn pod_key(namespace: &str, name: &str) -> ObjectKey {
    ObjectKey::new(resources::PODS, namespace, name)
}

/// The key of the Deployment with this namespace and name.
pub fn deployment_key(namespace: &str, name: &str) -> ObjectKey {
    ObjectKey::new(resources::DEPLOYMENTS, namespace, name)
}

/// The key of the Service with this namespace and name.
pub fn service_key(namespace: &str, name: &str) -> ObjectKey {
    ObjectKey::new(resources::SERVICES, namespace, name)
}

/// Builds a Namespace object with this name.
pub fn namespace(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})
}

/// A Ready node with this CPU capacity in millicores and this pod limit.
pub fn node(name: &str, milli_cpu: u32, pods: u32) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "spec": {},
        "status": {
            "allocatable": {
                "cpu": format!("{milli_cpu}m"), "memory": "8Gi", "pods": pods.to_string(),
            },
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    })
}

/// The spec of a pod with one container that asks for this much CPU.
pub fn pod_spec(image: &str, milli_cpu: u32) -> Value {
    json!({"containers": [{
        "name": "main", "image": image,
        "ports": [{"name": "web", "containerPort": 8080, "protocol": "TCP"}],
        "resources": {"requests": {"cpu": format!("{milli_cpu}m")}},
    }]})
}

/// A pod in `default` with the label `app`.
pub fn pod(name: &str, app: &str, milli_cpu: u32) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": "default", "labels": {"app": app}},
        "spec": pod_spec("image:1", milli_cpu),
    })
}

/// A Deployment in `default` whose pods have the label `app` set to the Deployment's name.
pub fn deployment(name: &str, replicas: i32, image: &str) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {
            "replicas": replicas, "selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}}, "spec": pod_spec(image, 100)},
        },
    })
}

/// A ReplicaSet in `default`, like [`deployment`].
pub fn replica_set(name: &str, replicas: i32) -> Value {
    let mut set = workload("ReplicaSet", name);
    set["spec"]["replicas"] = json!(replicas);
    set
}

/// Like [`deployment`], for another `apps` kind and without `replicas`.
pub fn workload(kind: &str, name: &str) -> Value {
    let mut workload = deployment(name, 1, "image:1");
    workload["kind"] = json!(kind);
    object::ensure_map(&mut workload["spec"]).remove("replicas");
    workload
}

/// A Job in `default`.
pub fn job(name: &str) -> Value {
    let mut pod = pod_spec("image:1", 100);
    pod["restartPolicy"] = json!("Never");
    json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name, "namespace": "default"},
        "spec": {"template": {"spec": pod}},
    })
}

/// A Service in `default` that selects pods by the label `app` and forwards port 80 to their port named `web`.
pub fn service(name: &str, app: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {
            "selector": {"app": app},
            "ports": [{"name": "http", "port": 80, "targetPort": "web", "protocol": "TCP"}],
        },
    })
}

/// The same object in another namespace.
pub fn within(namespace: &str, mut object: Value) -> Value {
    object["metadata"]["namespace"] = json!(namespace);
    object
}

/// A pod status with the given readiness.
pub fn readiness(ready: bool, now: Now) -> Value {
    let status = if ready { "True" } else { "False" };
    json!({"phase": "Running", "conditions": [
        {"type": "PodScheduled", "status": "True", "lastTransitionTime": now.time()},
        {"type": "Ready", "status": status, "lastTransitionTime": now.time()},
    ]})
}
