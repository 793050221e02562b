//! Generic ephemeral volume controller: creates a PVC for each `ephemeral` volume of a pod. The pod owns the PVCs, so
//! they are garbage-collected with it.

use podium_types::{EventRecord, Now, ObjectKey, Severity, Step};
use serde_json::{Value, json};

use super::{Claim, IndexKey};
use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::Typed;
use crate::plan::{Plan, Verb};
use crate::pod::{ClaimUse, Pod};
use crate::workload::ownership::reference_to;

const COMPONENT: &str = "ephemeral-volume-controller";

/// The ephemeral volume controller, keyed by pod.
#[derive(Debug, Clone, Copy, Default)]
pub struct EphemeralClaims;

impl Controller for EphemeralClaims {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let lacks = |pod: &Pod| missing(cache, pod).next().map(|_| (*pod.key).clone());
        if change.key.resource == Claim::RESOURCE && change.after.is_none() {
            return cache
                .by_storage_key::<Pod>(&IndexKey::Uses((*change.key).clone()))
                .filter_map(lacks)
                .collect();
        }
        change.after::<Pod>().and_then(|pod| lacks(pod)).into_iter().collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let Some((object, pod)) = cache.get_with_object::<Pod>(key) else { return Plan::nothing() };
        let create = |claim_use: &ClaimUse| {
            let template = serde_json::from_str(&claim_use.ephemeral.as_ref()?.template).ok()?;
            let mut claim = claim_from(&template, &key.namespace, &claim_use.name);
            claim["metadata"]["ownerReferences"] = json!([reference_to(object)]);
            Some(Step::Create { resource: Claim::RESOURCE, object: claim })
        };
        Plan::from_steps(missing(cache, pod).filter_map(create).collect())
    }

    fn refused(
        &self,
        cache: &Cache,
        key: &ObjectKey,
        _: Verb,
        message: &str,
    ) -> Option<EventRecord> {
        let message = format!("failed to create the PVC of an ephemeral volume: {message}");
        Some(cache.object(key)?.build_event(COMPONENT, Severity::Warning, "FailedBinding", message))
    }
}

fn missing<'a>(cache: &'a Cache, pod: &'a Pod) -> impl Iterator<Item = &'a ClaimUse> {
    let made = pod
        .spec
        .claims
        .iter()
        .filter(move |claim_use| claim_use.ephemeral.is_some() && pod.active());
    made.filter(move |claim_use| {
        cache.named::<Claim>(&pod.key.namespace, &claim_use.name).is_none()
    })
}

/// Builds a PVC from a template.
pub(crate) fn claim_from(template: &Value, namespace: &str, name: &str) -> Value {
    let mut metadata = json!({"name": name, "namespace": namespace});
    for field in ["labels", "annotations"] {
        if let Some(entries) = template["metadata"].get(field) {
            metadata[field] = entries.clone();
        }
    }
    json!({"apiVersion": "v1", "kind": Claim::KIND, "metadata": metadata, "spec": template["spec"]})
}
