//! Workload manifests for scale tests: web server Deployments and Services.

use podium_types::Step;
use podium_types::kind::resources;
use serde_json::{Value, json};

pub const NAMESPACE: &str = "default";
/// The name of a Deployment whose pods the hollow nodes leave Pending.
pub const NEVER_STARTED: &str = "pending";

/// Creates a Deployment. `rules` adds scheduling constraints to its pod spec.
#[must_use]
pub fn deploy(name: &str, replicas: usize, rules: &Value) -> Step {
    let mut spec = json!({"containers": [{
        "name": "web", "image": "registry.example.org/shop/web:1.2.3",
        "ports": [{"containerPort": 8080}],
        "env": [{"name": "MODE", "value": "production"}],
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "256Mi"}},
        "readinessProbe": {"httpGet": {"path": "/", "port": 8080}},
    }]});
    for (field, value) in rules.as_object().into_iter().flatten() {
        spec[field] = value.clone();
    }
    let labels = json!({"app": name});
    let object = json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": name, "namespace": NAMESPACE},
        "spec": {
            "replicas": replicas, "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": spec},
        },
    });
    Step::Create { resource: resources::DEPLOYMENTS, object }
}

/// Returns a required topology spread constraint across nodes.
#[must_use]
pub fn spread(name: &str) -> Value {
    json!({"topologySpreadConstraints": [{
        "maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"app": name}},
    }]})
}

/// Returns a required pod anti-affinity across nodes.
#[must_use]
pub fn apart(name: &str) -> Value {
    json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{
        "topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": name}},
    }]}}})
}

/// Creates a Service for the pods of a Deployment.
#[must_use]
pub fn service(name: &str, deployment: &str) -> Step {
    let object = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "namespace": NAMESPACE},
        "spec": {"selector": {"app": deployment}, "ports": [{"port": 80, "targetPort": 8080}]},
    });
    Step::Create { resource: resources::SERVICES, object }
}

/// Creates a namespace.
#[must_use]
pub fn namespace(name: &str) -> Step {
    let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    Step::Create { resource: resources::NAMESPACES, object }
}

/// Moves a creation request to another namespace.
#[must_use]
pub fn within(namespace: &str, mut step: Step) -> Step {
    if let Step::Create { object, .. } = &mut step {
        object["metadata"]["namespace"] = namespace.into();
    }
    step
}
