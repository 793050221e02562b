//! What the operator installs.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, Patch};
use kube::{Api, Client};
use serde_json::{Value, json};

use crate::{NAME, NAMESPACE, as_itself};

const ADMISSION: &str = "admissionregistration.k8s.io";
const CALLED: &str = "kettles.example.org";

/// With these authorities, in PEM.
pub async fn apply(client: &Client, stored: &str, bundle: &str) -> anyhow::Result<()> {
    let at = |path: &str| {
        let service = json!({"namespace": NAMESPACE, "name": NAME, "path": path});
        json!({"service": service, "caBundle": STANDARD.encode(bundle)})
    };
    // Both know `v1` alone, and see what comes as `v2` converted.
    let webhooks = |path: &str| {
        let rule = json!({
            "apiGroups": ["example.org"], "apiVersions": ["v1"], "resources": ["kettles"], "operations": ["CREATE", "UPDATE"],
        });
        json!({"webhooks": [{
            "name": CALLED, "clientConfig": at(path), "rules": [rule], "sideEffects": "None", "admissionReviewVersions": ["v1"],
        }]})
    };
    for (group, kind, mut object) in [
        (ADMISSION, "MutatingWebhookConfiguration", webhooks("/complete")),
        (ADMISSION, "ValidatingWebhookConfiguration", webhooks("/judge")),
        ("apiextensions.k8s.io", "CustomResourceDefinition", definition(stored, &at("/convert"))),
    ] {
        object["apiVersion"] = json!(format!("{group}/v1"));
        object["kind"] = json!(kind);
        object["metadata"] = json!({"name": CALLED});
        let kind = ApiResource::from_gvk(&GroupVersionKind::gvk(group, "v1", kind));
        let all = Api::<DynamicObject>::all_with(client.clone(), &kind);
        all.patch(CALLED, &as_itself(), &Patch::Apply(object)).await?;
    }
    Ok(())
}

fn definition(stored: &str, converter: &Value) -> Value {
    let version = |name: &str, field: &str, most: u32| {
        let rule = json!({"rule": format!("self.{field} <= {most}"), "message": "no kettle is that large"});
        let spec = json!({
            "type": "object", "required": [field], "properties": {field: {"type": "integer"}}, "x-kubernetes-validations": [rule],
        });
        let status = json!({"type": "object", "properties": {"boiled": {"type": "integer"}}});
        json!({
            "name": name, "served": true, "storage": name == stored, "subresources": {"status": {}},
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec, "status": status}}},
            "additionalPrinterColumns": [{"name": "Boiled", "type": "integer", "jsonPath": ".status.boiled"}],
        })
    };
    json!({"spec": {
        "group": "example.org", "scope": "Namespaced", "names": {"plural": "kettles", "kind": "Kettle"},
        "versions": [version("v1", "litres", 10_000), version("v2", "millilitres", 10_000_000)],
        "conversion": {"strategy": "Webhook", "webhook": {"clientConfig": converter, "conversionReviewVersions": ["v1"]}},
    }})
}
