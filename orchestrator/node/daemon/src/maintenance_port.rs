//! The accept loop of the maintenance port, which serves maintenance mode and the repair of a running node.
//!
//! The number of connections that are not admitted yet is bounded. At the limit, the oldest connection of the address
//! with the most connections is closed, so that one client cannot lock out another.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use podium_limits::UnauthenticatedPool;
use podium_peer::Session;
use podium_peer::maintenance::{MaintenanceEndpoint, PORT};
use tokio::net::TcpListener;
use tokio::sync::oneshot;

/// Delay after an accept error, to let a displaced connection close.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);

/// Connections that are not admitted yet. Dropping the sender closes the connection.
pub(crate) type PendingConnections = UnauthenticatedPool<oneshot::Sender<()>>;

/// A server on the maintenance port.
pub(crate) trait SessionHandler: Send + Sync + 'static {
    type Admitted: Send;

    /// Does the work for which a newer connection may displace this one.
    fn admit(
        &self,
        session: Session,
    ) -> impl Future<Output = anyhow::Result<Self::Admitted>> + Send;

    fn serve(&self, admitted: Self::Admitted) -> impl Future<Output = anyhow::Result<()>> + Send;
}

/// Listens on all present and future addresses.
pub(crate) fn bind() -> io::Result<TcpListener> {
    podium_peer::bind(SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT)))
}

/// Serves sessions until the process exits.
pub(crate) async fn run(
    listener: TcpListener,
    endpoint: MaintenanceEndpoint,
    pending: PendingConnections,
    handler: Arc<impl SessionHandler>,
) {
    loop {
        let Ok((stream, remote)) = listener.accept().await else {
            pending.close_one();
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
        let (displace, displaced) = oneshot::channel();
        let slot = pending.enter(remote.ip(), displace);
        let endpoint = endpoint.clone();
        let handler = Arc::clone(&handler);
        podium_tasks::spawn(async move {
            let admit = async { handler.admit(endpoint.accept(stream, remote).await?).await };
            let served = async {
                let admitted = tokio::select! {
                    admitted = admit => admitted?,
                    _ = displaced => bail!("displaced by a newer connection"),
                };
                drop(slot);
                handler.serve(admitted).await
            };
            if let Err(error) = served.await {
                tracing::debug!(%remote, "a session on the maintenance port failed: {error:#}");
            }
        });
    }
}
