//! Tells the driver while a run waits for a server of others, so that webhooks which hang do not take the places of all runs.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures::channel::mpsc::UnboundedSender;
use futures::future::BoxFuture;
use podium_api::Pipeline;
use podium_api::callbacks::{CallError, Callbacks, Callee, Patience};
use podium_control::driver::{Input, RunId};

/// The same pipeline for one run, which says when it begins to wait and when that is over.
pub(crate) fn telling(pipeline: Pipeline, run: RunId, tell: UnboundedSender<Input>) -> Pipeline {
    let callbacks = Arc::clone(&pipeline.outside().callbacks);
    pipeline.with_callbacks(Arc::new(Telling { callbacks, run, calls: AtomicUsize::new(0), tell }))
}

struct Telling {
    callbacks: Arc<dyn Callbacks>,
    run: RunId,
    /// Those under way.
    calls: AtomicUsize,
    tell: UnboundedSender<Input>,
}

impl Telling {
    fn say(&self, waits: bool) {
        // Nobody hears it when the term is over.
        let _ = self.tell.unbounded_send(Input::Waiting { run: self.run, waits });
    }
}

impl Callbacks for Telling {
    fn post<'a>(
        &'a self,
        callee: &'a Callee,
        body: Bytes,
        patience: Patience,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move {
            if self.calls.fetch_add(1, Ordering::Relaxed) == 0 {
                self.say(true);
            }
            let answer = self.callbacks.post(callee, body, patience).await;
            if self.calls.fetch_sub(1, Ordering::Relaxed) == 1 {
                self.say(false);
            }
            answer
        })
    }
}
