//! Admission plugin for CRD validation rules (`x-kubernetes-validations`). Checks that a CRD's CEL rules compile and that custom resources
//! satisfy them.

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
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let version = review.resource.definition.custom.as_ref();
            let expressions = &review.pipeline.outside().expressions;
            let causes = match version.and_then(|version| version.rules.as_ref()) {
                _ if review.operation == Operation::Delete => return Ok(()),
                Some(schema) => expressions.judge(schema, object, review.old).await,
                None if is_crd(review) => check(review, object).await,
                None => return Ok(()),
            };
            match causes {
                Ok(causes) if causes.is_empty() => Ok(()),
                Ok(causes) => {
                    Err(Status::invalid(&review.resource.kind, object::name(object), &causes))
                }
                Err(EvaluationAborted(why)) if version.is_none() => Err(Status::internal(why)),
                Err(EvaluationAborted(why)) => Err(review.invalid(
                    object,
                    "<nil>",
                    &format!("evaluation of its validation rules was aborted: {why}"),
                )),
            }
        })
    }
}

fn is_crd(review: AdmissionRequest<'_>) -> bool {
    *review.resource.stored_as() == resources::CUSTOM_RESOURCE_DEFINITIONS
        && review.subresource.is_empty()
}

/// Returns the compile errors of the expressions newly added to a CRD.
async fn check(
    review: AdmissionRequest<'_>,
    definition: &Value,
) -> Result<Vec<Cause>, EvaluationAborted> {
    let known: BTreeSet<_> =
        review.old.into_iter().flat_map(crd::expressions).map(|it| it.1).collect();
    let all = crd::expressions(definition);
    if all.is_empty() {
        return Ok(Vec::new());
    }
    let new = all.into_iter().filter(|(_, text)| !known.contains(text));
    let (fields, texts): (Vec<_>, Vec<_>) = new.unzip();
    let mut causes = Vec::new();
    // The CEL time limit applies per evaluator call.
    for (fields, texts) in fields.chunks(BATCH_SIZE).zip(texts.chunks(BATCH_SIZE)) {
        let errors =
            review.pipeline.outside().expressions.check(texts, &["self", "oldSelf"]).await?;
        causes.extend(fields.iter().zip(texts).zip(errors).filter_map(|((field, text), flaw)| {
            let message = format!("Invalid value: {text:?}: {}", flaw?);
            Some(Cause { reason: CauseReason::Invalid, field: field.clone(), message })
        }));
    }
    if causes.is_empty() {
        causes = check_types_and_costs(review, definition).await?;
    }
    let versions = object::list_at(definition, &["spec", "versions"]);
    if versions.iter().all(|version| schema_of(version) == schema_of(&versions[0])) {
        // Kubernetes reports a schema that all versions share once, under this path.
        let shared = |cause: Cause| {
            let rest = cause.field.strip_prefix("spec.versions[0].schema")?;
            Some(Cause { field: format!("spec.validation{rest}"), ..cause })
        };
        let first: Vec<_> = causes.iter().cloned().filter_map(shared).collect();
        if !first.is_empty() {
            causes = first;
        }
    }
    Ok(causes)
}

fn schema_of(version: &Value) -> &Value {
    &version["schema"]["openAPIV3Schema"]
}

/// Returns a CRD's CEL type errors and exceeded cost budgets, except those that the stored CRD already has.
async fn check_types_and_costs(
    review: AdmissionRequest<'_>,
    definition: &Value,
) -> Result<Vec<Cause>, EvaluationAborted> {
    let engine = &review.pipeline.outside().expressions;
    let stored = review.old.map_or(&[][..], |old| object::list_at(old, &["spec", "versions"]));
    let mut all = Vec::new();
    for (index, version) in object::list_at(definition, &["spec", "versions"]).iter().enumerate() {
        let old = stored.iter().find(|old| old["name"] == version["name"]).map(schema_of);
        if old == Some(schema_of(version)) {
            continue;
        }
        let mut causes = engine.check_rules(schema_of(version)).await?;
        if let Some(old) = old.filter(|_| !causes.is_empty()) {
            let known: BTreeSet<_> = engine
                .check_rules(old)
                .await?
                .into_iter()
                .map(|it| (it.field, it.message))
                .collect();
            causes.retain(|it| !known.contains(&(it.field.clone(), it.message.clone())));
        }
        let root = format!("spec.versions[{index}].schema.openAPIV3Schema");
        all.extend(
            causes.into_iter().map(|it| Cause { field: format!("{root}{}", it.field), ..it }),
        );
    }
    Ok(all)
}
