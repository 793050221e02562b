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

/// RuntimeClass handlers that Podium accepts: its own runtime and equivalent ones. Any other handler implies a sandbox, and the pod must
/// not run without it.
const HANDLERS: [&str; 4] = ["crun", "podium", "runc", "youki"];

#[derive(Debug)]
pub struct RuntimeClasses;

impl MutatingPlugin for RuntimeClasses {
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
            class(name, review.state)
                .and_then(|class| apply_class(&class, &mut pod["spec"]))
                .map_err(|why| Status::forbidden(&review.resource.names, object::name(pod), &why))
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
            let why = "spec.overhead may only be set by a RuntimeClass";
            Err(Status::forbidden(&review.resource.names, object::name(pod), why))
        })
    }
}

fn class(name: &str, state: &View) -> Result<Value, String> {
    let record = state.get(&ObjectKey::new(resources::RUNTIME_CLASSES, "", name).storage_key());
    let class = record.and_then(|record| serde_json::from_slice::<Value>(&record.value).ok());
    let class = class.ok_or_else(|| format!("pod rejected: RuntimeClass {name:?} not found"))?;
    let handler = str_at(&class, &["handler"]).unwrap_or_default();
    if HANDLERS.contains(&handler) {
        return Ok(class);
    }
    // Unlike other gates, this one also stops controllers: an older node would run the pod without its sandbox.
    let subject = format!("the handler {handler:?} of RuntimeClass {name:?}");
    let requirement = Requirement { subject, since: Version::RUNTIME_HANDLERS };
    VersionGate::default().unmet(state, &[requirement]).map_or(Ok(class), Err)
}

fn apply_class(class: &Value, spec: &mut Value) -> Result<(), String> {
    let overhead = &class["overhead"]["podFixed"];
    if spec.get("overhead").is_some_and(|own| amounts(own) != amounts(overhead)) {
        return Err("spec.overhead does not match the overhead of its RuntimeClass".to_owned());
    }
    if !overhead.is_null() {
        spec["overhead"] = overhead.clone();
    }
    for (label, value) in class["scheduling"]["nodeSelector"].as_object().into_iter().flatten() {
        let own = std::mem::replace(&mut spec["nodeSelector"][label], value.clone());
        if !own.is_null() && own != *value {
            return Err(format!(
                "spec.nodeSelector[{label}] is {own}, but the pod's RuntimeClass requires {value}"
            ));
        }
    }
    let own = list_at(spec, &["tolerations"]);
    let more = list_at(class, &["scheduling", "tolerations"]).iter().filter(|it| !own.contains(it));
    let all: Vec<Value> = own.iter().chain(more).cloned().collect();
    if !all.is_empty() {
        spec["tolerations"] = all.into();
    }
    Ok(())
}
