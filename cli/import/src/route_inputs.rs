//! The Secrets and ConfigMaps that Ingresses take from other namespaces. ingress-nginx needs no grant for them. Does no
//! I/O.

use podium_restore::Objects;
use podium_types::gateway::annotations::find_nginx;
use podium_types::gateway::{GROUP, INGRESS_INPUTS, REFERENCE_GRANTS, class, is_gateway_secret};
use podium_types::{ObjectKey, namespace};
use serde_json::json;

use crate::classes::Takeover;
use crate::findings::{Findings, Verdict};
use crate::source::Contents;

/// Adds to the import what the classes that the gateway takes over need: their default certificates, and the objects in
/// other namespaces that their Ingresses name in annotations. Each of the latter gets a ReferenceGrant.
pub(crate) fn add_all(
    contents: &mut Contents,
    existing: &Objects,
    takeovers: &[Takeover],
    findings: &mut Findings,
) {
    for takeover in takeovers {
        let certificate =
            contents.objects.get(&takeover.class).and_then(class::find_default_certificate);
        if let Some(key) = certificate.filter(|key| !existing.contains_key(key)) {
            select(contents, &key, findings);
        }
        for route in &takeover.routes {
            for (resource, annotation) in INGRESS_INPUTS {
                let reference = find_nginx(&contents.objects[route], annotation)
                    .and_then(|value| value.split_once('/'));
                let Some((namespace, name)) =
                    reference.filter(|(namespace, _)| *namespace != route.namespace)
                else {
                    continue;
                };
                let key = ObjectKey::new(resource, namespace, name);
                select(contents, &key, findings);
                grant(contents, &key, &route.namespace, findings);
            }
        }
    }
}

/// Selects a Secret of `kube-system`. The user can name any other namespace.
fn select(contents: &mut Contents, key: &ObjectKey, findings: &mut Findings) {
    if key.namespace == namespace::SYSTEM && contents.others.get(key).is_some_and(is_gateway_secret)
    {
        contents.objects.extend(contents.others.remove_entry(key));
        findings.add(
            Verdict::Changed,
            key,
            "it is copied for the imported Ingresses, and nothing here renews it",
        );
    }
}

/// Adds a ReferenceGrant that lets the Ingresses in `namespace` use `input`, or reports that `input` is not imported.
fn grant(contents: &mut Contents, input: &ObjectKey, namespace: &str, findings: &mut Findings) {
    let Some(object) = contents.objects.get(input) else {
        return findings.add(
            Verdict::NotCopied,
            input,
            format!("an Ingress in {namespace} uses it; add {} to the command", input.namespace),
        );
    };
    let key = ObjectKey::new(
        REFERENCE_GRANTS,
        &input.namespace,
        format!("{namespace}.{}.{}", input.resource.resource, input.name),
    );
    let grant = json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "ReferenceGrant",
        "metadata": {"name": key.name, "namespace": key.namespace, "uid": format!("import-{}-{}", key.namespace, key.name)},
        "spec": {
            "from": [{"group": "networking.k8s.io", "kind": "Ingress", "namespace": namespace}],
            "to": [{"group": "", "kind": object["kind"], "name": input.name}],
        },
    });
    findings.add(
        Verdict::Changed,
        input,
        format!("a new ReferenceGrant lets the Ingresses in {namespace} use it"),
    );
    contents.objects.insert(key, grant);
}
