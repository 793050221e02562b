//! Dedicated thread for unauthenticated clients: TLS handshakes, token verification and anonymous requests.
//!
//! A handshake costs more CPU than most requests. The separate thread keeps authenticated requests from queueing behind
//! handshakes, and limits all unauthenticated clients together to one CPU. These clients share the thread fairly and
//! their number is limited (`clients`), so a legitimate client still authenticates quickly.

use std::future::pending;

use futures::future::{Either, select};
use hyper::rt::Executor;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The runtime that serves unauthenticated connections, stopped on drop. `None` if it could not be started.
pub(super) struct HandshakeThread(Option<Runtime>);

impl HandshakeThread {
    pub(super) fn start() -> Self {
        let mut builder = Builder::new_multi_thread();
        // Sockets stay with the runtime that has accepted them.
        let built = builder.worker_threads(1).thread_name("strangers").enable_time().build();
        if let Err(error) = &built {
            tracing::warn!(%error, "cannot start the thread for unauthenticated clients; using the shared threads");
        }
        Self(built.ok())
    }

    pub(super) fn handle(&self) -> Handle {
        self.0.as_ref().map_or_else(Handle::current, |runtime| runtime.handle().clone())
    }
}

impl Drop for HandshakeThread {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            // Blocking is not allowed in the async context that drops this.
            runtime.shutdown_background();
        }
    }
}

/// Serves a connection on `thread` until it authenticates, then on the current runtime.
pub(super) async fn serve(
    thread: &Handle,
    connection: impl Future<Output = ()> + Send + 'static,
    mut authenticated: watch::Receiver<bool>,
) {
    let until_authenticated = async move {
        let authentication = async {
            if authenticated.wait_for(|authenticated| *authenticated).await.is_err() {
                // The connection is closing anyway.
                pending::<()>().await;
            }
        };
        match select(Box::pin(connection), Box::pin(authentication)).await {
            Either::Left(_) => None,
            Either::Right(((), connection)) => Some(connection),
        }
    };
    if let Some(connection) = run(thread, until_authenticated).await.flatten() {
        connection.await;
    }
}

/// Executor for HTTP/2 request tasks. They run on the connection's runtime until it authenticates.
#[derive(Clone)]
pub(super) struct RequestExecutor {
    /// The runtime for authenticated clients.
    pub(super) main_runtime: Handle,
    pub(super) authenticated: watch::Receiver<bool>,
}

impl<Work: Future<Output = ()> + Send + 'static> Executor<Work> for RequestExecutor {
    fn execute(&self, work: Work) {
        let is_authenticated = *self.authenticated.borrow();
        drop(if is_authenticated {
            self.main_runtime.spawn(work)
        } else {
            podium_tasks::spawn(work)
        });
    }
}

/// Runs `work` on `thread` and cancels it if the caller is dropped. Returns `None` if it was aborted.
pub(super) async fn run<T: Send + 'static>(
    thread: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let mut task = JoinSet::new();
    task.spawn_on(work, thread);
    task.join_next().await?.ok()
}
