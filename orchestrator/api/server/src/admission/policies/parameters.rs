//! Resolution of an admission policy binding's `paramRef` into `params` objects.

use std::sync::Arc;

use podium_types::resource::Verb;
use podium_types::{LabelSelector, Resource};
use serde_json::Value;

use super::{BoundPolicy, text};
use crate::admission::AdmissionRequest;
use crate::authentication::{MASTERS, User};
use crate::pipeline::{ListOptions, Pipeline, ReadOptions, ServedObject, Target};
use crate::status::Status;

/// Maximum number of parameter objects. The policy runs once for each, and tenants may be able to create them.
const PARAMETERS_MAX: usize = 256;

/// Returns the stored resource that a `paramKind` refers to.
pub(super) fn resource_of(pipeline: &Pipeline, kind: &Value) -> Option<Arc<Resource>> {
    let is_named = |it: &&Arc<Resource>| {
        it.kind.api_version() == text(kind, "apiVersion")
            && it.kind.name == text(kind, "kind")
            && it.has(Verb::Watch)
    };
    pipeline.resources().all().find(is_named).cloned()
}

/// Returns the parameters to evaluate the policy with: a single null if it takes none, or an empty list if optional parameters are missing.
pub(super) async fn of(
    bound: &BoundPolicy,
    review: AdmissionRequest<'_>,
) -> Result<Vec<Value>, String> {
    let (kind, reference) = (&bound.policy.spec["paramKind"], &bound.binding.spec["paramRef"]);
    if kind.is_null() {
        return Ok(vec![Value::Null]);
    }
    let Some(resource) = resource_of(review.pipeline, kind) else {
        let kind = format!("{}, Kind={}", text(kind, "apiVersion"), text(kind, "kind"));
        return Err(format!(
            "failed to configure policy: failed to find resource referenced by paramKind: '{kind}'"
        ));
    };
    if reference.is_null() {
        return Ok(vec![Value::Null]);
    }
    let found = referred(review, resource, reference).await;
    found.map_err(|why| format!("failed to configure binding: {why}"))
}

async fn referred(
    review: AdmissionRequest<'_>,
    resource: Arc<Resource>,
    reference: &Value,
) -> Result<Vec<Value>, String> {
    let namespace = match (resource.namespaced(), text(reference, "namespace")) {
        (true, "") if review.namespace.is_empty() => {
            return Err("cannot use namespaced paramRef in policy binding that matches cluster-scoped resources".into());
        }
        (true, "") => review.namespace,
        (true, named) | (false, named @ "") => named,
        (false, _) => {
            return Err(
                "paramRef.namespace must not be provided for a cluster-scoped `paramKind`".into()
            );
        }
    };
    let target =
        Target { name: text(reference, "name"), ..Target::collection(resource, namespace) };
    let found = read(review.pipeline, &target, &reference["selector"]).await;
    let found = found.map_err(|status| status.message)?;
    if found.len() > PARAMETERS_MAX {
        return Err(format!("paramRef selects more than {PARAMETERS_MAX} objects"));
    }
    if found.is_empty() && reference["parameterNotFoundAction"] != "Allow" {
        return Err("no params found for policy binding with `Deny` parameterNotFoundAction".into());
    }
    Ok(found.iter().map(ServedObject::value).collect())
}

/// Reads parameters through the pipeline, which converts them to the requested version. Like the request itself, reads this server's local
/// copy of the store.
async fn read(
    pipeline: &Pipeline,
    target: &Target<'_>,
    selector: &Value,
) -> Result<Vec<ServedObject>, Status> {
    // Read access was checked when the policy and binding were written.
    let reader = User::authenticated("system:apiserver", [MASTERS.to_owned()]);
    let resource_version = Some(0);
    if !target.name.is_empty() {
        return match pipeline.get(&reader, target, &ReadOptions { resource_version }).await {
            Err(status) if status.code == 404 => Ok(Vec::new()),
            found => found.map(|it| vec![it]),
        };
    }
    let label_selector =
        LabelSelector::from_object(selector).map_err(Status::internal)?.to_string();
    let options = ListOptions { label_selector, resource_version, ..ListOptions::default() };
    Ok(pipeline.list(&reader, target, &options).await?.items)
}
