//! Tells the controllers' reconcile loop when a controller's API write is waiting for an admission webhook or a CEL
//! expression. The loop limits the number of concurrent reconciles, and uses this to keep hanging webhooks from
//! blocking all of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures::channel::mpsc::UnboundedSender;
use futures::future::BoxFuture;
use podium_api::Pipeline;
use podium_api::expressions::{CelAuthorizer, CelEngine, Evaluation, EvaluationAborted};
use podium_api::pipeline::ExternalServices;
use podium_api::webhook_client::{CallError, CallLimits, WebhookClient, WebhookTarget};
use podium_controllers::driver::{Input, RunId};
use podium_types::validation::Cause;
use serde_json::Value;

/// Wraps the API pipeline for one reconcile, to report when it starts and stops waiting for a webhook or a CEL
/// expression.
pub(crate) fn with_wait_tracking(
    pipeline: Pipeline,
    run: RunId,
    sender: UnboundedSender<Input>,
) -> Pipeline {
    let outside = pipeline.external().clone();
    let notifier = Arc::new(WaitNotifier { outside, run, calls: AtomicUsize::new(0), sender });
    pipeline.with_webhook_client(notifier.clone()).with_expressions(notifier)
}

struct WaitNotifier {
    outside: ExternalServices,
    run: RunId,
    /// The number of calls in flight.
    calls: AtomicUsize,
    sender: UnboundedSender<Input>,
}

impl WaitNotifier {
    fn track<'a, T: Send + 'a>(&'a self, call: BoxFuture<'a, T>) -> BoxFuture<'a, T> {
        Box::pin(async move {
            if self.calls.fetch_add(1, Ordering::Relaxed) == 0 {
                self.notify(true);
            }
            let output = call.await;
            if self.calls.fetch_sub(1, Ordering::Relaxed) == 1 {
                self.notify(false);
            }
            output
        })
    }

    fn notify(&self, waits: bool) {
        // The receiver is gone once the term has ended.
        let _ = self.sender.unbounded_send(Input::Waiting { run: self.run, waits });
    }
}

impl WebhookClient for WaitNotifier {
    fn post<'a>(
        &'a self,
        target: &'a WebhookTarget,
        body: Bytes,
        limits: CallLimits,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        self.track(self.outside.webhook_client.post(target, body, limits))
    }
}

impl CelEngine for WaitNotifier {
    fn check_typed<'a>(
        &'a self,
        expressions: &'a [String],
        variables: &'a [&'a str],
        results: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Vec<Option<String>>, EvaluationAborted>> {
        self.track(self.outside.expressions.check_typed(expressions, variables, results))
    }

    fn check_rules<'a>(
        &'a self,
        schema: &'a Value,
    ) -> BoxFuture<'a, Result<Vec<Cause>, EvaluationAborted>> {
        self.track(self.outside.expressions.check_rules(schema))
    }

    fn evaluate<'a>(
        &'a self,
        evaluation: &'a Evaluation,
    ) -> BoxFuture<'a, Result<Vec<Result<Value, String>>, EvaluationAborted>> {
        self.track(self.outside.expressions.evaluate(evaluation))
    }

    fn evaluate_with<'a>(
        &'a self,
        evaluation: &'a Evaluation,
        access: &'a dyn CelAuthorizer,
    ) -> BoxFuture<'a, Result<Vec<Result<Value, String>>, EvaluationAborted>> {
        self.track(self.outside.expressions.evaluate_with(evaluation, access))
    }

    fn validate_rules<'a>(
        &'a self,
        schema: &'a Arc<Value>,
        object: &'a Value,
        old: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<Vec<Cause>, EvaluationAborted>> {
        self.track(self.outside.expressions.validate_rules(schema, object, old))
    }
}
