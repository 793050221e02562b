//! MutatingAdmissionPolicy evaluation. Each mutation sees the defaulted result of the previous one.

use podium_types::Resource;
use podium_types::schema::{self, DecodeError, FieldValidation};
use serde_json::Value;

use super::{BoundPolicy, PolicyError, PolicyEvaluation, parameters, text};
use crate::admission::AdmissionRequest;
use crate::admission::matching::{ExpressionError, Reinvocation, VersionedRequest};
use crate::patch::bounded_json_patch::{FailedTest, apply};
use crate::patch::{self, MergeError};
use crate::status::Status;

/// Why a mutation's ApplyConfiguration cannot be merged into the object.
#[derive(Debug, thiserror::Error)]
pub(super) enum ApplyConfigurationError {
    #[error("must evaluate to Object")]
    NotAnObject,
    #[error("{message}")]
    Undecodable { message: String, source: DecodeError },
    #[error(transparent)]
    Merge(#[from] MergeError),
}

/// Applies a policy's mutations to the object, once for each parameter that meets its match conditions.
pub(super) async fn mutate(
    bound: &BoundPolicy,
    review: AdmissionRequest<'_>,
    object: &mut Value,
    rounds: &mut Reinvocation,
) -> Result<(), Status> {
    let Some(version) = bound.matches(review, object) else { return Ok(()) };
    let name = format!("policy {} {}", bound.policy.name, bound.binding.name);
    if !rounds.is_due(&name, object) {
        return Ok(());
    }
    let run = MutationRun { bound, review, version };
    for parameter in &run.apply_failure_policy(parameters::resolve(bound, review).await)? {
        if !run.apply_failure_policy(run.meets_conditions(parameter, object).await)? {
            continue;
        }
        for mutation in bound.policy.list("mutations") {
            run.apply_failure_policy(run.run_mutation(mutation, parameter, object, rounds).await)?;
        }
    }
    if bound.policy.spec["reinvocationPolicy"] == "IfNeeded" {
        rounds.record_output(&name, object);
    }
    Ok(())
}

struct MutationRun<'a> {
    bound: &'a BoundPolicy,
    review: AdmissionRequest<'a>,
    version: Resource,
}

impl MutationRun<'_> {
    /// Applies the failure policy. With `Ignore`, an error becomes `T::default()`: no parameters, no match or no
    /// change.
    fn apply_failure_policy<T: Default>(
        &self,
        outcome: Result<T, PolicyError>,
    ) -> Result<T, Status> {
        match outcome {
            Err(_) if self.bound.ignores_failures() => Ok(T::default()),
            other => other
                .map_err(|error| self.bound.denial(self.review, "policy", "", &error.to_string())),
        }
    }

    async fn versioned_view(&self, object: &Value) -> Result<VersionedRequest, PolicyError> {
        VersionedRequest::build(self.review, self.version.clone(), object)
            .await
            .map_err(PolicyError::Conversion)
    }

    async fn meets_conditions(
        &self,
        parameter: &Value,
        object: &Value,
    ) -> Result<bool, PolicyError> {
        if self.bound.policy.list("matchConditions").is_empty() {
            return Ok(true);
        }
        let versioned = self.versioned_view(object).await?;
        let mut evaluation =
            PolicyEvaluation::new(self.review, &self.bound.policy, &versioned, parameter);
        Ok(evaluation.meets_conditions().await?)
    }

    /// Evaluates one mutation, and applies the resulting JSON patch or ApplyConfiguration to the object.
    async fn run_mutation(
        &self,
        mutation: &Value,
        parameter: &Value,
        object: &mut Value,
        rounds: &mut Reinvocation,
    ) -> Result<(), PolicyError> {
        let is_patch = mutation["patchType"] == "JSONPatch";
        let field = if is_patch { "jsonPatch" } else { "applyConfiguration" };
        let expression = text(&mutation[field], "expression");
        let versioned = self.versioned_view(object).await?;
        let mut evaluation =
            PolicyEvaluation::new(self.review, &self.bound.policy, &versioned, parameter);
        let Some(value) = evaluation.evaluate(vec![expression]).await?.pop() else { return Ok(()) };
        let value = value.map_err(|detail| ExpressionError::failed(expression, detail))?;
        let changed = if is_patch {
            let operations = serde_json::from_value(value).map_err(PolicyError::MalformedPatch)?;
            apply(&versioned.object, operations, FailedTest::ChangesNothing)?
        } else {
            self.merge_configuration(&versioned.object, &value)?
        };
        Ok(versioned.apply_mutation(self.review, changed, object, rounds).await?)
    }

    fn merge_configuration(
        &self,
        live: &Value,
        configuration: &Value,
    ) -> Result<Value, ApplyConfigurationError> {
        if !configuration.is_object() {
            return Err(ApplyConfigurationError::NotAnObject);
        }
        let part = self.version.subresource(self.review.subresource);
        let kind = part.and_then(|part| part.kind.as_ref()).unwrap_or(&self.version.kind);
        let checked = schema::check(kind, configuration.clone(), FieldValidation::Strict);
        checked.map_err(|source| ApplyConfigurationError::Undecodable {
            message: source.message(kind),
            source,
        })?;
        Ok(patch::merge_policy_configuration(kind, live, configuration)?)
    }
}
