//! API server proxy on worker nodes: forwards each TCP connection on the API port to the API server of a voter
//! (control-plane machine), without terminating TLS.
//!
//! TLS runs between the client and the voter, whose certificate lists every node. Clients can therefore use any node's
//! address, and a compromised node can neither read nor forge traffic.
//!
//! The proxy cannot tell which clients are authenticated. At the connection limit it closes the oldest connection of
//! the source address with the most connections. The voter itself closes unusable connections, as it does for direct
//! clients.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use podium_limits::{UnauthenticatedPool, sizing};
use tokio::io::{AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Timeout for connecting to a control-plane machine, after which the next one is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay after an accept error, so that the evicted connection can be released.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);
/// Minimum interval between logged accept errors, which arrive by the thousand.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Forwards connections to the API servers, forever. `voters` returns the current API addresses of the control-plane
/// machines.
pub async fn run(
    listener: TcpListener,
    voters: impl Fn() -> Vec<SocketAddr> + Send + Sync + 'static,
) -> ! {
    run_with_preamble(listener, voters, "").await
}

/// Forwards connections like [`run`], and sends `preamble` to the API server before the bytes of each client.
pub async fn run_with_preamble(
    listener: TcpListener,
    voters: impl Fn() -> Vec<SocketAddr> + Send + Sync + 'static,
    preamble: &str,
) -> ! {
    let preamble: Arc<str> = preamble.into();
    let voters = Arc::new(voters);
    let next_voter = Arc::new(AtomicUsize::new(0));
    let clients = UnauthenticatedPool::new(&sizing::API_PROXY_CONNECTIONS);
    let mut last_warning: Option<Instant> = None;
    loop {
        let (mut client, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                clients.close_one();
                if last_warning.is_none_or(|logged_at| logged_at.elapsed() > WARNING_INTERVAL) {
                    tracing::warn!(%error, "API proxy cannot accept a connection");
                    last_warning = Some(Instant::now());
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let (closer, evicted) = oneshot::channel::<Infallible>();
        let slot = clients.enter(from.ip(), closer);
        let voters = Arc::clone(&voters);
        let next_voter = Arc::clone(&next_voter);
        let preamble = Arc::clone(&preamble);
        podium_tasks::spawn(async move {
            let _slot = slot;
            let first_voter = next_voter.fetch_add(1, Ordering::Relaxed);
            let Some(mut voter) = connect(&voters(), first_voter).await else {
                return tracing::warn!("API proxy closed a connection: no voter is reachable");
            };
            // Disable Nagle's algorithm, so that small watch frames are not delayed.
            let _ = client.set_nodelay(true);
            let _ = voter.set_nodelay(true);
            if voter.write_all(preamble.as_bytes()).await.is_err() {
                return;
            }
            tokio::select! {
                // The client and the voter handle connection errors.
                _ = copy_bidirectional(&mut client, &mut voter) => {}
                // Completes only when the connection is evicted; no value is ever sent.
                _ = evicted => {}
            }
        });
    }
}

/// Connects to the first reachable control-plane machine, in round-robin order from index `first`.
async fn connect(voters: &[SocketAddr], first: usize) -> Option<TcpStream> {
    let start = first.checked_rem(voters.len())?;
    for voter in voters.iter().cycle().skip(start).take(voters.len()) {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(voter)).await {
            Ok(Ok(stream)) => return Some(stream),
            Ok(Err(error)) => tracing::debug!(%voter, %error, "cannot connect to voter"),
            Err(_) => tracing::debug!(%voter, "timed out connecting to voter"),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::io::AsyncReadExt as _;

    use super::*;

    async fn listen() -> (TcpListener, SocketAddr) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let address = listener.local_addr().expect("an address");
        (listener, address)
    }

    /// Starts a fake API server that sends its name and then echoes its input.
    async fn voter(name: &'static str) -> SocketAddr {
        let (listener, address) = listen().await;
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.expect("a connection");
                tokio::spawn(async move {
                    stream.write_all(name.as_bytes()).await.expect("written");
                    let (mut incoming, mut outgoing) = stream.split();
                    let _ = tokio::io::copy(&mut incoming, &mut outgoing).await;
                });
            }
        });
        address
    }

    /// Sends `word` through the proxy and returns the response.
    async fn exchange(node: SocketAddr, word: &str) -> String {
        let mut stream = TcpStream::connect(node).await.expect("connected");
        stream.write_all(word.as_bytes()).await.expect("written");
        stream.shutdown().await.expect("closed");
        let mut received = String::new();
        stream.read_to_string(&mut received).await.expect("read");
        received
    }

    #[tokio::test]
    async fn api_proxy_uses_round_robin_and_skips_dead_voters() {
        let (dead, dead_address) = listen().await;
        drop(dead);
        let voters = vec![voter("a:").await, dead_address, voter("c:").await];
        let (listener, node) = listen().await;
        let proxy = tokio::spawn(run(listener, move || voters.clone()));
        let mut received = Vec::new();
        for word in ["one", "two", "three", "four"] {
            received.push(exchange(node, word).await);
        }
        assert_eq!(received, ["a:one", "c:two", "c:three", "a:four"]);
        proxy.abort();
    }

    #[tokio::test]
    async fn idle_clients_cannot_starve_api_proxy() {
        let voters = vec![voter("a:").await];
        let (listener, node) = listen().await;
        let proxy = tokio::spawn(run(listener, move || voters.clone()));
        let mut silent = Vec::new();
        for _ in 0..=sizing::API_PROXY_CONNECTIONS.quota().each {
            silent.push(TcpStream::connect(node).await.expect("connected"));
        }
        assert_eq!(exchange(node, "one").await, "a:one");
        let mut received = Vec::new();
        // The client may have received the greeting before its eviction.
        let _ = silent[0].read_to_end(&mut received).await;
        proxy.abort();
    }

    #[tokio::test]
    async fn api_proxy_closes_connection_when_no_voter_is_available() {
        let (listener, node) = listen().await;
        let proxy = tokio::spawn(run(listener, Vec::new));
        let mut stream = TcpStream::connect(node).await.expect("connected");
        let mut received = Vec::new();
        assert!(matches!(stream.read_to_end(&mut received).await, Ok(0) | Err(_)));
        proxy.abort();
    }
}
