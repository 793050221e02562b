//! Admission plugin that validates admission policies and bindings. Expressions must compile, and the author must be
//! able to read the parameters, because policy messages could reveal them to any user.

use futures::future::BoxFuture;
use podium_types::validation::{Cause, CauseReason};
use podium_types::{GroupResource, ObjectKey, object};
use serde_json::Value;

use super::{MUTATING, VALIDATING, parameters, text};
use crate::admission::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::authorization::Subject;
use crate::status::Status;

const VARIABLES: [&str; 5] = ["object", "oldObject", "request", "namespaceObject", "authorizer"];
/// A field of a policy whose expressions can use all variables.
struct ExpressionField {
    /// The name of a list in the spec.
    list: &'static str,
    /// The path within each item.
    path: &'static [&'static str],
    /// The types that the expression may construct.
    constructors: &'static [&'static str],
}

const EXPRESSION_FIELDS: [ExpressionField; 5] = [
    ExpressionField { list: "validations", path: &["expression"], constructors: &[] },
    ExpressionField { list: "validations", path: &["messageExpression"], constructors: &[] },
    ExpressionField { list: "auditAnnotations", path: &["valueExpression"], constructors: &[] },
    ExpressionField {
        list: "mutations",
        path: &["applyConfiguration", "expression"],
        constructors: &["Object"],
    },
    ExpressionField {
        list: "mutations",
        path: &["jsonPatch", "expression"],
        constructors: &["Object", "JSONPatch"],
    },
];

#[derive(Debug)]
pub struct PolicyValidator;

impl ValidatingPlugin for PolicyValidator {
    /// Validates a policy or binding whose spec is new or changed.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        let resource = review.resource.storage_resource();
        let kinds = [MUTATING, VALIDATING]
            .into_iter()
            .find(|kinds| kinds.policies == *resource || kinds.bindings == *resource);
        let is_changed = || review.old.is_none_or(|old| old["spec"] != object["spec"]);
        let policy_resource = match kinds {
            Some(kinds) if review.operation != Operation::Delete && is_changed() => kinds.policies,
            _ => return Box::pin(std::future::ready(Ok(()))),
        };
        Box::pin(async move {
            if policy_resource == *resource {
                check_policy(review, object).await
            } else {
                check_binding(review, object, policy_resource).await
            }
        })
    }
}

/// Returns true if the request is an update that leaves these spec fields unchanged.
fn is_unchanged_in(review: AdmissionRequest<'_>, object: &Value, fields: &[&str]) -> bool {
    review
        .old
        .is_some_and(|old| fields.iter().all(|field| old["spec"][field] == object["spec"][field]))
}

/// Compiles a policy's expressions, and checks that its author may read its parameters.
async fn check_policy(review: AdmissionRequest<'_>, object: &Value) -> Result<(), Status> {
    let spec = &object["spec"];
    let mut in_scope = VARIABLES.map(str::to_owned).to_vec();
    if !spec["paramKind"].is_null() {
        in_scope.push("params".to_owned());
        if !is_unchanged_in(review, object, &["paramKind"]) {
            check_read_access(review, &spec["paramKind"], "*", "*").await?;
        }
    }
    let indexed_items =
        |list: &str| object::list_at(spec, &[list]).iter().enumerate().collect::<Vec<_>>();
    let mut causes = compile_expressions(
        review,
        "matchConditions",
        &indexed_items("matchConditions"),
        &["expression"],
        &in_scope,
    )
    .await?;
    // Each variable can use the ones before it.
    for (index, variable) in indexed_items("variables") {
        causes.extend(
            compile_expressions(
                review,
                "variables",
                &[(index, variable)],
                &["expression"],
                &in_scope,
            )
            .await?,
        );
        in_scope.push(format!("variables.{}", text(variable, "name")));
    }
    for ExpressionField { list, path, constructors } in EXPRESSION_FIELDS {
        let in_scope: Vec<_> =
            constructors.iter().map(|name| (*name).to_owned()).chain(in_scope.clone()).collect();
        causes.extend(
            compile_expressions(review, list, &indexed_items(list), path, &in_scope).await?,
        );
    }
    if causes.is_empty() {
        return Ok(());
    }
    Err(Status::invalid(&review.resource.kind, object::name(object), &causes))
}

/// Compiles the expression at `path` in each of these items of the spec's `list`, and returns the errors. `in_scope`
/// has the variables and types that the expressions may use.
async fn compile_expressions(
    review: AdmissionRequest<'_>,
    list: &str,
    items: &[(usize, &Value)],
    path: &[&str],
    in_scope: &[String],
) -> Result<Vec<Cause>, Status> {
    let (indices, expressions): (Vec<usize>, Vec<String>) = items
        .iter()
        .filter_map(|(index, item)| Some((*index, object::str_at(item, path)?.to_owned())))
        .filter(|(_, expression)| !expression.is_empty())
        .unzip();
    if expressions.is_empty() {
        return Ok(Vec::new());
    }
    let in_scope: Vec<&str> = in_scope.iter().map(String::as_str).collect();
    let is_unchanged = review
        .old
        .is_some_and(|old| items.iter().all(|(index, item)| old["spec"][list][index] == **item));
    // An empty list allows any type.
    let result_types: &[&str] = match (list, path) {
        // Type errors that an earlier release accepted do not block changes to other fields.
        _ if is_unchanged => &[],
        ("mutations", _) => &[],
        ("variables", _) => &["dyn"],
        ("auditAnnotations", _) => &["string", "null"],
        (_, ["messageExpression"]) => &["string"],
        _ => &["bool"],
    };
    let errors = review
        .pipeline
        .external()
        .expressions
        .check_typed(&expressions, &in_scope, result_types)
        .await;
    let errors = errors.map_err(Status::internal)?;
    let mut causes = Vec::new();
    for ((index, expression), error) in indices.into_iter().zip(expressions).zip(errors) {
        let Some(error) = error else { continue };
        let message = format!("Invalid value: {expression:?}: {error}");
        let field = format!("spec.{list}[{index}].{}", path.join("."));
        causes.push(Cause { reason: CauseReason::Invalid, field, message });
    }
    Ok(causes)
}

/// Checks that the author of a binding may read the parameters that it refers to.
async fn check_binding(
    review: AdmissionRequest<'_>,
    object: &Value,
    policies: GroupResource,
) -> Result<(), Status> {
    let spec = &object["spec"];
    let reference = &object["spec"]["paramRef"];
    if reference.is_null() || is_unchanged_in(review, object, &["paramRef", "policyName"]) {
        return Ok(());
    }
    let key = ObjectKey::new(policies, "", text(spec, "policyName")).storage_key();
    let policy =
        review.state.get(&key).and_then(|record| serde_json::from_slice(&record.value).ok());
    let policy: Value = policy.unwrap_or_default();
    let namespace = text(reference, "namespace");
    let name = text(reference, "name");
    check_read_access(review, &policy["spec"]["paramKind"], namespace, name).await
}

/// Checks that the user may read the policy's parameter objects. An unknown kind could later become any resource, so it
/// requires read access to all resources.
async fn check_read_access(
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
        let detail = format!("the user must be able to read the referenced parameters: {refusal}");
        Status::forbidden(&review.resource.names, review.name, &detail)
    })
}
