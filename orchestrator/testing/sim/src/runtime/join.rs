//! Task spawning and join handles of the simulated runtime.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::channel::oneshot;

use crate::executor::{self, Incarnation};

/// The error for a task that was dropped before it finished, because its node crashed.
#[derive(Debug, thiserror::Error)]
#[error("the task's node crashed")]
pub struct JoinError;

/// A handle for awaiting a spawned task's output. Dropping the handle detaches the task.
#[derive(Debug)]
pub struct JoinHandle<T>(oneshot::Receiver<T>);

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map_err(|_| JoinError)
    }
}

/// Starts `future` as a task of the caller's node. The task is dropped when that node crashes.
pub fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    spawn_in(executor::with(|core| core.current()), future)
}

/// Starts `future` as a task of the node boot `life`.
pub fn spawn_in<F>(life: Incarnation, future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    let (sender, receiver) = oneshot::channel();
    // An async block would store the future twice and copy it.
    let task = future.map(move |output| drop(sender.send(output)));
    executor::with(|core| core.spawn(life, Box::pin(task)));
    JoinHandle(receiver)
}

/// Runs `future` as a task of the node boot `life`, and waits until it completes or the node crashes.
pub async fn join_in<F>(life: Incarnation, future: F)
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    drop(spawn_in(life, future).await);
}
