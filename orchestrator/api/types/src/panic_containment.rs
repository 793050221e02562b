//! Panic containment: catches a panic so that it fails only one request or the reconciliation of one object, like
//! `HandleCrash` in Kubernetes. A place where panics are caught is called a *boundary*.
//!
//! Boundaries do nothing until a program calls [`install`] or [`enable`], so tests and the simulator fail on every
//! panic. After [`install`], a panic outside a boundary aborts the process. A boundary does not extend to the tasks and
//! threads spawned in it.
//!
//! The caller of [`contain`] must discard, restore or rebuild any state that the work mutates. See
//! docs/internals/decisions/0004-panic-containment.md.

use std::any::Any;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use podium_std_ext::MutexExt as _;

use crate::ObjectKey;

/// The reason of the Event that reports a quarantined object, whose reconciliation is suspended after a panic. The
/// Event is repeated at least every [`RETRY_INTERVAL`].
pub const PANICKED: &str = "ReconcilePanicked";
/// The reason of the Event that reports the end of a quarantine.
pub const RESUMED: &str = "ReconcileResumed";
/// The message of the Event that reports the end of a quarantine.
pub const RESUMED_MESSAGE: &str = "Reconciliation has resumed";
/// The name prefix of the Events for the start and end of a quarantine, so that they can be listed without reading all
/// Events.
pub const EVENT_PREFIX: &str = "quarantine.";
/// The longest time until a quarantined object is retried even though it has not changed. The panic may have been
/// caused by another object, or by the current time.
pub const RETRY_INTERVAL: Duration = Duration::from_secs(60);

static ENABLED: AtomicBool = AtomicBool::new(false);
static LOG: OnceLock<fn(&str, &Panic, &str)> = OnceLock::new();
static COUNTS: Mutex<BTreeMap<&'static str, u64>> = Mutex::new(BTreeMap::new());
static QUARANTINED: LazyLock<Arc<()>> = LazyLock::new(Arc::default);

thread_local! {
    static INSIDE: Cell<bool> = const { Cell::new(false) };
    static LOCATION: Cell<Option<String>> = const { Cell::new(None) };
    static CULPRIT: Cell<Option<Box<ObjectKey>>> = const { Cell::new(None) };
}

/// A panic that was caught instead of aborting the process. Its message goes only to the log, because it may quote data
/// that the client or the Event's reader may not see.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("panic at {location}")]
pub struct Panic {
    /// The source file and line.
    pub location: String,
    /// The object that was being processed: that of the innermost [`blame`] guard, if there was one.
    pub culprit: Option<Box<ObjectKey>>,
}

impl Panic {
    /// The message of the Event [`PANICKED`].
    #[must_use]
    pub fn event_message(&self) -> String {
        format!("Reconciliation failed with a {self}")
    }

    /// Re-raises a panic that another thread caught, so that the caller's `contain` catches it.
    ///
    /// # Panics
    /// Always.
    pub fn resume(self) -> ! {
        // `resume_unwind` skips the hook, which has to abort if there is no boundary.
        assert!(is_contained(), "{self}");
        resume_unwind(Box::new(self))
    }
}

/// Enables catching panics in `contain`, and makes every other panic abort the process. `log` gets the component, the
/// panic and its message.
pub fn install(log: fn(&str, &Panic, &str)) {
    LOG.get_or_init(|| log);
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        print(info);
        std::process::abort();
    }));
    enable();
}

/// Enables catching panics in `contain`, and leaves every other panic to the current panic hook.
pub fn enable() {
    ENABLED.store(true, Ordering::Relaxed);
    let outside = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        if is_contained() {
            LOCATION.set(
                info.location().map(|location| format!("{}:{}", location.file(), location.line())),
            );
        } else {
            outside(info);
        }
    }));
}

/// Whether panic containment is enabled in this process.
#[must_use]
pub fn is_enabled() -> bool {
    ENABLED.load(Ordering::Relaxed)
}

/// Whether a panic at this point would be caught by `contain`.
#[must_use]
pub fn is_contained() -> bool {
    INSIDE.get()
}

/// Runs `work` and catches a panic in it, if containment is enabled. `component` labels the log line and the metric.
///
/// # Errors
/// If `work` panics.
pub fn contain<T>(component: &'static str, work: impl FnOnce() -> T) -> Result<T, Panic> {
    if !is_enabled() {
        return Ok(work());
    }
    let outer = INSIDE.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    INSIDE.set(outer);
    result.map_err(|payload| record(component, &*payload))
}

/// Counts and logs a caught panic. One that [`Panic::resume`] raised again has been recorded already.
fn record(component: &'static str, payload: &(dyn Any + Send)) -> Panic {
    let location = LOCATION.take().unwrap_or_else(|| "an unknown location".to_owned());
    let panic = Panic { location, culprit: CULPRIT.take() };
    if let Some(resumed) = payload.downcast_ref::<Panic>() {
        return Panic { location: resumed.location.clone(), ..panic };
    }
    let mut counts = COUNTS.lock_unpoisoned();
    let count = counts.entry(component).or_default();
    *count = count.saturating_add(1);
    drop(counts);
    if let Some(log) = LOG.get() {
        let text = payload.downcast_ref::<String>().map(String::as_str);
        log(
            component,
            &panic,
            text.or(payload.downcast_ref::<&str>().copied()).unwrap_or_default(),
        );
    }
    panic
}

/// Polls a future and catches a panic in it, if containment is enabled. The caller pins the future, so that a large one
/// is not stored twice.
pub fn contain_future<F: Future + Unpin>(component: &'static str, future: F) -> ContainedFuture<F> {
    ContainedFuture { component, future }
}

/// The future of [`contain_future`].
#[must_use]
pub struct ContainedFuture<F> {
    component: &'static str,
    future: F,
}

impl<F: Future + Unpin> Future for ContainedFuture<F> {
    type Output = Result<F::Output, Panic>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        contain(self.component, || Pin::new(&mut self.future).poll(context))?.map(Ok)
    }
}

/// Records which object of a batch is being processed. If a panic occurs while the returned guard exists, that object
/// is reported as [`Panic::culprit`].
pub fn blame(key: &ObjectKey) -> BlameGuard<'_> {
    BlameGuard(key)
}

/// The guard of [`blame`].
#[must_use]
pub struct BlameGuard<'a>(&'a ObjectKey);

impl Drop for BlameGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            CULPRIT.set(CULPRIT.take().or_else(|| Some(Box::new(self.0.clone()))));
        }
    }
}

/// Held for each object whose reconciliation is suspended after a panic, so that [`quarantined`] counts it.
#[derive(Debug, Clone)]
pub struct QuarantineToken {
    _share: Arc<()>,
}

impl Default for QuarantineToken {
    fn default() -> Self {
        Self { _share: Arc::clone(&QUARANTINED) }
    }
}

/// The number of objects whose reconciliation this process has suspended after a panic.
#[must_use]
pub fn quarantined() -> usize {
    Arc::strong_count(&QUARANTINED).saturating_sub(1)
}

/// The number of panics that this process has caught, by component.
#[must_use]
pub fn counts() -> BTreeMap<&'static str, u64> {
    COUNTS.lock_unpoisoned().clone()
}
