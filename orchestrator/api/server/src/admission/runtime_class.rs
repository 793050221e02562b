//! RuntimeClass admission plugin. Applies the class's overhead and scheduling constraints to pods.

use futures::future::BoxFuture;
use podium_store::View;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::object::{self, list_at, str_at};
use podium_types::requirements::amounts;
use podium_types::version_gate::{Requirement, Version};
use serde_json::Value;

use super::{AdmissionRequest, MutatingPlugin, ValidatingPlugin, VersionGate};
use crate::status::Status;

/// RuntimeClass handlers that Podium accepts: its own runtime and equivalent ones. Any other handler implies a sandbox,
/// and the pod must not run without it.
const HANDLERS: [&str; 4] = ["crun", "podium", "runc", "youki"];

#[derive(Debug)]
pub struct RuntimeClasses;

/// Why a pod cannot use its RuntimeClass.
#[derive(Debug, thiserror::Error)]
enum RuntimeClassError {
    #[error("pod rejected: RuntimeClass {0:?} not found")]
    NotFound(String),
    /// A machine's release does not support the handler. The text is the version gate's.
    #[error("{0}")]
    UnsupportedHandler(String),
    #[error("spec.overhead does not match the overhead of its RuntimeClass")]
    OverheadConflict,
    #[error(
        "spec.nodeSelector[{label}] is {specified}, but the pod's RuntimeClass requires {required}"
    )]
    SelectorConflict { label: String, specified: Value, required: Value },
}

impl MutatingPlugin for RuntimeClasses {
    /// Applies a new pod's RuntimeClass, and rejects the pod if the class is missing, unsupported or in conflict with
    /// it.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        pod: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let name = str_at(pod, &["spec", "runtimeClassName"]).unwrap_or_default();
            if !review.creates(&resources::PODS) || name.is_empty() {
                return Ok(());
            }
            find_class(name, review.state)
                .and_then(|class| apply_class(&class, &mut pod["spec"]))
                .map_err(|error| {
                    Status::forbidden(&review.resource.names, object::name(pod), &error.to_string())
                })
        })
    }
}

impl ValidatingPlugin for RuntimeClasses {
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        pod: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            // A stored template may have an overhead without a class, and must still yield pods.
            if !review.creates(&resources::PODS) || review.user.is_cluster() {
                return Ok(());
            }
            let name = str_at(pod, &["spec", "runtimeClassName"]).unwrap_or_default();
            if !name.is_empty() || amounts(&pod["spec"]["overhead"]).is_empty() {
                return Ok(());
            }
            let detail = "spec.overhead may only be set by a RuntimeClass";
            Err(Status::forbidden(&review.resource.names, object::name(pod), detail))
        })
    }
}

/// Returns the RuntimeClass, provided that every machine supports its handler.
fn find_class(name: &str, state: &View) -> Result<Value, RuntimeClassError> {
    let record = state.get(&ObjectKey::new(resources::RUNTIME_CLASSES, "", name).storage_key());
    let class = record.and_then(|record| serde_json::from_slice::<Value>(&record.value).ok());
    let class = class.ok_or_else(|| RuntimeClassError::NotFound(name.to_owned()))?;
    let handler = str_at(&class, &["handler"]).unwrap_or_default();
    if HANDLERS.contains(&handler) {
        return Ok(class);
    }
    // Unlike other gates, this one also stops controllers: an older node would run the pod without its sandbox.
    let subject = format!("the handler {handler:?} of RuntimeClass {name:?}");
    let requirement = Requirement { subject, since: Version::RUNTIME_HANDLERS };
    match VersionGate::default().describe_unmet(state, &[requirement]) {
        Some(message) => Err(RuntimeClassError::UnsupportedHandler(message)),
        None => Ok(class),
    }
}

/// Merges a RuntimeClass's overhead, node selector and tolerations into a pod spec.
fn apply_class(class: &Value, spec: &mut Value) -> Result<(), RuntimeClassError> {
    let overhead = &class["overhead"]["podFixed"];
    if spec.get("overhead").is_some_and(|specified| amounts(specified) != amounts(overhead)) {
        return Err(RuntimeClassError::OverheadConflict);
    }
    if !overhead.is_null() {
        spec["overhead"] = overhead.clone();
    }
    for (label, value) in class["scheduling"]["nodeSelector"].as_object().into_iter().flatten() {
        let specified = std::mem::replace(&mut spec["nodeSelector"][label], value.clone());
        if !specified.is_null() && specified != *value {
            return Err(RuntimeClassError::SelectorConflict {
                label: label.clone(),
                specified,
                required: value.clone(),
            });
        }
    }
    let specified = list_at(spec, &["tolerations"]);
    let added = list_at(class, &["scheduling", "tolerations"])
        .iter()
        .filter(|toleration| !specified.contains(toleration));
    let tolerations: Vec<Value> = specified.iter().chain(added).cloned().collect();
    if !tolerations.is_empty() {
        spec["tolerations"] = tolerations.into();
    }
    Ok(())
}
