//! Namespace controller: default ServiceAccount, root CA publisher and namespace deletion.
//!
//! Each namespace gets the ServiceAccount `default` and the ConfigMap `kube-root-ca.crt`. Both are recreated if
//! deleted, and the ConfigMap's contents are restored.
//!
//! ```text
//!   Active ── delete ──► Terminating ──► pods deleted ──► the rest deleted ──► finalizer `kubernetes` removed ──► gone
//! ```
//!
//! Pods are deleted before the objects that they may use. The API server rejects new objects in a terminating
//! namespace, so each stage terminates. The namespace's conditions report what remains.

use std::time::Duration;

use podium_types::k8s::api::core::v1::{ConfigMap, Namespace, NamespaceStatus};
use podium_types::kind::resources;
use podium_types::{EventRecord, Severity};
use podium_types::{Now, ObjectKey, Propagation, Step};
use serde_json::json;

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::{Object, ROOT_CA, Typed};
use crate::plan::Plan;
use crate::plan::Verb;

mod remaining_content;

const FINALIZER: &str = "kubernetes";
const SERVICE_ACCOUNT: &str = "default";
/// As in Kubernetes, the contents are kept this long. `kubectl delete -f` deletes a file's namespace first, and fails
/// if the file's other objects are already gone.
const DELETION_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Default)]
pub struct NamespaceController {
    /// Contents of `kube-root-ca.crt`; empty for none.
    pub root_ca_pem: String,
}

impl Controller for NamespaceController {
    fn name(&self) -> &'static str {
        "namespace-controller"
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        if change.key.resource == resources::NAMESPACES {
            return vec![(*change.key).clone()];
        }
        let key = ObjectKey::of_namespace(change.key.namespace.clone());
        let is_terminating = cache.object(&key).is_some_and(Object::terminating);
        if is_terminating || is_default_object(&change.key) { vec![key] } else { Vec::new() }
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        match (cache.object(key), cache.get::<Namespace>(key)) {
            (Some(object), Some(namespace)) if object.terminating() => {
                match remaining_delay(namespace, now) {
                    Some(delay) => Plan::wait(delay),
                    None => terminate(cache, object, namespace, now),
                }
            }
            (Some(_), Some(_)) => self.ensure_defaults(cache, &key.name),
            _ => Plan::nothing(),
        }
    }

    fn refused(
        &self,
        cache: &Cache,
        key: &ObjectKey,
        verb: Verb,
        message: &str,
    ) -> Option<EventRecord> {
        let namespace = cache.object(key)?;
        (verb == Verb::Delete).then(|| {
            namespace.build_event(
                self.name(),
                Severity::Warning,
                "ContentDeletionFailed",
                message.to_owned(),
            )
        })
    }

    fn record_rejection(&self, cache: &Cache, refusal: &EventRecord, now: Now) -> Option<Step> {
        let key = refusal.regarding.key.clone();
        let before: &Namespace = cache.get::<Namespace>(&key)?;
        let mut namespace = before.clone();
        let conditions =
            namespace.status.get_or_insert_default().conditions.get_or_insert_default();
        remaining_content::record_failure(conditions, refusal, now);
        let object = podium_types::to_value(&namespace).ok()?;
        (namespace != *before).then_some(Step::Update { key, subresource: Some("status"), object })
    }
}

fn is_default_object(key: &ObjectKey) -> bool {
    (key.resource == resources::SERVICE_ACCOUNTS && key.name == SERVICE_ACCOUNT)
        || (key.resource == resources::CONFIG_MAPS && key.name == ROOT_CA)
}

impl NamespaceController {
    /// Creates the namespace's default ServiceAccount and root CA ConfigMap if they are missing.
    fn ensure_defaults(&self, cache: &Cache, namespace: &str) -> Plan {
        let mut plan = Plan::nothing();
        let account = ObjectKey::new(resources::SERVICE_ACCOUNTS, namespace, SERVICE_ACCOUNT);
        if cache.object(&account).is_none() {
            plan.push(Step::Create {
                resource: resources::SERVICE_ACCOUNTS,
                object: json!({
                    "apiVersion": "v1", "kind": "ServiceAccount",
                    "metadata": {"name": SERVICE_ACCOUNT, "namespace": namespace},
                }),
            });
        }
        if !self.root_ca_pem.is_empty() {
            plan.steps.extend(self.publish_root_ca(cache, namespace));
        }
        plan
    }

    /// Returns the step that creates the namespace's `kube-root-ca.crt` ConfigMap or restores its data, if one is
    /// needed.
    fn publish_root_ca(&self, cache: &Cache, namespace: &str) -> Option<Step> {
        let data = json!({"ca.crt": self.root_ca_pem});
        let key = ObjectKey::new(ConfigMap::RESOURCE, namespace, ROOT_CA);
        let Some(config_map) = cache.get::<ConfigMap>(&key) else {
            return Some(Step::Create {
                resource: ConfigMap::RESOURCE,
                object: json!({
                    "apiVersion": "v1", "kind": "ConfigMap",
                    "metadata": {
                        "name": ROOT_CA, "namespace": namespace,
                        "annotations": {"kubernetes.io/description": DESCRIPTION},
                    },
                    "data": data,
                }),
            });
        };
        let is_up_to_date = config_map
            .data
            .as_ref()
            .is_some_and(|data| data.len() == 1 && data.get("ca.crt") == Some(&self.root_ca_pem));
        let is_terminating = config_map.metadata.deletion_timestamp.is_some();
        if is_up_to_date || is_terminating || config_map.immutable == Some(true) {
            return None;
        }
        let mut object = (**config_map).clone();
        object.data = podium_types::from_value(&data).ok();
        let object = podium_types::to_value(&object).ok()?;
        Some(Step::Update { key, subresource: None, object })
    }
}

const DESCRIPTION: &str =
    "The certificate authority that signs the API's serving certificate, for clients in pods.";

/// Returns the rest of [`DELETION_DELAY`]. A deletion time far in the future comes from a wrong clock, and causes no
/// delay.
fn remaining_delay(namespace: &Namespace, now: Now) -> Option<Duration> {
    let deleted = namespace.metadata.deletion_timestamp.as_ref()?.0;
    let end = deleted.checked_add(DELETION_DELAY).ok()?;
    let remaining = Duration::try_from(end.duration_since(now.wall)).ok()?;
    (!remaining.is_zero() && remaining <= DELETION_DELAY.saturating_mul(2)).then_some(remaining)
}

/// Deletes a terminating namespace's pods, or its other objects once no pod is left. Removes the finalizer when the
/// namespace is empty, and reports the remaining content until then.
fn terminate(cache: &Cache, object: &Object, namespace: &Namespace, now: Now) -> Plan {
    let mut plan = Plan::nothing();
    let content: Vec<&Object> = cache.namespace_objects(&object.key.name).collect();
    let is_pod = |object: &&Object| object.key.resource == resources::PODS;
    let has_pods = content.iter().any(is_pod);
    for object in content.iter().filter(|object| is_pod(object) || !has_pods) {
        if !object.terminating() {
            plan.push(Step::Delete {
                key: (*object.key).clone(),
                uid: object.uid().to_owned(),
                grace_seconds: None,
                propagation: Propagation::Background,
            });
        }
    }
    let finalizers = namespace.spec.as_ref().and_then(|spec| spec.finalizers.as_deref());
    let has_finalizer =
        finalizers.unwrap_or_default().iter().any(|finalizer| finalizer == FINALIZER);
    if content.is_empty() && has_finalizer {
        plan.steps.extend(finalize(object, namespace));
    } else {
        plan.steps.extend(update_status(object, namespace, &content, now));
    }
    plan
}

fn finalize(object: &Object, namespace: &Namespace) -> Option<Step> {
    let mut namespace = namespace.clone();
    if let Some(finalizers) = namespace.spec.as_mut().and_then(|spec| spec.finalizers.as_mut()) {
        finalizers.retain(|finalizer| finalizer != FINALIZER);
    }
    let value = podium_types::to_value(&namespace).ok()?;
    let key = (*object.key).clone();
    Some(Step::Update { key, subresource: Some("finalize"), object: value })
}

fn update_status(
    object: &Object,
    namespace: &Namespace,
    content: &[&Object],
    now: Now,
) -> Option<Step> {
    let before = namespace.status.clone().unwrap_or_default();
    let conditions = remaining_content::conditions(before.conditions.as_deref(), content, now);
    let status =
        NamespaceStatus { conditions: Some(conditions), phase: Some("Terminating".to_owned()) };
    if status == before {
        return None;
    }
    let mut namespace = namespace.clone();
    namespace.status = Some(status);
    let value = podium_types::to_value(&namespace).ok()?;
    let key = (*object.key).clone();
    Some(Step::Update { key, subresource: Some("status"), object: value })
}
