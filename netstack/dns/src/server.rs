//! The DNS server's sockets, with one task for each.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use rustix::net::sockopt;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;

use crate::resolver::DnsResolver;
use crate::{tcp, udp};

/// The receive buffer size: about 2,500 queries. A dropped query delays its pod by five seconds, and the kernel
/// allocates only what is used.
const RECEIVE_BUFFER_BYTES: usize = 1 << 20;

/// A fatal error of the DNS server.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    #[error("bind the DNS server to {0}")]
    Bind(SocketAddr, #[source] io::Error),
    #[error("the DNS server stopped")]
    Stopped(#[source] io::Error),
}

/// A bound DNS server, driven by [`Server::run`].
pub struct Server {
    sockets: Vec<(UdpSocket, TcpListener)>,
    resolver: DnsResolver,
}

impl Server {
    /// Binds UDP and TCP sockets. Fails if an address is not local or is in use.
    pub async fn bind(
        addresses: &[SocketAddr],
        resolver: DnsResolver,
    ) -> Result<Self, ServerError> {
        let mut sockets = Vec::new();
        for address in addresses {
            let failed = |error| ServerError::Bind(*address, error);
            let socket = UdpSocket::bind(address).await.map_err(failed)?;
            // Without the privilege, the size is capped at the system maximum.
            let _ = sockopt::set_socket_recv_buffer_size_force(&socket, RECEIVE_BUFFER_BYTES)
                .or_else(|_| sockopt::set_socket_recv_buffer_size(&socket, RECEIVE_BUFFER_BYTES));
            sockets.push((socket, TcpListener::bind(address).await.map_err(failed)?));
        }
        Ok(Self { sockets, resolver })
    }

    /// Serves until a socket fails or the future is dropped.
    pub async fn run(self) -> Result<(), ServerError> {
        let mut tasks = JoinSet::new();
        for (socket, listener) in self.sockets {
            tasks.spawn(udp::serve(Arc::new(socket), self.resolver.clone()));
            tasks.spawn(tcp::serve(listener, self.resolver.clone()));
        }
        let Some(ended) = tasks.join_next().await else { return Ok(()) };
        ended.unwrap_or_else(|error| Err(error.into())).map_err(ServerError::Stopped)
    }
}
