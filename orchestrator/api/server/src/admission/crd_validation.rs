//! Admission plugin for CRD validation rules (`x-kubernetes-validations`). Checks that a CRD's CEL rules compile and
//! that custom resources satisfy them.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use podium_cel::expressions::EvaluationAborted;
use podium_types::kind::resources;
use podium_types::validation::{Cause, CauseReason};
use podium_types::{crd, object};
use serde_json::Value;

use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::status::Status;

/// Expressions checked per call to the CEL evaluator. The largest CRDs have hundreds.
const BATCH_SIZE: usize = 16;

#[derive(Debug, Clone, Copy)]
pub struct CrdValidationRules;

impl ValidatingPlugin for CrdValidationRules {
    /// Evaluates the CEL rules of a custom resource's CRD, or compiles those of a CRD that is being written.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            // This is `None` for a built-in kind, including the CRD itself.
            let version = review.resource.definition.custom.as_ref();
            let expressions = &review.pipeline.external().expressions;
            let causes = match version.and_then(|version| version.rules.as_ref()) {
                _ if review.operation == Operation::Delete => return Ok(()),
                Some(schema) => expressions.validate_rules(schema, object, review.old).await,
                None if is_crd(review) => compile_new_rules(review, object).await,
                None => return Ok(()),
            };
            match causes {
                Ok(causes) if causes.is_empty() => Ok(()),
                Ok(causes) => {
                    Err(Status::invalid(&review.resource.kind, object::name(object), &causes))
                }
                Err(EvaluationAborted(detail)) if version.is_none() => {
                    Err(Status::internal(detail))
                }
                Err(EvaluationAborted(detail)) => Err(review.invalid(
                    object,
                    "<nil>",
                    &format!("evaluation of its validation rules was aborted: {detail}"),
                )),
            }
        })
    }
}

fn is_crd(review: AdmissionRequest<'_>) -> bool {
    *review.resource.storage_resource() == resources::CUSTOM_RESOURCE_DEFINITIONS
        && review.subresource.is_empty()
}

/// Returns the compile errors of the expressions newly added to a CRD.
async fn compile_new_rules(
    review: AdmissionRequest<'_>,
    definition: &Value,
) -> Result<Vec<Cause>, EvaluationAborted> {
    let old_expressions: BTreeSet<_> =
        review.old.into_iter().flat_map(crd::expressions).map(|(_, text)| text).collect();
    let expressions = crd::expressions(definition);
    if expressions.is_empty() {
        return Ok(Vec::new());
    }
    let new = expressions.into_iter().filter(|(_, text)| !old_expressions.contains(text));
    let (fields, texts): (Vec<_>, Vec<_>) = new.unzip();
    let mut causes = Vec::new();
    // The CEL time limit applies per evaluator call.
    for (fields, texts) in fields.chunks(BATCH_SIZE).zip(texts.chunks(BATCH_SIZE)) {
        let errors =
            review.pipeline.external().expressions.check(texts, &["self", "oldSelf"]).await?;
        causes.extend(fields.iter().zip(texts).zip(errors).filter_map(|((field, text), error)| {
            let message = format!("Invalid value: {text:?}: {}", error?);
            Some(Cause { reason: CauseReason::Invalid, field: field.clone(), message })
        }));
    }
    if causes.is_empty() {
        causes = check_types_and_costs(review, definition).await?;
    }
    Ok(merge_causes_of_shared_schema(definition, causes))
}

/// If all versions have the same schema, reports its errors once, under `spec.validation`, as Kubernetes does.
fn merge_causes_of_shared_schema(definition: &Value, causes: Vec<Cause>) -> Vec<Cause> {
    let versions = object::list_at(definition, &["spec", "versions"]);
    if versions.iter().all(|version| schema_of(version) == schema_of(&versions[0])) {
        let to_shared_path = |cause: Cause| {
            let rest = cause.field.strip_prefix("spec.versions[0].schema")?;
            Some(Cause { field: format!("spec.validation{rest}"), ..cause })
        };
        let shared_causes: Vec<_> = causes.iter().cloned().filter_map(to_shared_path).collect();
        if !shared_causes.is_empty() {
            return shared_causes;
        }
    }
    causes
}

fn schema_of(version: &Value) -> &Value {
    &version["schema"]["openAPIV3Schema"]
}

/// Returns a CRD's CEL type errors and exceeded cost budgets, except those that the stored CRD already has.
async fn check_types_and_costs(
    review: AdmissionRequest<'_>,
    definition: &Value,
) -> Result<Vec<Cause>, EvaluationAborted> {
    let engine = &review.pipeline.external().expressions;
    let old_versions =
        review.old.map_or(&[][..], |old| object::list_at(old, &["spec", "versions"]));
    let mut all_causes = Vec::new();
    for (index, version) in object::list_at(definition, &["spec", "versions"]).iter().enumerate() {
        let old = old_versions.iter().find(|old| old["name"] == version["name"]).map(schema_of);
        if old == Some(schema_of(version)) {
            continue;
        }
        let mut causes = engine.check_rules(schema_of(version)).await?;
        if let Some(old) = old
            && !causes.is_empty()
        {
            let old_causes: BTreeSet<_> = engine
                .check_rules(old)
                .await?
                .into_iter()
                .map(|cause| (cause.field, cause.message))
                .collect();
            causes.retain(|cause| {
                !old_causes.contains(&(cause.field.clone(), cause.message.clone()))
            });
        }
        let root = format!("spec.versions[{index}].schema.openAPIV3Schema");
        all_causes.extend(
            causes
                .into_iter()
                .map(|cause| Cause { field: format!("{root}{}", cause.field), ..cause }),
        );
    }
    Ok(all_causes)
}
