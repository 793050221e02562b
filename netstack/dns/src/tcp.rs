//! DNS over TCP with a connection limit. hickory's listener has no limit and spins when file descriptors run out.
//!
//! Clients use TCP briefly, after a truncated response, so a new connection is always accepted. At the limit, the
//! server makes room by closing the oldest connection of the client with the most connections.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt as _;
use hickory_resolver::proto::op::SerialMessage;
use hickory_server::net::DnsStreamHandle as _;
use hickory_server::net::runtime::iocompat::AsyncIoTokioAsStd;
use hickory_server::server::TimeoutStream;
use podium_limits::{UnauthenticatedPool, sizing};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use crate::resolver::{DnsResolver, QueryBuffers, Resolution};
use crate::wire::Transport;

/// An idle client keeps its connection for this long (RFC 7766, 6.2.3: "a few seconds").
const IDLE: Duration = Duration::from_secs(10);
/// The response queue length. Queries are handled sequentially, so it rarely exceeds one.
const ANSWERS_MAX: usize = 32;
/// The delay after a failed accept, which lets an evicted connection close.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);

/// Serves until the future is dropped, which closes all connections.
pub(crate) async fn serve(listener: TcpListener, resolver: DnsResolver) -> io::Result<()> {
    let clients = UnauthenticatedPool::new(&sizing::DNS_CONNECTIONS);
    let mut connections = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while connections.try_join_next().is_some() {}
        let Ok((stream, client)) = accepted else {
            // The usual cause is file descriptor exhaustion.
            clients.close_one();
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let (closer, displaced) = oneshot::channel::<Infallible>();
        let slot = clients.enter(client.ip(), closer);
        let resolver = resolver.clone();
        connections.spawn(async move {
            let _slot = slot;
            tokio::select! {
                () = serve_connection(stream, client, &resolver) => {}
                // Completes only when the connection is evicted.
                _ = displaced => {}
            }
        });
    }
}

/// Answers the queries of one connection in order, until it is idle or closed.
async fn serve_connection(stream: TcpStream, client: SocketAddr, resolver: &DnsResolver) {
    let (queries, mut answers) = hickory_server::net::tcp::TcpStream::from_stream_with_buffer_size(
        AsyncIoTokioAsStd(stream),
        client,
        ANSWERS_MAX,
    );
    let mut queries = TimeoutStream::new(queries, IDLE);
    while let Some(Ok(query)) = queries.next().await {
        let (bytes, _) = query.into_parts();
        let mut buffers = QueryBuffers::default();
        let answer = match resolver.answer(&bytes, (client.ip(), Transport::Tcp), &mut buffers) {
            Resolution::Answered => Some(buffers.out),
            Resolution::Deferred(deferred) => deferred.answer().await,
            Resolution::Ignored => None,
        };
        // Close the connection after a message that is not a query.
        let Some(answer) = answer else { return };
        if answers.send(SerialMessage::new(answer, client)).is_err() {
            return;
        }
    }
}
