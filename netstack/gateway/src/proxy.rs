//! The proxy as a whole: its ports, its table, and how much strangers may have of it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use podium_limits::{Quota, QuotaLimits, UnauthenticatedPool};
use podium_telemetry::Exposition;
use rustls::server::{ServerSessionMemoryCache, StoresServerSessions};
use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::access_log::AccessLog;
use crate::idle_timeout::Closer;
use crate::routing::Routing;
use crate::table::{Endpoints, Table};
use crate::{connection, lock};

/// Connections that the kernel holds until they are taken.
const BACKLOG: i32 = 4096;
/// Sessions of TLS that can be taken up again; about 200 bytes each.
const SESSIONS: usize = 4096;
/// Until a connection that was told to make room has done so.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);

/// How a proxy is to be.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Where it listens; `::` stands for all addresses of both families.
    pub address: IpAddr,
    /// With one more, whoever has the most loses the oldest. The same holds of half as many streams of HTTP/2, where the connection goes too.
    pub connections: usize,
    /// How long a second of its patience with clients is.
    pub second: Duration,
}

/// See the crate. It serves on the runtime in which it is given its tables, until it is dropped.
pub struct Proxy {
    shared: Arc<Shared>,
    sessions: Arc<dyn StoresServerSessions>,
    /// Locked while anything changes.
    ports: Mutex<BTreeMap<u16, io::Result<ListenerTask>>>,
}

/// What all connections have.
pub(crate) struct Shared {
    pub(crate) options: Options,
    routing: Mutex<Arc<Routing>>,
    connections: UnauthenticatedPool<oneshot::Sender<()>>,
    pub(crate) streams: UnauthenticatedPool<Closer>,
    /// For mirrors.
    pub(crate) copies: Quota<IpAddr>,
    pub(crate) journal: AccessLog,
}

impl Shared {
    pub(crate) fn routing(&self) -> Arc<Routing> {
        Arc::clone(&lock(&self.routing))
    }
}

struct ListenerTask(JoinHandle<()>);

impl Drop for ListenerTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Proxy {
    /// Without a table, and so without a port.
    #[must_use]
    pub fn new(options: Options) -> Self {
        let all = options.connections;
        let shared = Shared {
            options,
            routing: Mutex::default(),
            // All clients may have one address, that of a balancer.
            connections: UnauthenticatedPool::new(QuotaLimits { all, each: all }),
            // One whose client does not read holds more than a connection does.
            streams: UnauthenticatedPool::new(QuotaLimits { all: all / 2, each: all / 2 }),
            copies: Quota::new(QuotaLimits { all: all / 4, each: all / 8 }),
            journal: AccessLog::default(),
        };
        let sessions = ServerSessionMemoryCache::new(SESSIONS);
        Self { shared: Arc::new(shared), sessions, ports: Mutex::default() }
    }

    /// Serves by this table from now on; backends that are not among the endpoints keep those that they have.
    pub fn serve(&self, table: Table, endpoints: &Endpoints) {
        let mut ports = lock(&self.ports);
        let routing = Arc::new(self.shared.routing().next(table, &self.sessions));
        place(&routing, endpoints);
        *lock(&self.shared.routing) = Arc::clone(&routing);
        let routes: BTreeSet<&str> = routing.routes().collect();
        self.shared.journal.keep_routes(|route| routes.contains(route));
        self.listen(&mut ports);
    }

    /// These backends are elsewhere now. When it returns, no further request is given to an endpoint that has gone.
    pub fn place(&self, endpoints: &Endpoints) {
        let _changing = lock(&self.ports);
        place(&self.shared.routing(), endpoints);
    }

    /// To be called now and then: tries ports again that were taken, and closes unused connections to endpoints.
    pub fn tend(&self) {
        self.listen(&mut lock(&self.ports));
        self.shared.routing().pools.values().for_each(|pool| pool.sweep());
    }

    fn listen(&self, ports: &mut BTreeMap<u16, io::Result<ListenerTask>>) {
        let routing = self.shared.routing();
        ports.retain(|port, listening| listening.is_ok() && routing.ports.contains_key(port));
        for &port in routing.ports.keys() {
            ports.entry(port).or_insert_with(|| {
                let listener = bind(SocketAddr::new(self.shared.options.address, port))?;
                Ok(ListenerTask(tokio::spawn(accept(Arc::clone(&self.shared), listener, port))))
            });
        }
    }

    /// Whether its table has no port.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.shared.routing().ports.is_empty()
    }

    /// Of clients.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.shared.connections.count()
    }

    /// The ports that it cannot listen on, and why, for people; empty if there is none.
    #[must_use]
    pub fn troubles(&self) -> String {
        let ports = lock(&self.ports);
        let closed = ports.iter().filter_map(|(port, it)| Some((port, it.as_ref().err()?)));
        closed.map(|(port, why)| format!("port {port}: {why}")).collect::<Vec<_>>().join("; ")
    }

    /// The last requests, a line each.
    #[must_use]
    pub fn log(&self) -> String {
        self.shared.journal.log()
    }

    /// In the text of Prometheus.
    #[must_use]
    pub fn metrics(&self) -> String {
        let mut page = Exposition::default();
        page.gauge("podium_gateway_connections", "Connections of clients that are open.");
        page.count(&[], self.connections() as u64);
        page.gauge("podium_gateway_listening", "Whether a port that is asked for could be had.");
        for (port, listening) in lock(&self.ports).iter() {
            page.count(&[("port", &port.to_string())], listening.is_ok().into());
        }
        self.shared.journal.write(&mut page);
        page.into_text()
    }
}

fn place(routing: &Routing, endpoints: &Endpoints) {
    for (name, addresses) in endpoints {
        if let Some(pool) = routing.pools.get(name) {
            pool.set(addresses);
        }
    }
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match Socket::new(Domain::for_address(address), Type::STREAM, None) {
        // A kernel without IPv6.
        Err(_) if address.is_ipv6() && address.ip().is_unspecified() => {
            return bind((Ipv4Addr::UNSPECIFIED, address.port()).into());
        }
        socket => socket?,
    };
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    // Connections inherit it.
    socket.set_tcp_nodelay(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

async fn accept(shared: Arc<Shared>, listener: TcpListener, port: u16) {
    loop {
        let (stream, client) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
            // Descriptors or memory are used up.
            Err(_) => {
                shared.connections.close_one();
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let (client, (closer, closed)) = (client.ip().to_canonical(), oneshot::channel());
        let (place, shared) = (shared.connections.enter(client, closer), Arc::clone(&shared));
        tokio::spawn(async move {
            let _place = place;
            tokio::select! {
                biased;
                () = connection::serve(shared, stream, client, port) => {}
                _ = closed => {}
            }
        });
    }
}
