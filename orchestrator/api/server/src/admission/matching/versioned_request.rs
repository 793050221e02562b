//! A request as an admission webhook or policy sees it (Kubernetes' VersionedAttributes): its objects in the form that
//! clients get, converted to the API version that the webhook or policy matched.

use std::sync::Arc;

use podium_cel::expressions::{Evaluation, EvaluationAborted};
use podium_types::resource::Action;
use podium_types::schema::{self, DecodeError, FieldValidation};
use podium_types::{Kind, Resource, object};
use serde_json::{Map, Value, json};

use super::Reinvocation;
use crate::admission::{AdmissionRequest, Operation, Options};
use crate::authentication::user_info;
use crate::pipeline::{Pipeline, ServedObject, decode, scale};
use crate::status::Status;

/// CEL variables available to a webhook's match conditions.
pub const CONDITION_VARIABLES: [&str; 4] = ["object", "oldObject", "request", "authorizer"];
/// Server-owned metadata fields, which mutations cannot change.
const SERVER_OWNED_FIELDS: [&str; 7] = [
    "uid",
    "resourceVersion",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "managedFields",
    "selfLink",
];

/// A CEL expression of a webhook or policy gave no usable result.
#[derive(Debug, thiserror::Error)]
pub enum ExpressionError {
    #[error(transparent)]
    Aborted(#[from] EvaluationAborted),
    #[error("expression '{expression}' resulted in error: {detail}")]
    Failed { expression: String, detail: String },
}

impl ExpressionError {
    pub(in crate::admission) fn failed(expression: &str, detail: impl ToString) -> Self {
        Self::Failed { expression: expression.to_owned(), detail: detail.to_string() }
    }
}

/// Why the result of a mutating webhook or policy is rejected. The text completes a sentence about the webhook.
#[derive(Debug, thiserror::Error)]
pub enum MutationError {
    #[error("attempted to modify the object of a {}", .0.as_str())]
    UnsupportedOperation(Operation),
    #[error("attempted to modify {field}")]
    IdentityChanged { field: String },
    #[error("produced an object that cannot be decoded: {message}")]
    Undecodable { message: String, source: DecodeError },
    #[error("produced an object that cannot be converted: {0}")]
    Unconvertible(#[source] Status),
}

#[derive(Debug, Clone)]
pub struct VersionedRequest {
    /// The matched API version.
    pub resource: Resource,
    /// The object in the matched version. Null for DELETE.
    pub object: Value,
    /// The old object in the matched version. Null for CREATE and CONNECT.
    pub old: Value,
    /// An `AdmissionRequest` without `uid`, `object` and `oldObject`.
    pub request: Value,
}

/// Converts an object between versions of a resource. All conversion in admission goes through this function.
///
/// # Errors
/// Fails if the CRD's conversion webhook fails.
pub async fn convert(
    pipeline: &Pipeline,
    mut object: Value,
    from: &Resource,
    to: &Resource,
) -> Result<Value, Status> {
    if from == to {
        return Ok(object);
    }
    if to.definition.custom.is_some() {
        let converter = pipeline.converter(&Arc::new(to.clone()))?;
        converter.objects(std::slice::from_mut(&mut object)).await?;
    }
    if let Some(conversion) = from.conversion() {
        object = (conversion.to_storage)(&object);
    }
    if let Some(conversion) = to.conversion() {
        object = (conversion.from_storage)(&object);
    }
    Ok(object)
}

impl VersionedRequest {
    /// Builds the request as a webhook or policy sees it. `resource` is the result of [`super::MatchCriteria::matches`]
    /// for this request and object.
    ///
    /// # Errors
    /// Fails if [`convert`] fails.
    pub async fn build(
        review: AdmissionRequest<'_>,
        resource: Resource,
        object: &Value,
    ) -> Result<Self, Status> {
        let new = (review.operation != Operation::Delete).then_some(object);
        let object = to_client_form(review, &resource, new).await?;
        let old = to_client_form(review, &resource, review.old).await?;
        let request = build_request(review, &resource, &object);
        Ok(Self { resource, object, old, request })
    }

    /// Returns the CEL bindings for those [`CONDITION_VARIABLES`] that are plain JSON values.
    #[must_use]
    pub fn bindings(&self) -> Map<String, Value> {
        let values = [&self.object, &self.old, &self.request].map(Value::clone);
        CONDITION_VARIABLES.map(str::to_owned).into_iter().zip(values).collect()
    }

    /// Returns true if all `matchConditions` hold. A false condition takes precedence over an evaluation error.
    ///
    /// # Errors
    /// Returns the evaluation error. The caller applies the failure policy.
    pub async fn matches_conditions(
        &self,
        review: AdmissionRequest<'_>,
        conditions: &[Value],
    ) -> Result<bool, ExpressionError> {
        if conditions.is_empty() {
            return Ok(true);
        }
        let text =
            |condition: &Value| condition["expression"].as_str().unwrap_or_default().to_owned();
        let expressions = conditions.iter().map(text).collect();
        let evaluation =
            Evaluation { bindings: self.bindings(), expressions, ..Evaluation::default() };
        let values =
            review.pipeline.external().expressions.evaluate_with(&evaluation, &review).await;
        all_met(&evaluation.expressions, values?)
    }

    /// Replaces the object under admission with a mutated [`VersionedRequest::object`], pruning unknown fields and
    /// applying defaults. `changed` is the mutated copy, and `rounds` is told of a change so that earlier plugins run
    /// again. A transient object, such as a Binding, is never stored and needs no conversion.
    ///
    /// # Errors
    /// Fails if the mutation changed the kind, name or namespace, or produced fields of the wrong type.
    pub async fn apply_mutation(
        &self,
        review: AdmissionRequest<'_>,
        mut changed: Value,
        object: &mut Value,
        rounds: &mut Reinvocation,
    ) -> Result<(), MutationError> {
        if changed == self.object {
            return Ok(());
        }
        if !matches!(review.operation, Operation::Create | Operation::Update) {
            return Err(MutationError::UnsupportedOperation(review.operation));
        }
        if !review.resource.namespaced() && !object::namespace(&changed).is_empty() {
            object::set_metadata(&mut changed, "namespace", None);
        }
        self.check_identity(review, &changed)?;
        let kind = kind_of(review, &self.resource);
        let decoded = schema::check(kind, changed, FieldValidation::Ignore).map_err(|source| {
            MutationError::Undecodable { message: source.message(kind), source }
        })?;
        let mut changed = decoded.object;
        decode::set_header(kind, &mut changed);
        if review.is_scale() {
            changed = scale::apply_to(&review.resource.definition, object, &changed);
        } else if !is_transient(review) {
            // Convert back to the version in which admission plugins receive the object, and apply its defaults.
            let working = working_version(review.resource);
            if self.resource != working && self.resource.is_stored_form() {
                self.resource.rules().set_defaults(&mut changed);
            }
            let converted = convert(review.pipeline, changed, &self.resource, &working).await;
            changed = converted.map_err(MutationError::Unconvertible)?;
            schema::omit_empty(
                &review.resource.definition.versions[0].kind.schema,
                &mut changed,
                object,
            );
            review.resource.rules().set_defaults(&mut changed);
        }
        for field in SERVER_OWNED_FIELDS {
            let value = Some(object::at(object, &["metadata", field]).clone());
            object::set_metadata(&mut changed, field, value.filter(|value| !value.is_null()));
        }
        if changed != *object {
            *object = changed;
            rounds.note_change();
        }
        Ok(())
    }

    /// Rejects changes to the object's identity. A new object may be renamed, because create is authorized per
    /// namespace.
    fn check_identity(
        &self,
        review: AdmissionRequest<'_>,
        changed: &Value,
    ) -> Result<(), MutationError> {
        const ALWAYS_FIXED: [&[&str]; 3] = [&["apiVersion"], &["kind"], &["metadata", "namespace"]];
        const FIXED_AFTER_CREATION: [&[&str]; 2] = [&["metadata", "name"], &["metadata", "uid"]];
        let also_fixed: &[&[&str]] = if review.is_creation() { &[] } else { &FIXED_AFTER_CREATION };
        for path in ALWAYS_FIXED.iter().chain(also_fixed) {
            if object::at(changed, path) != object::at(&self.object, path) {
                return Err(MutationError::IdentityChanged { field: path.join(".") });
            }
        }
        Ok(())
    }
}

/// Combines the results of match conditions: false if any is false, otherwise the first error, otherwise true.
pub(in crate::admission) fn all_met(
    expressions: &[String],
    values: Vec<Result<Value, String>>,
) -> Result<bool, ExpressionError> {
    let mut outcome = Ok(true);
    for (expression, value) in expressions.iter().zip(values) {
        let detail = match value {
            Ok(Value::Bool(false)) => return Ok(false),
            Ok(Value::Bool(true)) => continue,
            Ok(_) => "must evaluate to bool".to_owned(),
            Err(detail) => detail,
        };
        outcome = outcome.and(Err(ExpressionError::failed(expression, detail)));
    }
    outcome
}

/// Returns the version in which admission plugins receive a resource's objects.
fn working_version(resource: &Resource) -> Resource {
    Resource::clone(&Resource::all_of(&resource.definition)[0])
}

/// Returns true for objects that are never stored and are identical in all versions, such as a Binding or exec options.
fn is_transient(review: AdmissionRequest<'_>) -> bool {
    let part = review.resource.subresource(review.subresource);
    part.is_some_and(|part| !matches!(part.action, Action::Part | Action::Scale))
}

fn kind_of<'a>(review: AdmissionRequest<'_>, resource: &'a Resource) -> &'a Kind {
    let part = resource.subresource(review.subresource).and_then(|part| part.kind.as_ref());
    part.unwrap_or(&resource.kind)
}

/// Converts an object under admission to the form that clients get in the API version `to`. Null if there is no object.
async fn to_client_form(
    review: AdmissionRequest<'_>,
    to: &Resource,
    object: Option<&Value>,
) -> Result<Value, Status> {
    let Some(object) = object else { return Ok(Value::Null) };
    if review.is_scale() {
        return Ok(scale::from_object(&review.resource.definition, object));
    }
    if is_transient(review) {
        return Ok(object.clone());
    }
    let converted =
        convert(review.pipeline, object.clone(), &working_version(review.resource), to).await?;
    if object::at(&converted, &["metadata", "managedFields"]).is_null() {
        return Ok(converted);
    }
    // The managed fields may be in compact form.
    let expanded = ServedObject::from_value(Arc::new(to.clone()), converted).json();
    serde_json::from_slice(&expanded).map_err(Status::internal)
}

/// Builds [`VersionedRequest::request`] for the API version `matched`.
fn build_request(review: AdmissionRequest<'_>, matched: &Resource, object: &Value) -> Value {
    let kind = |resource: &Resource| {
        if review.operation == Operation::Connect {
            return json!({"group": "", "version": "v1", "kind": object["kind"]});
        }
        let kind = kind_of(review, resource);
        json!({"group": kind.group, "version": kind.version, "kind": kind.name})
    };
    let resource = |Resource { names, kind, .. }: &Resource| json!({"group": names.group, "version": kind.version, "resource": names.resource});
    let mut request = json!({
        "kind": kind(matched), "resource": resource(matched),
        "requestKind": kind(review.resource), "requestResource": resource(review.resource),
        "operation": review.operation.as_str(), "userInfo": user_info(review.user),
        "dryRun": review.dry_run, "options": build_options(review),
    });
    let is_namespace =
        *review.resource.storage_resource() == podium_types::kind::resources::NAMESPACES;
    for (field, text) in [
        ("name", review.name),
        ("namespace", if is_namespace { review.name } else { review.namespace }),
        ("subResource", review.subresource),
        ("requestSubResource", review.subresource),
    ] {
        if !text.is_empty() {
            request[field] = text.into();
        }
    }
    request
}

/// Builds the request's CreateOptions, UpdateOptions or DeleteOptions, without the fields that have their defaults.
fn build_options(review: AdmissionRequest<'_>) -> Value {
    let mut options = match review.options {
        Options::None => return Value::Null,
        Options::Write(options) => {
            let creates = review.operation == Operation::Create;
            let validation =
                Some(options.field_validation).filter(|mode| *mode != FieldValidation::Warn);
            json!({
                "kind": if creates { "CreateOptions" } else { "UpdateOptions" },
                "fieldManager": Some(&options.manager).filter(|name| !name.is_empty()),
                "fieldValidation": validation.map(|mode| format!("{mode:?}")),
            })
        }
        Options::Delete(options) => {
            let mut preconditions =
                json!({"uid": options.uid, "resourceVersion": options.resource_version});
            object::ensure_map(&mut preconditions).retain(|_, value| !value.is_null());
            json!({
                "kind": "DeleteOptions", "gracePeriodSeconds": options.grace_period_seconds,
                "propagationPolicy": options.propagation.map(|policy| format!("{policy:?}")),
                "preconditions": Some(preconditions).filter(|fields| *fields != json!({})),
            })
        }
    };
    options["apiVersion"] = json!("meta.k8s.io/v1");
    options["dryRun"] = json!(review.dry_run.then_some(["All"]));
    object::ensure_map(&mut options).retain(|_, value| !value.is_null());
    options
}
