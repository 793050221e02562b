//! A hook through which the calling binary catches panics in this crate's blocking work, such as unpacking layers. That
//! work runs on other threads, where the caller's own panic handling does not apply.

use std::sync::OnceLock;

type PanicBoundary = fn(&mut dyn FnMut());

static BOUNDARY: OnceLock<PanicBoundary> = OnceLock::new();

/// Runs all blocking work, such as unpacking, through `boundary`. If that catches a panic, the task that awaits the
/// work panics instead.
pub fn set_panic_boundary(boundary: PanicBoundary) {
    BOUNDARY.get_or_init(|| boundary);
}

/// Runs `work` inside the panic boundary. Returns `None` if it panicked.
pub(crate) fn run<T>(work: impl FnOnce() -> T) -> Option<T> {
    let Some(boundary) = BOUNDARY.get() else { return Some(work()) };
    let mut work = Some(work);
    let mut result = None;
    boundary(&mut || result = work.take().map(|work| work()));
    result
}
