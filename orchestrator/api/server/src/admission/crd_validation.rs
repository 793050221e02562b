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

/// Expressions checked per evaluator call. The largest CRDs have hundreds.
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
    let new = crd::expressions(definition).into_iter().filter(|(_, text)| !known.contains(text));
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
    Ok(causes)
}
