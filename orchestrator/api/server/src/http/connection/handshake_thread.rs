//! What strangers cost is done aside, on one thread of its own: handshakes and tokens above all, and the answers to those who stay strangers.
//!
//! A handshake takes the processor longer than most requests. However many there are in a second, members' requests do not wait
//! behind them, and strangers never take more than one processor. Among themselves they take turns, and how many are in the line is
//! bounded (`clients`), so a member that comes has soon proven itself.

use std::future::pending;
use std::io;

use futures::future::{Either, select};
use hyper::rt::Executor;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The thread; it ends with this. `None` if there could not be one.
pub(super) struct HandshakeThread(Option<Runtime>);

impl HandshakeThread {
    pub(super) fn start() -> Self {
        let mut builder = Builder::new_multi_thread();
        // Sockets stay with the runtime that has accepted them.
        let built = builder.worker_threads(1).thread_name("strangers").enable_time().build();
        let complain =
            |error: &io::Error| tracing::warn!(%error, "strangers share the others' threads");
        Self(built.inspect_err(complain).ok())
    }

    pub(super) fn handle(&self) -> Handle {
        self.0.as_ref().map_or_else(Handle::current, |own| own.handle().clone())
    }
}

impl Drop for HandshakeThread {
    fn drop(&mut self) {
        if let Some(own) = self.0.take() {
            // Waiting for it is not allowed where this is dropped.
            own.shutdown_background();
        }
    }
}

/// Serves a connection there until it has proven something, and here from then on.
pub(super) async fn serve(
    thread: &Handle,
    connection: impl Future<Output = ()> + Send + 'static,
    mut proven: watch::Receiver<bool>,
) {
    let beginning = async move {
        let known = async {
            if proven.wait_for(|proven| *proven).await.is_err() {
                // It ends by itself.
                pending::<()>().await;
            }
        };
        match select(Box::pin(connection), Box::pin(known)).await {
            Either::Left(_) => None,
            Either::Right(((), connection)) => Some(connection),
        }
    };
    if let Some(connection) = run(thread, beginning).await.flatten() {
        connection.await;
    }
}

/// Begins the requests of an HTTP/2 connection, each a task of its own: with the connection, until it has proven something.
#[derive(Clone)]
pub(super) struct RequestExecutor {
    /// Where everybody is served who is known.
    pub(super) home: Handle,
    pub(super) proven: watch::Receiver<bool>,
}

impl<Work: Future<Output = ()> + Send + 'static> Executor<Work> for RequestExecutor {
    fn execute(&self, work: Work) {
        let is_known = *self.proven.borrow();
        drop(if is_known { self.home.spawn(work) } else { tokio::spawn(work) });
    }
}

/// Does some work there, and ends it when nobody waits for it any more; `None` if it had to end before.
pub(super) async fn run<Done: Send + 'static>(
    thread: &Handle,
    work: impl Future<Output = Done> + Send + 'static,
) -> Option<Done> {
    let mut task = JoinSet::new();
    task.spawn_on(work, thread);
    task.join_next().await?.ok()
}
