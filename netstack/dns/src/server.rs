//! The server: its sockets, and questions by UDP.
//!
//! One task reads a socket and answers what is known before it reads again: two system calls for a question, and no other task
//! unless an upstream must be asked.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use rustix::net::sockopt;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;

use crate::resolver::{DnsResolver, QueryBuffers, Resolution};
use crate::tcp;
use crate::wire::{DATAGRAM_BYTES, Transport};

/// Some 2,500 questions wait while the node is busy; one that is dropped costs its pod five seconds. The kernel takes only what
/// is used.
const WAITING_BYTES: usize = 1 << 20;

/// Why the name server does not run.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// An address cannot be served; another server may have it.
    #[error("serve names at {0}")]
    Bind(SocketAddr, #[source] io::Error),
    /// It has stopped by itself.
    #[error("the name server has stopped")]
    Stopped(#[source] io::Error),
}

/// A name server on some addresses; it serves while [`Server::run`] runs.
pub struct Server {
    sockets: Vec<(UdpSocket, TcpListener)>,
    names: DnsResolver,
}

impl Server {
    /// Binds the addresses, by UDP and TCP.
    ///
    /// # Errors
    /// An address is not this machine's, or is taken.
    pub async fn bind(addresses: &[SocketAddr], names: DnsResolver) -> Result<Self, ServerError> {
        let mut sockets = Vec::new();
        for address in addresses {
            let failed = |error| ServerError::Bind(*address, error);
            let socket = UdpSocket::bind(address).await.map_err(failed)?;
            // Without the privilege there is as much as anybody gets.
            let _ = sockopt::set_socket_recv_buffer_size_force(&socket, WAITING_BYTES)
                .or_else(|_| sockopt::set_socket_recv_buffer_size(&socket, WAITING_BYTES));
            sockets.push((socket, TcpListener::bind(address).await.map_err(failed)?));
        }
        Ok(Self { sockets, names })
    }

    /// Serves until it fails; dropping the future stops it.
    ///
    /// # Errors
    /// A socket failed.
    pub async fn run(self) -> Result<(), ServerError> {
        let mut tasks = JoinSet::new();
        for (socket, listener) in self.sockets {
            tasks.spawn(datagrams(Arc::new(socket), self.names.clone()));
            tasks.spawn(tcp::serve(listener, self.names.clone()));
        }
        let Some(ended) = tasks.join_next().await else { return Ok(()) };
        ended.unwrap_or_else(|error| Err(error.into())).map_err(ServerError::Stopped)
    }
}

/// An answer that cannot be sent at once is dropped: nobody waits because another one does not take theirs.
async fn datagrams(socket: Arc<UdpSocket>, names: DnsResolver) -> io::Result<()> {
    let mut message = vec![0; usize::from(DATAGRAM_BYTES)];
    let mut desk = QueryBuffers::default();
    socket.writable().await?;
    loop {
        let (length, client) = socket.recv_from(&mut message).await?;
        match names.answer(&message[..length], (client.ip(), Transport::Udp), &mut desk) {
            Resolution::Answered => drop(socket.try_send_to(&desk.out, client)),
            Resolution::Later(later) => {
                // The address is free for the next server as soon as this one has ended.
                let socket = Arc::downgrade(&socket);
                tokio::spawn(async move {
                    if let Some((answer, socket)) = later.answer().await.zip(socket.upgrade()) {
                        let _ = socket.try_send_to(&answer, client);
                    }
                });
            }
            Resolution::Ignored => {}
        }
    }
}
