//! Resolution of an admission policy binding's `paramRef` into `params` objects.

use std::sync::Arc;

use podium_types::resource::Verb;
use podium_types::{LabelSelector, Resource};
use serde_json::Value;

use super::{BoundPolicy, PolicyError, text};
use crate::admission::AdmissionRequest;
use crate::authentication::{MASTERS, User};
use crate::pipeline::{ListOptions, Pipeline, ReadOptions, ServedObject, Target};
use crate::status::Status;

/// Maximum number of parameter objects. The policy runs once for each, and tenants may be able to create them.
const PARAMETERS_MAX: usize = 256;

/// Why a binding's `paramRef` cannot be resolved.
#[derive(Debug, thiserror::Error)]
pub(super) enum ParameterError {
    #[error(
        "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources"
    )]
    MissingNamespace,
    #[error("paramRef.namespace must not be provided for a cluster-scoped `paramKind`")]
    UnexpectedNamespace,
    #[error(transparent)]
    Unreadable(#[from] Status),
    #[error("paramRef selects more than {PARAMETERS_MAX} objects")]
    TooMany,
    #[error("no params found for policy binding with `Deny` parameterNotFoundAction")]
    NotFound,
}

/// Returns the stored resource that a `paramKind` refers to.
pub(super) fn resource_of(pipeline: &Pipeline, kind: &Value) -> Option<Arc<Resource>> {
    let is_named = |resource: &&Arc<Resource>| {
        resource.kind.api_version() == text(kind, "apiVersion")
            && resource.kind.name == text(kind, "kind")
            && resource.has(Verb::Watch)
    };
    pipeline.resources().all().find(is_named).cloned()
}

/// Returns the parameters to evaluate the policy with: a single null if it takes none, or an empty list if optional
/// parameters are missing.
pub(super) async fn resolve(
    bound: &BoundPolicy,
    review: AdmissionRequest<'_>,
) -> Result<Vec<Value>, PolicyError> {
    let kind = &bound.policy.spec["paramKind"];
    let reference = &bound.binding.spec["paramRef"];
    if kind.is_null() {
        return Ok(vec![Value::Null]);
    }
    let Some(resource) = resource_of(review.pipeline, kind) else {
        return Err(PolicyError::UnknownParameterKind {
            api_version: text(kind, "apiVersion").to_owned(),
            kind: text(kind, "kind").to_owned(),
        });
    };
    if reference.is_null() {
        return Ok(vec![Value::Null]);
    }
    Ok(read_referenced(review, resource, reference).await?)
}

/// Reads the objects that a `paramRef` names or selects. Its namespace defaults to that of the request.
async fn read_referenced(
    review: AdmissionRequest<'_>,
    resource: Arc<Resource>,
    reference: &Value,
) -> Result<Vec<Value>, ParameterError> {
    let namespace = match (resource.namespaced(), text(reference, "namespace")) {
        (true, "") if review.namespace.is_empty() => {
            return Err(ParameterError::MissingNamespace);
        }
        (true, "") => review.namespace,
        (true, named) | (false, named @ "") => named,
        (false, _) => {
            return Err(ParameterError::UnexpectedNamespace);
        }
    };
    let target =
        Target { name: text(reference, "name"), ..Target::collection(resource, namespace) };
    let objects = read(review.pipeline, &target, &reference["selector"]).await?;
    if objects.len() > PARAMETERS_MAX {
        return Err(ParameterError::TooMany);
    }
    if objects.is_empty() && reference["parameterNotFoundAction"] != "Allow" {
        return Err(ParameterError::NotFound);
    }
    Ok(objects.iter().map(ServedObject::value).collect())
}

/// Reads parameters through the pipeline, which converts them to the requested version. Like the request itself, reads
/// this server's local copy of the store.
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
            result => result.map(|object| vec![object]),
        };
    }
    let label_selector =
        LabelSelector::from_object(selector).map_err(Status::internal)?.to_string();
    let options = ListOptions { label_selector, resource_version, ..ListOptions::default() };
    Ok(pipeline.list(&reader, target, &options).await?.items)
}
