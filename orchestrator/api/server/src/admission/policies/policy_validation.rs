//! Admission plugin that validates admission policies and bindings. Expressions must compile, and the author must be able to read the
//! parameters, because policy messages could reveal them to any user.

use futures::future::BoxFuture;
use podium_types::validation::{Cause, CauseReason};
use podium_types::{GroupResource, ObjectKey, object};
use serde_json::Value;

use super::{MUTATING, VALIDATING, parameters, text};
use crate::admission::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::authorization::Subject;
use crate::status::Status;

const VARIABLES: [&str; 5] = ["object", "oldObject", "request", "namespaceObject", "authorizer"];
/// Where a policy has expressions that can use all variables: the name of a list in the spec, the path within each item, and the types that
/// the expression may construct.
const EXPRESSION_PATHS: [(&str, &[&str], &[&str]); 5] = [
    ("validations", &["expression"], &[]),
    ("validations", &["messageExpression"], &[]),
    ("auditAnnotations", &["valueExpression"], &[]),
    ("mutations", &["applyConfiguration", "expression"], &["Object"]),
    ("mutations", &["jsonPatch", "expression"], &["Object", "JSONPatch"]),
];

#[derive(Debug)]
pub struct PolicyValidator;

impl ValidatingPlugin for PolicyValidator {
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        let resource = review.resource.stored_as();
        let kinds =
            [MUTATING, VALIDATING].into_iter().find(|it| it.0 == *resource || it.1 == *resource);
        let is_changed = |_: &_| {
            review.operation != Operation::Delete
                && review.old.is_none_or(|old| old["spec"] != object["spec"])
        };
        let Some((policies, _)) = kinds.filter(is_changed) else {
            return Box::pin(std::future::ready(Ok(())));
        };
        Box::pin(async move {
            if policies == *resource {
                policy(review, object).await
            } else {
                binding(review, object, policies).await
            }
        })
    }
}

/// Returns true if the request is an update that leaves these spec fields unchanged.
fn keeps(review: AdmissionRequest<'_>, object: &Value, fields: &[&str]) -> bool {
    review.old.is_some_and(|old| fields.iter().all(|it| old["spec"][it] == object["spec"][it]))
}

async fn policy(review: AdmissionRequest<'_>, object: &Value) -> Result<(), Status> {
    let spec = &object["spec"];
    let mut seen = VARIABLES.map(str::to_owned).to_vec();
    if !spec["paramKind"].is_null() {
        seen.push("params".to_owned());
        if !keeps(review, object, &["paramKind"]) {
            may_read(review, &spec["paramKind"], "*", "*").await?;
        }
    }
    let all = |list: &str| object::list_at(spec, &[list]).iter().enumerate().collect::<Vec<_>>();
    let mut causes =
        compile_errors(review, "matchConditions", &all("matchConditions"), &["expression"], &seen)
            .await?;
    for variable in all("variables") {
        causes.extend(
            compile_errors(review, "variables", &[variable], &["expression"], &seen).await?,
        );
        seen.push(format!("variables.{}", text(variable.1, "name")));
    }
    for (list, path, constructors) in EXPRESSION_PATHS {
        let seen: Vec<_> =
            constructors.iter().map(|it| (*it).to_owned()).chain(seen.clone()).collect();
        causes.extend(compile_errors(review, list, &all(list), path, &seen).await?);
    }
    if causes.is_empty() {
        return Ok(());
    }
    Err(Status::invalid(&review.resource.kind, object::name(object), &causes))
}

async fn compile_errors(
    review: AdmissionRequest<'_>,
    list: &str,
    items: &[(usize, &Value)],
    path: &[&str],
    seen: &[String],
) -> Result<Vec<Cause>, Status> {
    let (indices, expressions): (Vec<usize>, Vec<String>) = items
        .iter()
        .filter_map(|(index, item)| Some((*index, object::str_at(item, path)?.to_owned())))
        .filter(|(_, expression)| !expression.is_empty())
        .unzip();
    if expressions.is_empty() {
        return Ok(Vec::new());
    }
    let seen: Vec<&str> = seen.iter().map(String::as_str).collect();
    let results: &[&str] = match (list, path) {
        // Type errors that an earlier release accepted do not block changes to other fields.
        _ if review.old.is_some_and(|old| {
            items.iter().all(|(index, it)| old["spec"][list][index] == **it)
        }) =>
        {
            &[]
        }
        ("mutations", _) => &[],
        ("variables", _) => &["dyn"],
        ("auditAnnotations", _) => &["string", "null"],
        (_, ["messageExpression"]) => &["string"],
        _ => &["bool"],
    };
    let compile_errors =
        review.pipeline.outside().expressions.check_typed(&expressions, &seen, results).await;
    let compile_errors = compile_errors.map_err(Status::internal)?;
    let cause = |((index, expression), fault): ((usize, String), Option<String>)| {
        let message = format!("Invalid value: {expression:?}: {}", fault?);
        let field = format!("spec.{list}[{index}].{}", path.join("."));
        Some(Cause { reason: CauseReason::Invalid, field, message })
    };
    Ok(indices.into_iter().zip(expressions).zip(compile_errors).filter_map(cause).collect())
}

async fn binding(
    review: AdmissionRequest<'_>,
    object: &Value,
    policies: GroupResource,
) -> Result<(), Status> {
    let (spec, reference) = (&object["spec"], &object["spec"]["paramRef"]);
    if reference.is_null() || keeps(review, object, &["paramRef", "policyName"]) {
        return Ok(());
    }
    let key = ObjectKey::new(policies, "", text(spec, "policyName")).storage_key();
    let policy = review.state.get(&key).and_then(|it| serde_json::from_slice(&it.value).ok());
    let policy: Value = policy.unwrap_or_default();
    let (namespace, name) = (text(reference, "namespace"), text(reference, "name"));
    may_read(review, &policy["spec"]["paramKind"], namespace, name).await
}

/// Checks that the user may read the policy's parameter objects. An unknown kind could later become any resource, so it requires read
/// access to all resources.
async fn may_read(
    review: AdmissionRequest<'_>,
    kind: &Value,
    namespace: &str,
    name: &str,
) -> Result<(), Status> {
    let pipeline = review.pipeline;
    let resource = parameters::resource_of(pipeline, kind);
    let resource = resource.unwrap_or_else(|| pipeline.resource_of("*", "*"));
    let subject = Subject::Object { resource: &resource, subresource: "", namespace, name };
    pipeline.authorize(review.user, "get", subject).await.map_err(|refusal| {
        let why = format!("the user must be able to read the referenced parameters: {refusal}");
        Status::forbidden(&review.resource.names, review.name, &why)
    })
}
