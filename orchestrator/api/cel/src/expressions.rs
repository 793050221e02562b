//! Interface for evaluating user-supplied CEL expressions in validation rules, match conditions and admission policies.
//!
//! Parsing and evaluation can run forever or panic, so they happen in a separate process and not in this module.

use std::sync::Arc;

use futures::future::BoxFuture;
use podium_types::validation::Cause;
use serde_json::{Map, Value};

/// A CEL evaluator.
pub trait CelEngine: Send + Sync {
    /// Compiles each expression with the given variables declared, and returns each expression's compile error, if any.
    /// A declared name may also be a `variables.NAME` or a constructible type (`Object`, `JSONPatch`).
    fn check<'a>(
        &'a self,
        expressions: &'a [String],
        variables: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Vec<Option<String>>, EvaluationAborted>> {
        self.check_typed(expressions, variables, &[])
    }

    /// Compiles like [`Self::check`]. If `results` is not empty, also type-checks each expression (treating all
    /// variables as `dyn`) and requires its type to be one of `results`.
    fn check_typed<'a>(
        &'a self,
        expressions: &'a [String],
        variables: &'a [&'a str],
        results: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Vec<Option<String>>, EvaluationAborted>>;

    /// Returns the first type error of each expression. `variables` has the schema of each variable by name; other
    /// variables are `dyn`.
    fn find_type_errors<'a>(
        &'a self,
        _expressions: &'a [String],
        _variables: &'a Value,
    ) -> BoxFuture<'a, Result<Vec<Option<String>>, EvaluationAborted>> {
        NoCelEngine::reject()
    }

    /// Checks the types and the estimated costs of a schema's `x-kubernetes-validations`. Field paths are relative to
    /// the schema.
    fn check_rules<'a>(
        &'a self,
        schema: &'a Value,
    ) -> BoxFuture<'a, Result<Vec<Cause>, EvaluationAborted>>;

    /// Returns the value or the evaluation error of each expression.
    fn evaluate<'a>(
        &'a self,
        evaluation: &'a Evaluation,
    ) -> BoxFuture<'a, Result<Vec<Result<Value, String>>, EvaluationAborted>>;

    /// Evaluates expressions that may use the `authorizer` variable.
    fn evaluate_with<'a>(
        &'a self,
        evaluation: &'a Evaluation,
        _: &'a dyn CelAuthorizer,
    ) -> BoxFuture<'a, Result<Vec<Result<Value, String>>, EvaluationAborted>> {
        self.evaluate(evaluation)
    }

    /// Validates an object against a schema's `x-kubernetes-validations` and returns the violations. `old` is the
    /// previous object in an update. The parsed schema is cached by `Arc` identity.
    fn validate_rules<'a>(
        &'a self,
        schema: &'a Arc<Value>,
        object: &'a Value,
        old: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<Vec<Cause>, EvaluationAborted>>;
}

/// Backend of the CEL `authorizer` variable.
pub trait CelAuthorizer: Send + Sync {
    /// Returns the status of a SubjectAccessReview with this spec. A spec without a user refers to the requesting user.
    fn review<'a>(&'a self, spec: &'a Value) -> BoxFuture<'a, Value>;
}

/// CEL expressions to evaluate, with their inputs.
#[derive(Debug, Clone, Default)]
pub struct Evaluation {
    /// Input values by name, such as `object` and `request`.
    pub bindings: Map<String, Value>,
    /// Name and expression of each `variables.NAME`. A variable can refer to the ones before it.
    pub variables: Vec<(String, String)>,
    pub expressions: Vec<String>,
}

/// Evaluation was aborted: it exceeded the time or memory limit, or no evaluator is available.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct EvaluationAborted(pub String);

/// An evaluator that rejects every request, as used in the simulator.
#[derive(Debug, Default)]
pub struct NoCelEngine;

impl NoCelEngine {
    fn reject<'a, T: Send + 'a>() -> BoxFuture<'a, Result<T, EvaluationAborted>> {
        Box::pin(async {
            Err(EvaluationAborted("CEL evaluation is not available on this server".to_owned()))
        })
    }
}

impl CelEngine for NoCelEngine {
    fn check_rules<'a>(
        &'a self,
        _: &'a Value,
    ) -> BoxFuture<'a, Result<Vec<Cause>, EvaluationAborted>> {
        Self::reject()
    }

    fn check_typed<'a>(
        &'a self,
        _: &'a [String],
        _: &'a [&'a str],
        _: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Vec<Option<String>>, EvaluationAborted>> {
        Self::reject()
    }

    fn evaluate<'a>(
        &'a self,
        _: &'a Evaluation,
    ) -> BoxFuture<'a, Result<Vec<Result<Value, String>>, EvaluationAborted>> {
        Self::reject()
    }

    fn validate_rules<'a>(
        &'a self,
        _: &'a Arc<Value>,
        _: &'a Value,
        _: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<Vec<Cause>, EvaluationAborted>> {
        Self::reject()
    }
}
