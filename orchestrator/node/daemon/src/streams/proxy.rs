//! Pod stream router: uses the agent for local pods and a peer session for pods on other nodes.

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use podium_api::Status;
use podium_api::streams::{Connection, ExecRequest, ExecSession, LogOptions, PodStreams};
use podium_node_common::peer_session;
use podium_peer::{Peers, Protocol};
use podium_uplink::machine_directory::MachineDirectory;
use serde_json::Value;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsStream;

use super::remote;

/// The backend through which a voter's API server reaches the logs, exec and ports of pods on any node.
pub(crate) struct PodStreamProxy {
    /// This node's name.
    pub(crate) name: String,
    /// The backend for this node's own containers.
    pub(crate) local: Arc<dyn PodStreams>,
    /// Connections to the other machines.
    pub(crate) peers: Arc<Peers>,
    /// The other machines' identity keys.
    pub(crate) directory: watch::Receiver<MachineDirectory>,
}

impl PodStreamProxy {
    /// The pod's node if it is remote. `None` for a local pod and for an unscheduled pod, which the agent rejects.
    fn remote_node<'a>(&self, pod: &'a Value) -> Option<&'a str> {
        let node = pod.pointer("/spec/nodeName").and_then(Value::as_str)?;
        (!node.is_empty() && node != self.name).then_some(node)
    }

    async fn open(&self, node: &str) -> Result<TlsStream<TcpStream>, Status> {
        let opened =
            peer_session::open(&self.peers, &self.directory, node, Protocol::Streams).await;
        opened.map_err(|reason| {
            Status::service_unavailable(format!("node {node} cannot be reached: {reason}"))
        })
    }

    /// Opens a session for exec or attach. The TCP timeout is cleared only for piped input, which can cause
    /// backpressure. Other sessions keep it, and notice a dead node sooner.
    async fn open_exec(
        &self,
        node: &str,
        request: &ExecRequest,
    ) -> Result<TlsStream<TcpStream>, Status> {
        let session = self.open(node).await?;
        if request.stdin && !request.tty {
            allow_backpressure(&session);
        }
        Ok(session)
    }
}

/// Clears `TCP_USER_TIMEOUT`, which also closes a healthy connection whose receiver pauses (tcp(7)). Keepalives and the
/// retransmission limit still detect a dead peer.
pub(crate) fn allow_backpressure(session: &TlsStream<TcpStream>) {
    if let Err(error) = socket2::SockRef::from(session.get_ref().0).set_tcp_user_timeout(None) {
        tracing::debug!(%error, "cannot clear TCP_USER_TIMEOUT");
    }
}

impl PodStreams for PodStreamProxy {
    fn logs<'a>(
        &'a self,
        pod: &'a Value,
        options: LogOptions,
    ) -> BoxFuture<'a, Result<BoxStream<'static, std::io::Result<Bytes>>, Status>> {
        Box::pin(async move {
            match self.remote_node(pod) {
                Some(node) => remote::logs(self.open(node).await?, pod, options).await,
                None => self.local.logs(pod, options).await,
            }
        })
    }

    fn exec<'a>(
        &'a self,
        pod: &'a Value,
        request: ExecRequest,
    ) -> BoxFuture<'a, Result<ExecSession, Status>> {
        Box::pin(async move {
            match self.remote_node(pod) {
                Some(node) => {
                    remote::exec(self.open_exec(node, &request).await?, pod, request).await
                }
                None => self.local.exec(pod, request).await,
            }
        })
    }

    fn attach<'a>(
        &'a self,
        pod: &'a Value,
        request: ExecRequest,
    ) -> BoxFuture<'a, Result<ExecSession, Status>> {
        Box::pin(async move {
            match self.remote_node(pod) {
                Some(node) => {
                    remote::attach(self.open_exec(node, &request).await?, pod, request).await
                }
                None => self.local.attach(pod, request).await,
            }
        })
    }

    fn connect<'a>(
        &'a self,
        pod: &'a Value,
        port: u16,
    ) -> BoxFuture<'a, Result<Connection, Status>> {
        Box::pin(async move {
            match self.remote_node(pod) {
                Some(node) => remote::connect(self.open(node).await?, pod, port).await,
                None => self.local.connect(pod, port).await,
            }
        })
    }

    fn connect_to_pod_ip<'a>(
        &'a self,
        pod: &'a Value,
        port: u16,
    ) -> BoxFuture<'a, Result<Connection, Status>> {
        Box::pin(async move {
            match self.remote_node(pod) {
                Some(node) => remote::reach(self.open(node).await?, pod, port).await,
                None => self.local.connect_to_pod_ip(pod, port).await,
            }
        })
    }
}
