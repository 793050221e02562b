//! Aborts the process if store code panics while it runs on a caller's thread.
//!
//! The caller may catch panics and continue, but the store's state cannot be trusted after a panic. A new process
//! rebuilds the state from the log.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};

use futures::FutureExt as _;
use futures::future::BoxFuture;

/// Runs `work`, and aborts the process if it panics.
pub(crate) fn call<T>(work: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|payload| {
        let text = payload.downcast_ref::<String>().map(String::as_str);
        abort(text.or(payload.downcast_ref::<&str>().copied()).unwrap_or_default())
    })
}

/// Boxes a future, so that the process aborts if it panics.
pub(crate) fn future<'a, T: 'a>(work: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
    let mut work = work.boxed();
    poll_fn(move |context| call(|| work.as_mut().poll(context))).boxed()
}

pub(crate) fn abort(cause: &str) -> ! {
    tracing::error!(cause, "aborting after a panic in the store");
    std::process::abort()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    #[test]
    fn store_panic_aborts_the_process_even_if_the_caller_catches_panics() {
        const CHILD: &str = "PODIUM_TEST_CHILD";
        if std::env::var_os(CHILD).is_some() {
            let _ = catch_unwind(|| future::<()>(async { panic!("injected") }).now_or_never());
            return;
        }
        let mut child = std::process::Command::new(std::env::current_exe().expect("this test"));
        child.arg("store_panic_aborts").env(CHILD, "1").current_dir(std::env::temp_dir());
        assert_eq!(child.output().expect("a child").status.signal(), Some(6), "SIGABRT");
    }
}
