//! Long computations inside async tasks. The thread passes its other tasks to another thread first, so they do not
//! wait.

use std::future::poll_fn;
use std::mem;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::Poll;

use podium_limits::sizing::WORKER_THREADS;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::task::block_in_place;

static PERMITS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(WORKER_THREADS.get()));

/// Runs `work` without blocking other tasks. Outside a multi-threaded Tokio runtime, it is a plain call.
pub fn compute<T>(work: impl FnOnce() -> T) -> T {
    let has_workers = Handle::try_current()
        .is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if has_workers { block_in_place(work) } else { work() }
}

/// Runs each poll of `work` with [`compute`]. Only a few polls run at a time in the process, which bounds their threads
/// and memory.
pub async fn compute_in_turns<Work: Future>(mut work: Pin<&mut Work>) -> Work::Output {
    loop {
        let permit = PERMITS.acquire().await;
        let polled = poll_fn(|context| Poll::Ready(compute(|| work.as_mut().poll(context)))).await;
        drop(permit);
        if let Poll::Ready(output) = polled {
            return output;
        }
        wait_for_wakeup().await;
    }
}

async fn wait_for_wakeup() {
    let mut is_woken = false;
    poll_fn(|_| if mem::replace(&mut is_woken, true) { Poll::Ready(()) } else { Poll::Pending })
        .await;
}
