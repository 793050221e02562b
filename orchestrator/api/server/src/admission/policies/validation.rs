//! ValidatingAdmissionPolicy evaluation and its validation actions (Deny, Warn, Audit).

use serde_json::{Value, json};

use super::{BoundPolicy, PolicyError, PolicyEvaluation, parameters, text};
use crate::admission::AdmissionRequest;
use crate::admission::matching::{ExpressionError, VersionedRequest};
use crate::status::Status;

const KIND: &str = "ValidatingAdmissionPolicy";
const FAILURES: &str = "validation.policy.admission.k8s.io/validation_failure";
/// Kubernetes' size limit for the result of a `messageExpression`.
const MESSAGE_BYTES_MAX: usize = 5 << 10;

/// A failed validation or an evaluation error.
struct PolicyViolation<'a> {
    /// Index of the validation in the policy's `spec.validations`.
    index: usize,
    reason: &'a str,
    message: String,
}

/// Audit annotations produced by policies.
#[derive(Default)]
struct Annotations {
    failures: Vec<Value>,
    /// The values of each annotation key. Several bindings or parameters can each add a value to one key.
    values_by_key: std::collections::BTreeMap<String, Vec<String>>,
}

/// Evaluates all policies, so that each adds its warnings and audit annotations. Returns the first denial.
pub(super) async fn validate(
    policies: &[BoundPolicy],
    review: AdmissionRequest<'_>,
    object: &Value,
) -> Result<(), Status> {
    let mut annotations = Annotations::default();
    let mut outcome = Ok(());
    for bound in policies {
        let verdict = evaluate_binding(bound, review, object, &mut annotations).await;
        outcome = outcome.and(verdict);
    }
    let annotate = |key: &str, value: &str| {
        if !review.annotate(key, value) {
            tracing::info!("audit: {key}: {value}");
        }
    };
    if !annotations.failures.is_empty() {
        annotate(FAILURES, &json!(annotations.failures).to_string());
    }
    for (key, values) in &annotations.values_by_key {
        annotate(key, &values.join(", "));
    }
    outcome
}

/// Evaluates one bound policy for each of its parameters, if it matches the request.
async fn evaluate_binding(
    bound: &BoundPolicy,
    review: AdmissionRequest<'_>,
    object: &Value,
    annotations: &mut Annotations,
) -> Result<(), Status> {
    let Some(version) = bound.matches(review, object) else { return Ok(()) };
    let prepared = async {
        let parameters = parameters::resolve(bound, review).await?;
        let versioned = VersionedRequest::build(review, version, object)
            .await
            .map_err(PolicyError::Conversion)?;
        Ok::<_, PolicyError>((parameters, versioned))
    };
    let (parameters, versioned) = match prepared.await {
        Ok(prepared) => prepared,
        Err(_) if bound.ignores_failures() => return Ok(()),
        Err(error) => return Err(bound.denial(review, KIND, "", &error.to_string())),
    };
    for parameter in &parameters {
        let evaluation = PolicyEvaluation::new(review, &bound.policy, &versioned, parameter);
        let violations = match find_violations(bound, evaluation, annotations).await {
            Ok(violations) => violations,
            // An error that belongs to no single validation is reported with index 0.
            Err(error) => Vec::from_iter(apply_failure_policy(bound, 0, &error)),
        };
        apply_actions(bound, review, &violations, annotations)?;
    }
    Ok(())
}

/// Turns an evaluation error into a violation, unless the policy's `failurePolicy` is `Ignore`.
fn apply_failure_policy(
    bound: &BoundPolicy,
    index: usize,
    error: &ExpressionError,
) -> Option<PolicyViolation<'static>> {
    (!bound.ignores_failures()).then(|| PolicyViolation {
        index,
        reason: "",
        message: error.to_string(),
    })
}

/// Evaluates a policy for one parameter, if its match conditions hold. Returns the violations, and adds its audit
/// annotations.
async fn find_violations<'a>(
    bound: &'a BoundPolicy,
    mut evaluation: PolicyEvaluation<'_>,
    annotations: &mut Annotations,
) -> Result<Vec<PolicyViolation<'a>>, ExpressionError> {
    if !evaluation.meets_conditions().await? {
        return Ok(Vec::new());
    }
    let validations = bound.policy.list("validations");
    let audit_annotations = bound.policy.list("auditAnnotations");
    let expressions = validations.iter().map(|validation| text(validation, "expression"));
    let expressions = expressions
        .chain(audit_annotations.iter().map(|annotation| text(annotation, "valueExpression")));
    let mut values = evaluation.evaluate(expressions.collect()).await?.into_iter();
    let mut violations = Vec::new();
    for ((index, validation), value) in validations.iter().enumerate().zip(values.by_ref()) {
        let detail = match value {
            Ok(Value::Bool(true)) => continue,
            Ok(Value::Bool(false)) => {
                let message = compute_message(&mut evaluation, validation).await;
                violations.push(PolicyViolation {
                    index,
                    reason: text(validation, "reason"),
                    message,
                });
                continue;
            }
            Ok(_) => "must evaluate to bool".to_owned(),
            Err(detail) => detail,
        };
        let error = ExpressionError::failed(text(validation, "expression"), detail);
        violations.extend(apply_failure_policy(bound, index, &error));
    }
    for (annotation, value) in audit_annotations.iter().zip(values) {
        let detail = match value {
            Ok(Value::Null) => continue,
            Ok(Value::String(value)) => {
                annotations
                    .add(format!("{}/{}", bound.policy.name, text(annotation, "key")), &value);
                continue;
            }
            Ok(_) => "must evaluate to a string or to null".to_owned(),
            Err(detail) => detail,
        };
        let error = ExpressionError::failed(text(annotation, "valueExpression"), detail);
        // An annotation has no index in `spec.validations`, so its error is reported with index 0.
        violations.extend(apply_failure_policy(bound, 0, &error));
    }
    Ok(violations)
}

/// Returns the message of a failed validation. An error in `messageExpression` does not affect the decision.
async fn compute_message(evaluation: &mut PolicyEvaluation<'_>, validation: &Value) -> String {
    let expression = Some(text(validation, "messageExpression"))
        .filter(|expression| !expression.trim().is_empty());
    let computed = evaluation.evaluate(Vec::from_iter(expression)).await.unwrap_or_default();
    let computed = computed.iter().flatten().filter_map(Value::as_str);
    let mut candidates = computed.chain([text(validation, "message")]).map(str::trim);
    match candidates.find(|message| {
        !message.is_empty() && message.len() <= MESSAGE_BYTES_MAX && !message.contains('\n')
    }) {
        Some(message) => message.to_owned(),
        None => format!("failed expression: {}", text(validation, "expression").trim()),
    }
}

/// Applies the binding's `validationActions`: audits and warns about each violation, and denies with the first.
fn apply_actions(
    bound: &BoundPolicy,
    review: AdmissionRequest<'_>,
    violations: &[PolicyViolation<'_>],
    annotations: &mut Annotations,
) -> Result<(), Status> {
    let policy = &bound.policy.name;
    let binding = &bound.binding.name;
    let actions = bound.binding.list("validationActions");
    let has_action = |action: &str| actions.iter().any(|listed| listed == action);
    for PolicyViolation { index, message, .. } in violations {
        if has_action("Audit") {
            annotations.failures.push(json!({
                "message": message, "policy": policy, "binding": binding,
                "expressionIndex": index, "validationActions": actions,
            }));
        }
        if has_action("Warn") {
            let line = message.replace(char::is_control, " ");
            let source = format!("{KIND} '{policy}' with binding '{binding}'");
            review.warnings.add(format!("Validation failed for {source}: {line}"));
        }
    }
    match violations.first() {
        Some(first) if has_action("Deny") => {
            Err(bound.denial(review, KIND, first.reason, &first.message))
        }
        _ => Ok(()),
    }
}

impl Annotations {
    fn add(&mut self, key: String, value: &str) {
        /// Kubernetes truncates annotation values at this length.
        const VALUE_BYTES_MAX: usize = 10 << 10;
        let value = value[..value.floor_char_boundary(VALUE_BYTES_MAX)].trim().to_owned();
        if !value.is_empty() {
            let values = self.values_by_key.entry(key).or_default();
            if !values.contains(&value) {
                values.push(value);
            }
        }
    }
}
