//! The ports on which balancers ask whether this node has endpoints of a Service that keeps its traffic local (`healthCheckNodePort`).
//!
//! Any request gets the answer, in the form that kube-proxy gives it: 200 with endpoints, 503 without. Anybody may ask, so all these
//! ports together hold few connections, each for a short time and one answer.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use podium_limits::{QuotaLimits, UnauthenticatedPool};
use podium_uplink::informer::Id;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;

use super::RETRY;

/// One balancer may ask for many Services at once, and is done with each in a moment.
const CONNECTIONS: QuotaLimits = QuotaLimits { all: 256, each: 64 };
/// Balancers give up sooner.
const PATIENCE: Duration = Duration::from_secs(10);
/// Their requests are a few lines.
const REQUEST_BYTES: u64 = 8 * 1024;

/// What is answered, and where.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Check {
    pub(super) port: u16,
    /// That are ready, on this node.
    pub(super) endpoints: usize,
}

/// Of the Services that have changed; `None` for those that have none.
pub(super) type Checks = BTreeMap<Id, Option<Check>>;

/// A connection is closed by dropping this.
type Clients = UnauthenticatedPool<oneshot::Sender<()>>;

/// See the module.
pub(super) struct HealthPorts {
    /// A port is open for as long as its sender is here.
    open: BTreeMap<Id, watch::Sender<Check>>,
    clients: Clients,
}

impl HealthPorts {
    pub(super) fn new() -> Self {
        Self { open: BTreeMap::new(), clients: UnauthenticatedPool::new(CONNECTIONS) }
    }

    pub(super) fn apply(&mut self, checks: Checks) {
        for (id, check) in checks {
            let open = self.open.remove(&id);
            let Some(check) = check else { continue };
            let open = open.filter(|open| open.borrow().port == check.port).unwrap_or_else(|| {
                let (open, told) = watch::channel(check);
                tokio::spawn(keep_open(id.clone(), told, self.clients.clone()));
                open
            });
            open.send_replace(check);
            self.open.insert(id, open);
        }
    }
}

async fn keep_open(id: Id, mut told: watch::Receiver<Check>, clients: Clients) {
    let (port, current) = (told.borrow().port, told.clone());
    tokio::select! {
        () = async { serve(listen(port).await, &id, &current, &clients).await } => {}
        () = async { while told.changed().await.is_ok() {} } => {}
    }
}

/// A pod in the node's network may have the port, or the Service that had it a moment ago.
async fn listen(port: u16) -> TcpListener {
    let mut is_said = false;
    loop {
        match podium_peer::bind(SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))) {
            Ok(listener) => return listener,
            Err(error) if !is_said => {
                tracing::warn!(port, %error, "cannot answer health checks yet");
            }
            Err(_) => {}
        }
        is_said = true;
        tokio::time::sleep(RETRY).await;
    }
}

/// Never returns; its connections end with it.
async fn serve(listener: TcpListener, id: &Id, told: &watch::Receiver<Check>, clients: &Clients) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while connections.try_join_next().is_some() {}
        let Ok((stream, client)) = accepted else {
            // There are no descriptors left, most likely.
            if !clients.close_one() {
                tokio::time::sleep(RETRY).await;
            }
            tokio::task::yield_now().await;
            continue;
        };
        let (closer, displaced) = oneshot::channel();
        let place = clients.enter(client.ip(), closer);
        let text = answer(id, told.borrow().endpoints);
        connections.spawn(async move {
            tokio::select! {
                _ = tokio::time::timeout(PATIENCE, tell(stream, text)) => {}
                _ = displaced => {}
            }
            drop(place);
        });
    }
}

/// The request is read first: closing with unread bytes would reset the connection, and the answer with it.
async fn tell(mut stream: TcpStream, answer: String) -> std::io::Result<()> {
    let mut request = BufReader::with_capacity(512, (&mut stream).take(REQUEST_BYTES));
    let mut line = Vec::new();
    while request.read_until(b'\n', &mut line).await? > b"\r\n".len() {
        line.clear();
    }
    stream.write_all(answer.as_bytes()).await
}

fn answer((namespace, name): &Id, endpoints: usize) -> String {
    let status = if endpoints > 0 { "200 OK" } else { "503 Service Unavailable" };
    let body = json!({"service": {"namespace": namespace, "name": name}, "localEndpoints": endpoints, "serviceProxyHealthy": true});
    let body = format!("{body}\n");
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nX-Load-Balancing-Endpoint-Weight: {endpoints}\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_balancer_is_answered_as_things_are_however_many_strangers_hold_on() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("its address");
        let (open, told) = watch::channel(Check { port: address.port(), endpoints: 2 });
        let clients = UnauthenticatedPool::new(QuotaLimits { all: 4, each: 4 });
        let id = ("shop".to_owned(), "web".to_owned());
        let server = tokio::spawn(async move { serve(listener, &id, &told, &clients).await });
        let mut silent = Vec::new();
        for _ in 0..8 {
            silent.push(TcpStream::connect(address).await.expect("connected"));
        }
        let displaced = tokio::time::timeout(PATIENCE / 2, silent[0].read(&mut [0; 1])).await;
        assert_eq!(displaced.expect("the oldest makes room").expect("its end"), 0);
        for (endpoints, status) in [(2, "HTTP/1.1 200 "), (0, "HTTP/1.1 503 ")] {
            open.send_modify(|check| check.endpoints = endpoints);
            let (mut stream, mut answer) =
                (TcpStream::connect(address).await.expect("connected"), String::new());
            stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: n1\r\n\r\n").await.expect("asked");
            stream.read_to_string(&mut answer).await.expect("answered");
            assert!(
                answer.starts_with(status)
                    && answer.contains(&format!("\"localEndpoints\":{endpoints}")),
                "{answer}"
            );
        }
        server.abort();
    }
}
