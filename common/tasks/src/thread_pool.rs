//! Separate Tokio runtimes for work that has deadlines.
//!
//! A socket or timer is driven by the pool that created it, and `tokio::spawn` stays in the caller's pool. Starting a
//! component in a pool therefore keeps all of it there.

use std::future::pending;
use std::io;
use std::panic::resume_unwind;
use std::pin::Pin;
use std::sync::OnceLock;

use podium_limits::sizing::{BLOCKING_THREADS, RAFT_THREADS, WORKER_THREADS};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::{AbortHandle, JoinHandle};

use crate::{AnyOutput, downcast_output};

/// Indexed by [`ThreadPool`].
static RUNTIMES: OnceLock<[Runtime; 4]> = OnceLock::new();

/// Until [`start_thread_pools`] is called, each of these is the caller's runtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadPool {
    /// Requests, pods, images and everything else.
    General,
    /// Raft, heartbeats and the connections that carry them. It must not run the request pipeline.
    Raft,
    /// The leader's controllers and failure detector.
    Controllers,
    /// Container probes and memory eviction.
    Health,
}

/// Starts the pools for the rest of the process's life. `global_queue_interval` is Tokio's setting.
///
/// # Errors
/// A runtime cannot be created.
pub fn start_thread_pools(global_queue_interval: u32) -> io::Result<()> {
    let start = |name: &str, threads: usize| {
        Builder::new_multi_thread()
            .thread_name(name)
            .worker_threads(threads)
            .max_blocking_threads(BLOCKING_THREADS.get())
            .global_queue_interval(global_queue_interval)
            .enable_all()
            .build()
    };
    let runtimes = [
        start("general", WORKER_THREADS.get())?,
        start("raft", RAFT_THREADS.get())?,
        start("controllers", 1)?,
        start("health", 1)?,
    ];
    RUNTIMES.get_or_init(|| runtimes);
    Ok(())
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl ThreadPool {
    #[must_use]
    pub fn handle(self) -> Handle {
        RUNTIMES
            .get()
            .map_or_else(Handle::current, |runtimes| runtimes[self as usize].handle().clone())
    }

    pub fn spawn<T: Send + 'static>(
        self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let future: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(future);
        self.handle().spawn(future)
    }

    /// Runs `future` in this pool as a part of the calling task: dropping the result cancels it, and its panic reaches
    /// the caller.
    pub fn run<T: Send + 'static>(
        self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> impl Future<Output = T> + Send + 'static {
        let future = Box::pin(future);
        let task = self.spawn(async move { Box::new(future.await) as AnyOutput });
        let guard = AbortOnDrop(task.abort_handle());
        async move {
            let _guard = guard;
            match downcast_output(task).await {
                Ok(output) => return output,
                Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
                Err(_) => {}
            }
            // The runtime is shutting down, and will drop the caller too.
            pending().await
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn dropping_the_caller_cancels_the_work() {
        let (sender, receiver) = oneshot::channel::<()>();
        drop(ThreadPool::Raft.run(async move {
            let _sender = sender;
            pending::<()>().await;
        }));
        assert!(receiver.await.is_err());
    }
}
