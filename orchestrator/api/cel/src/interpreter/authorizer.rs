//! Kubernetes' CEL authorizer library, as in
//! `authorizer.group('apps').resource('deployments').check('create').allowed()`.
//!
//! Expressions run in a child process that has no RBAC data. The child returns each check as a SubjectAccessReview
//! spec. The API server decides the review, and then sends the expression again together with the result.

use std::sync::Arc;

use kube_cel::cel::Value;
use kube_cel::cel::objects::Opaque;
use serde_json::{Value as Json, json};

use super::{EvaluationError, Outcome, no_overload};

pub(super) const METHODS: [&str; 14] = [
    "path",
    "group",
    "serviceAccount",
    "resource",
    "subresource",
    "namespace",
    "name",
    "fieldSelector",
    "labelSelector",
    "check",
    "allowed",
    "reason",
    "errored",
    "error",
];

/// State of the CEL `authorizer` variable: the decisions received so far, and the checks that still need a decision.
pub(super) struct Authorizer<'a> {
    decisions: &'a [(Json, Json)],
    pub(super) pending_reviews: Vec<Json>,
}

/// The value of a chain of authorizer calls.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// Before `check`: the spec of a SubjectAccessReview so far.
    Building(Json),
    /// After `check`: the status of the review.
    Decided(Json),
}

impl Opaque for Step {
    fn runtime_type_name(&self) -> &'static str {
        "kubernetes.authorization"
    }
}

impl<'a> Authorizer<'a> {
    pub(super) fn new(decisions: &'a [(Json, Json)]) -> Self {
        Self { decisions, pending_reviews: Vec::new() }
    }

    /// The value of the `authorizer` variable.
    pub(super) fn value() -> Value {
        wrap_spec(json!({}))
    }

    /// The value of `authorizer.requestResource`.
    pub(super) fn request_resource(request: &Json) -> Value {
        wrap_spec(json!({"resourceAttributes": {
            "group": request["resource"]["group"],
            "resource": request["resource"]["resource"],
            "subresource": request["subResource"],
            "namespace": request["namespace"],
            "name": request["name"],
        }}))
    }

    /// Calls an authorizer method. Returns `None` if the receiver is not an authorizer value.
    pub(super) fn call(
        &mut self,
        name: &str,
        this: &Value,
        arguments: &[Value],
    ) -> Option<Outcome> {
        let Value::Opaque(opaque) = this else { return None };
        let text = |status: &Json, field: &str| status[field].as_str().unwrap_or_default().into();
        Some(match (opaque.downcast_ref::<Step>()?, name) {
            (Step::Building(spec), _) => self.extend_spec(spec.clone(), name, arguments),
            (Step::Decided(status), "allowed") => Ok((status["allowed"] == true).into()),
            (Step::Decided(status), "errored") => Ok(status["evaluationError"].is_string().into()),
            (Step::Decided(status), "reason") => Ok(text(status, "reason")),
            (Step::Decided(status), "error") => Ok(text(status, "evaluationError")),
            (Step::Decided(_), _) => no_overload(),
        })
    }

    /// Applies a builder method of the `authorizer` variable to a SubjectAccessReview spec. `check` ends the chain and
    /// yields the decision; the other methods yield the extended builder.
    fn extend_spec(&mut self, mut spec: Json, name: &str, arguments: &[Value]) -> Outcome {
        let is_path = spec.get("nonResourceAttributes").is_some();
        let attributes = if is_path { "nonResourceAttributes" } else { "resourceAttributes" };
        match (name, arguments) {
            ("serviceAccount", [Value::String(namespace), Value::String(name)]) => {
                let groups =
                    ["system:serviceaccounts", &format!("system:serviceaccounts:{namespace}")];
                let user = format!("system:serviceaccount:{namespace}:{name}");
                spec = json!({"user": user, "groups": groups});
            }
            ("path", [Value::String(path)]) => {
                spec["nonResourceAttributes"] = json!({"path": path});
            }
            (
                "group" | "resource" | "subresource" | "namespace" | "name",
                [Value::String(text)],
            ) => {
                spec[attributes][name] = json!(text);
            }
            ("fieldSelector" | "labelSelector", [Value::String(text)]) => {
                spec[attributes][name] = json!({"rawSelector": text});
            }
            ("check", [Value::String(verb)]) => {
                spec[attributes]["verb"] = json!(verb);
                return self.find_decision(spec);
            }
            _ => return no_overload(),
        }
        Ok(wrap_spec(spec))
    }

    fn find_decision(&mut self, spec: Json) -> Outcome {
        if let Some((_, status)) = self.decisions.iter().find(|(reviewed, _)| *reviewed == spec) {
            return Ok(Value::Opaque(Arc::new(Step::Decided(status.clone()))));
        }
        if !self.pending_reviews.contains(&spec) {
            self.pending_reviews.push(spec);
        }
        Err(EvaluationError::ReviewPending)
    }
}

fn wrap_spec(spec: Json) -> Value {
    Value::Opaque(Arc::new(Step::Building(spec)))
}
