//! Tokio's `spawn` and `spawn_blocking` with the task's type erased, and the threads that keep one kind of work from
//! delaying another.
//!
//! Tokio compiles its task machinery again for each type of future or closure. Boxing them costs an allocation per
//! task, and saves that compile time and code.

mod computation;
mod thread_pool;

use std::any::Any;

use tokio::task::{JoinError, JoinHandle};

pub use computation::{compute, compute_in_turns};
pub use thread_pool::{ThreadPool, start_thread_pools};

type AnyOutput = Box<dyn Any + Send>;

/// Like [`tokio::spawn`], on [`ThreadPool::General`].
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    ThreadPool::General.spawn(future)
}

/// Like [`tokio::task::spawn_blocking`]: the work starts at once, and continues if the result is dropped.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> + Send + 'static {
    downcast_output(spawn_erased(Box::new(|| Box::new(work()))))
}

fn spawn_erased(work: Box<dyn FnOnce() -> AnyOutput + Send>) -> JoinHandle<AnyOutput> {
    ThreadPool::General.handle().spawn_blocking(work)
}

async fn downcast_output<T: 'static>(task: JoinHandle<AnyOutput>) -> Result<T, JoinError> {
    Ok(*task.await?.downcast().expect("the task returns the type that it was spawned with"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocking_work_starts_unpolled_and_reports_its_result_or_panic() {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let task = spawn_blocking(|| sender.send(7).is_ok());
        assert_eq!(spawn(receiver).await.unwrap(), Ok(7));
        assert!(task.await.unwrap());
        assert!(spawn_blocking::<()>(|| panic!("expected")).await.unwrap_err().is_panic());
    }
}
