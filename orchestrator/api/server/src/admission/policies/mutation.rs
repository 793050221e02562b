//! MutatingAdmissionPolicy evaluation. Each mutation sees the defaulted result of the previous one.

use podium_types::Resource;
use podium_types::schema::{self, FieldValidation};
use serde_json::Value;

use super::{BoundPolicy, PolicyEvaluation, failed, parameters, text};
use crate::admission::AdmissionRequest;
use crate::admission::matching::{Reinvocation, VersionedRequest};
use crate::patch;
use crate::patch::bounded_json_patch::{FailedTest, apply};
use crate::status::Status;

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
    for parameter in &run.apply_failure_policy(parameters::of(bound, review).await)? {
        if !run.apply_failure_policy(run.meets_conditions(parameter, object).await)? {
            continue;
        }
        for mutation in bound.policy.list("mutations") {
            run.apply_failure_policy(run.change(mutation, parameter, object, rounds).await)?;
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
    /// Applies the failure policy. With `Ignore`, an error becomes `T::default()`: no parameters, no match or no change.
    fn apply_failure_policy<T: Default>(&self, outcome: Result<T, String>) -> Result<T, Status> {
        match outcome {
            Err(_) if self.bound.ignores_failures() => Ok(T::default()),
            other => other.map_err(|why| self.bound.denial(self.review, "policy", "", &why)),
        }
    }

    async fn versioned_view(&self, object: &Value) -> Result<VersionedRequest, String> {
        VersionedRequest::of(self.review, self.version.clone(), object)
            .await
            .map_err(|status| status.message)
    }

    async fn meets_conditions(&self, parameter: &Value, object: &Value) -> Result<bool, String> {
        if self.bound.policy.list("matchConditions").is_empty() {
            return Ok(true);
        }
        let seen = self.versioned_view(object).await?;
        PolicyEvaluation::new(self.review, &self.bound.policy, &seen, parameter)
            .meets_conditions()
            .await
    }

    async fn change(
        &self,
        mutation: &Value,
        parameter: &Value,
        object: &mut Value,
        rounds: &mut Reinvocation,
    ) -> Result<(), String> {
        let is_patch = mutation["patchType"] == "JSONPatch";
        let field = if is_patch { "jsonPatch" } else { "applyConfiguration" };
        let (expression, seen) =
            (text(&mutation[field], "expression"), self.versioned_view(object).await?);
        let mut trial = PolicyEvaluation::new(self.review, &self.bound.policy, &seen, parameter);
        let Some(value) = trial.values(vec![expression]).await?.pop() else { return Ok(()) };
        let value = value.map_err(|why| failed(expression, &why))?;
        let changed = if is_patch {
            let steps = serde_json::from_value(value).map_err(|error| error.to_string());
            let patched = steps.and_then(|steps| {
                apply(&seen.object, steps, FailedTest::ChangesNothing)
                    .map_err(|why| format!("the patch {why}"))
            });
            patched.map_err(|why| format!("JSON Patch: {why}"))?
        } else {
            self.applied(&seen.object, &value)
                .map_err(|why| format!("invalid ApplyConfiguration: {why}"))?
        };
        seen.apply_mutation(self.review, changed, object, rounds).await
    }

    fn applied(&self, live: &Value, configuration: &Value) -> Result<Value, String> {
        if !configuration.is_object() {
            return Err("must evaluate to Object".to_owned());
        }
        let part = self.version.subresource(self.review.subresource);
        let kind = part.and_then(|part| part.kind.as_ref()).unwrap_or(&self.version.kind);
        let checked = schema::check(kind, configuration.clone(), FieldValidation::Strict);
        checked.map_err(|error| error.message(kind))?;
        patch::added(kind, live, configuration)
    }
}
