//! Expressions in CEL, which users write into rules, conditions and policies.
//!
//! Nothing here parses or runs one: that can take for ever and can panic, so it is done in a process of its own.

use std::sync::Arc;

use futures::future::BoxFuture;
use podium_types::validation::Cause;
use serde_json::{Map, Value};

/// What understands CEL.
pub trait CelEngine: Send + Sync {
    /// Says of each expression why it cannot be run with variables of these names, if it cannot. A name may also be one of
    /// the `variables.NAME`, or that of objects which may be made: `Object`, `JSONPatch`.
    fn check<'a>(
        &'a self,
        expressions: &'a [String],
        variables: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Vec<Option<String>>, EvaluationAborted>>;

    /// Gives the value of each expression, or why it has none.
    fn evaluate<'a>(
        &'a self,
        evaluation: &'a Evaluation,
    ) -> BoxFuture<'a, Result<Vec<Result<Value, String>>, EvaluationAborted>>;

    /// The same for expressions that may ask `authorizer`.
    fn evaluate_with<'a>(
        &'a self,
        evaluation: &'a Evaluation,
        _: &'a dyn CelAuthorizer,
    ) -> BoxFuture<'a, Result<Vec<Result<Value, String>>, EvaluationAborted>> {
        self.evaluate(evaluation)
    }

    /// What the `x-kubernetes-validations` of a schema have against an object, in the place of `old` if there is one.
    /// The schema is read once for as long as it is the same `Arc`.
    fn judge<'a>(
        &'a self,
        schema: &'a Arc<Value>,
        object: &'a Value,
        old: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<Vec<Cause>, EvaluationAborted>>;
}

/// What `authorizer` is in an expression.
pub trait CelAuthorizer: Send + Sync {
    /// The status of a SubjectAccessReview with this spec. One that names no user is about who makes the request.
    fn review<'a>(&'a self, spec: &'a Value) -> BoxFuture<'a, Value>;
}

/// Expressions, and all that they can see.
#[derive(Debug, Clone, Default)]
pub struct Evaluation {
    /// By name: `object`, `request`.
    pub bindings: Map<String, Value>,
    /// Names and expressions of what is seen as `variables.NAME`. Each sees those before it.
    pub variables: Vec<(String, String)>,
    /// Whose values are wanted.
    pub expressions: Vec<String>,
}

/// That no answer came: the expressions took too much time or memory, or there is nobody to run them.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct EvaluationAborted(pub String);

/// A server that runs no expressions, as in the simulator.
#[derive(Debug, Default)]
pub struct NoCelEngine;

impl NoCelEngine {
    fn refuse<'a, T: Send + 'a>() -> BoxFuture<'a, Result<T, EvaluationAborted>> {
        Box::pin(async { Err(EvaluationAborted("this server runs no expressions".to_owned())) })
    }
}

impl CelEngine for NoCelEngine {
    fn check<'a>(
        &'a self,
        _: &'a [String],
        _: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Vec<Option<String>>, EvaluationAborted>> {
        Self::refuse()
    }

    fn evaluate<'a>(
        &'a self,
        _: &'a Evaluation,
    ) -> BoxFuture<'a, Result<Vec<Result<Value, String>>, EvaluationAborted>> {
        Self::refuse()
    }

    fn judge<'a>(
        &'a self,
        _: &'a Arc<Value>,
        _: &'a Value,
        _: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<Vec<Cause>, EvaluationAborted>> {
        Self::refuse()
    }
}
