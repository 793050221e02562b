//! Panic handling in the API server. A panic in a request handler becomes a 500 response, and a panic in the task of an
//! upgraded connection (such as exec) ends only that task. Also exports the process's panic metrics.

use podium_telemetry::Exposition;
use podium_types::panic_containment::{self, Panic, contain_future};

use crate::status::Status;

/// The component name under which panics in request handlers are logged and counted.
pub const COMPONENT: &str = "apiserver";

impl Status {
    /// The response to a request whose handler panicked. The request's write may or may not have been committed.
    #[must_use]
    pub fn panicked(panic: &Panic) -> Self {
        Self { outcome_unknown: true, ..Self::internal(panic) }
    }
}

/// Spawns a task that serves one request. A panic ends only this task.
pub(crate) fn spawn(task: impl Future<Output: Send + 'static> + Send + 'static) {
    podium_tasks::spawn(contain_future(COMPONENT, Box::pin(task)));
}

/// Writes this process's metrics for caught panics and for objects whose reconciliation is suspended after a panic.
pub fn write_metrics(page: &mut Exposition) {
    let mut counts = panic_containment::counts();
    counts.entry(COMPONENT).or_default();
    page.counter("podium_panics_total", "Panics that were limited to one request or object.");
    for (component, count) in counts {
        page.count(&[("component", component)], count);
    }
    page.gauge(
        "podium_quarantined_objects",
        "Objects whose reconciliation is suspended after a panic.",
    );
    page.count(&[], panic_containment::quarantined() as u64);
}
