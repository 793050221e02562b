//! Pool of CEL worker processes, started on demand and terminated when idle. Fair queuing is in [`fair_queue`].

mod fair_queue;
mod process;

use std::borrow::Cow;
use std::ffi::OsString;
use std::sync::{Arc, Mutex, MutexGuard};

use futures::future::BoxFuture;
use podium_std_ext::MutexExt as _;
use podium_types::object;
use podium_types::time::InstantExt as _;
use podium_types::validation::Cause;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{Instant, sleep_until, timeout};

use crate::Limits;
use crate::expressions::{CelAuthorizer, CelEngine, Evaluation, EvaluationAborted};
use crate::rule_analysis::{self, Analysis};
use crate::wire::{self, EvaluationResult, Request, RuleViolation};

use fair_queue::{FairQueue, FlowKey};
use process::{Process, WorkerFailure};

/// Maximum expressions compiled per worker request. A CRD may have a thousand, and the CPU time limit applies per
/// request.
const CHECK_BATCH_SIZE: usize = 16;
/// Maximum authorization checks per evaluation. Kubernetes' cost budget allows 28.
const AUTHORIZER_CHECKS_MAX: usize = 32;

/// Evaluates CEL expressions in child processes that run the current executable.
pub struct Pool(Arc<Shared>);

struct Shared {
    arguments: Vec<OsString>,
    limits: Limits,
    queue: FairQueue,
    idle: Mutex<IdleWorkers>,
}

#[derive(Default)]
struct IdleWorkers {
    /// Idle workers and when each became idle. Reused in LIFO order so that surplus workers time out.
    children: Vec<(Process, Instant)>,
    /// Whether the task that terminates idle workers is running.
    has_reaper: bool,
}

impl Pool {
    /// Creates an empty pool. When started with `arguments`, the current executable must call [`serve`](crate::serve).
    #[must_use]
    pub fn new(arguments: &[&str], limits: Limits) -> Self {
        let arguments = arguments.iter().map(OsString::from).collect();
        Self(Arc::new(Shared {
            arguments,
            limits,
            queue: FairQueue::default(),
            idle: Mutex::default(),
        }))
    }

    /// Returns the PIDs of the idle workers.
    #[must_use]
    pub fn idle_children(&self) -> Vec<u32> {
        self.0.idle().children.iter().filter_map(|(child, _)| child.id()).collect()
    }

    /// Waits in the fair queue under `flow`, sends a request to a worker process, and decodes the response. If the
    /// worker fails, the flow is marked as suspect.
    async fn send<Response: DeserializeOwned>(
        &self,
        flow: FlowKey,
        request: &Request<'_>,
        schema: Option<&Arc<Value>>,
    ) -> Result<Response, WorkerFailure> {
        let permit = timeout(self.0.limits.timeout, self.0.queue.take(flow)).await;
        let permit = permit.map_err(|_| WorkerFailure::QueueTimeout)?;
        let shared = Arc::clone(&self.0);
        let request = wire::frame(request);
        let schema = schema.cloned();
        // Continue even if the client disconnects. Otherwise a client could kill workers by disconnecting, and never be
        // penalized.
        let exchange = tokio::spawn(async move {
            let response = shared.exchange(&request, schema.as_ref()).await;
            if let Err(failure) = &response
                && permit.mark_suspect()
            {
                tracing::warn!("{failure}");
            }
            response
        });
        let response = exchange.await.map_err(|_| WorkerFailure::Crashed)??;
        serde_json::from_slice(&response).map_err(|_| WorkerFailure::Crashed)
    }

    async fn check_batch(
        &self,
        expressions: &[String],
        variables: &[&str],
        results: &[&str],
    ) -> Result<Vec<Option<String>>, WorkerFailure> {
        let variables = variables.iter().map(|name| (*name).to_owned()).collect();
        let results = results.iter().map(|name| (*name).to_owned()).collect();
        let request = Request::Check { expressions: expressions.into(), variables, results };
        self.send(FlowKey::new(expressions, ""), &request, None).await
    }

    /// Compiles expressions in batches, and returns each one's error, if any. `results` lists the allowed result types.
    async fn check_all(
        &self,
        expressions: &[String],
        variables: &[&str],
        results: &[&str],
    ) -> Result<Vec<Option<String>>, WorkerFailure> {
        let mut errors = Vec::new();
        let mut batch_size = CHECK_BATCH_SIZE;
        while let Some(batch) = expressions[errors.len()..].chunks(batch_size).next() {
            match self.check_batch(batch, variables, results).await {
                Ok(batch_errors) if batch_errors.len() == batch.len() => {
                    errors.extend(batch_errors);
                }
                Ok(_) => return Err(WorkerFailure::Crashed),
                // An expression in this batch crashes the parser. Report the first one that does, and skip the rest.
                Err(WorkerFailure::Crashed) if batch.len() > 1 => batch_size = 1,
                Err(WorkerFailure::Crashed) => {
                    errors.push(Some("compilation failed: Syntax error".to_owned()));
                    errors.resize(expressions.len(), None);
                }
                Err(failure) => return Err(failure),
            }
        }
        Ok(errors)
    }

    /// Evaluates expressions in a worker process. A worker cannot call the authorizer, so it returns the access reviews
    /// that it needs, and the evaluation is repeated with their decisions until none is pending.
    async fn evaluate_all(
        &self,
        evaluation: &Evaluation,
        authorizer: Option<&dyn CelAuthorizer>,
    ) -> Result<Vec<Result<Value, String>>, EvaluationAborted> {
        let Evaluation { bindings, variables, expressions } = evaluation;
        let namespace = bindings.get("request").and_then(|request| request["namespace"].as_str());
        let flow = FlowKey::new((variables, expressions), namespace.unwrap_or_default());
        let mut decisions = Vec::new();
        loop {
            let request = Request::Evaluate {
                bindings: Cow::Borrowed(bindings),
                variables: variables.into(),
                expressions: expressions.into(),
                decisions: authorizer.map(|_| Cow::Borrowed(&decisions[..])),
            };
            let EvaluationResult { values, questions: pending_reviews } =
                self.send(flow, &request, None).await?;
            if values.len() != expressions.len() {
                return Err(WorkerFailure::Crashed.into());
            }
            let Some(authorizer) = authorizer else { return Ok(values) };
            if pending_reviews.is_empty() {
                return Ok(values);
            }
            if decisions.len() + pending_reviews.len() > AUTHORIZER_CHECKS_MAX {
                return Err(WorkerFailure::TooManyChecks.into());
            }
            for spec in pending_reviews {
                let decision = authorizer.review(&spec).await;
                decisions.push((spec, decision));
            }
        }
    }
}

impl Shared {
    fn idle(&self) -> MutexGuard<'_, IdleWorkers> {
        self.idle.lock_unpoisoned()
    }

    /// Sends a request to an idle worker process, or to a new one, and returns its response. The worker then returns to
    /// the idle list, unless it failed or retains too much memory; dropping it kills it.
    async fn exchange(
        self: &Arc<Self>,
        request: &[u8],
        schema: Option<&Arc<Value>>,
    ) -> Result<Vec<u8>, WorkerFailure> {
        let mut idle_workers = std::iter::from_fn(|| self.idle().children.pop());
        let mut child =
            match idle_workers.find_map(|(mut worker, _)| worker.is_alive().then_some(worker)) {
                Some(child) => child,
                None => Process::start(&self.arguments, self.limits).await?,
            };
        let response = timeout(self.limits.timeout, child.send(request, schema)).await;
        let response = response.map_err(|_| WorkerFailure::ResponseTimeout)??;
        if !child.has_grown() {
            let mut idle = self.idle();
            idle.children.push((child, Instant::now()));
            if !std::mem::replace(&mut idle.has_reaper, true) {
                self.spawn_idle_reaper();
            }
        }
        Ok(response)
    }

    fn spawn_idle_reaper(self: &Arc<Self>) {
        let shared = Arc::downgrade(self);
        tokio::spawn(async move {
            while let Some(next) = shared.upgrade().and_then(|shared| shared.reap_idle()) {
                sleep_until(next).await;
            }
        });
    }

    /// Terminates workers that reached the idle timeout, and returns the next deadline.
    fn reap_idle(&self) -> Option<Instant> {
        let mut idle = self.idle();
        idle.children.retain(|(_, since)| since.elapsed() < self.limits.idle);
        idle.has_reaper = !idle.children.is_empty();
        idle.children.first().map(|(_, since)| since.saturating_add(self.limits.idle))
    }
}

impl CelEngine for Pool {
    fn check_typed<'a>(
        &'a self,
        expressions: &'a [String],
        variables: &'a [&'a str],
        results: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Vec<Option<String>>, EvaluationAborted>> {
        Box::pin(async move { Ok(self.check_all(expressions, variables, results).await?) })
    }

    fn find_type_errors<'a>(
        &'a self,
        expressions: &'a [String],
        variables: &'a Value,
    ) -> BoxFuture<'a, Result<Vec<Option<String>>, EvaluationAborted>> {
        Box::pin(async move {
            let mut errors = Vec::new();
            for batch in expressions.chunks(CHECK_BATCH_SIZE) {
                let flow = FlowKey::new(batch, "");
                let request = Request::CheckTypes {
                    variables: Cow::Borrowed(variables),
                    expressions: batch.into(),
                };
                errors.extend(self.send::<Vec<Option<String>>>(flow, &request, None).await?);
            }
            Ok(errors)
        })
    }

    fn check_rules<'a>(
        &'a self,
        schema: &'a Value,
    ) -> BoxFuture<'a, Result<Vec<Cause>, EvaluationAborted>> {
        Box::pin(async move {
            let mut results = Vec::new();
            for (schema, expressions) in rule_analysis::collect(schema) {
                for batch in expressions.chunks(CHECK_BATCH_SIZE) {
                    let flow = FlowKey::new(
                        batch.iter().map(|expression| &expression.source).collect::<Vec<_>>(),
                        "",
                    );
                    let request = Request::Analyze {
                        schema: Cow::Borrowed(schema),
                        expressions: batch.into(),
                    };
                    let analyses: Vec<Analysis> = self.send(flow, &request, None).await?;
                    results.extend(batch.iter().cloned().zip(analyses));
                }
            }
            Ok(rule_analysis::to_causes(results))
        })
    }

    fn evaluate<'a>(
        &'a self,
        evaluation: &'a Evaluation,
    ) -> BoxFuture<'a, Result<Vec<Result<Value, String>>, EvaluationAborted>> {
        Box::pin(self.evaluate_all(evaluation, None))
    }

    fn evaluate_with<'a>(
        &'a self,
        evaluation: &'a Evaluation,
        authorizer: &'a dyn CelAuthorizer,
    ) -> BoxFuture<'a, Result<Vec<Result<Value, String>>, EvaluationAborted>> {
        Box::pin(self.evaluate_all(evaluation, Some(authorizer)))
    }

    fn validate_rules<'a>(
        &'a self,
        schema: &'a Arc<Value>,
        object: &'a Value,
        old: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<Vec<Cause>, EvaluationAborted>> {
        Box::pin(async move {
            let number = process::cache_key(schema);
            let flow = FlowKey::new(number, object::namespace(object));
            let object = Cow::Borrowed(object);
            let old = old.map(Cow::Borrowed);
            let request = Request::Judge { schema: number, object, old };
            let violations: Vec<RuleViolation> = self.send(flow, &request, Some(schema)).await?;
            Ok(violations.into_iter().map(Cause::from).collect())
        })
    }
}
