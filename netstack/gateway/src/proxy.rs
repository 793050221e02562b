//! The gateway proxy: listeners, the active route table, and client resource limits.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use podium_limits::sizing::GATEWAY_CONNECTIONS;
use podium_limits::{Quota, QuotaLimits, UnauthenticatedPool};
use podium_std_ext::MutexExt as _;
use podium_telemetry::Exposition;
use rustls::server::{ServerSessionMemoryCache, StoresServerSessions};
use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::access_log::AccessLog;
use crate::idle_timeout::Closer;
use crate::rate_limit::RateLimiter;
use crate::request::PasswordChecker;
use crate::routing::Routing;
use crate::table::{Endpoints, Table};
use crate::{connection, udp};

/// The listen backlog.
const BACKLOG: i32 = 4096;
/// The size of the TLS session cache; about 200 bytes per session.
const SESSIONS: usize = 4096;
/// The delay after a failed accept, which lets an evicted connection close.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// The listen address; `::` means all addresses of both IP families.
    pub address: IpAddr,
    /// The connection limit. Above it, the client with the most connections loses its oldest. HTTP/2 streams are
    /// limited likewise to half this number, and evicting one closes its connection.
    pub connections: usize,
    /// The unit of the client timeouts, normally one second.
    pub second: Duration,
}

/// The gateway proxy. It runs on the Tokio runtime in which it receives its tables, until dropped.
pub struct Proxy {
    shared: Arc<Shared>,
    sessions: Arc<dyn StoresServerSessions>,
    /// The listeners. This lock also serializes all updates.
    ports: Mutex<Listeners>,
}

type Listeners = BTreeMap<ListenPort, io::Result<ListenerTask>>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ListenPort {
    Tcp(u16),
    Udp(u16),
}

impl fmt::Display for ListenPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(port) => write!(f, "{port}"),
            Self::Udp(port) => write!(f, "{port}/udp"),
        }
    }
}

fn listen_ports(routing: &Routing) -> BTreeSet<ListenPort> {
    let tcp = routing.ports.keys().chain(routing.tcp_ports.keys()).copied().map(ListenPort::Tcp);
    tcp.chain(routing.udp_ports.keys().copied().map(ListenPort::Udp)).collect()
}

/// State shared by all connections.
pub(crate) struct Shared {
    pub(crate) options: Options,
    routing: Mutex<Arc<Routing>>,
    connections: UnauthenticatedPool<oneshot::Sender<()>>,
    pub(crate) streams: UnauthenticatedPool<Closer>,
    /// UDP sessions have their own limit, so that forged source addresses cannot evict connections.
    pub(crate) udp_sessions: UnauthenticatedPool<oneshot::Sender<()>>,
    /// The limit on mirrored requests.
    pub(crate) mirror_quota: Quota<IpAddr>,
    pub(crate) access_log: AccessLog,
    pub(crate) rate_limiter: Mutex<RateLimiter>,
    pub(crate) passwords: PasswordChecker,
}

impl Shared {
    pub(crate) fn routing(&self) -> Arc<Routing> {
        Arc::clone(&self.routing.lock_unpoisoned())
    }
}

struct ListenerTask(JoinHandle<()>);

impl Drop for ListenerTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Proxy {
    /// Creates a proxy with no routes and no listeners.
    #[must_use]
    pub fn new(options: Options) -> Self {
        let limit = options.connections;
        // Behind a load balancer, all clients may share one address.
        let full = QuotaLimits { all: limit, each: limit };
        let half = QuotaLimits { all: limit / 2, each: limit / 2 };
        let shared = Shared {
            options,
            routing: Mutex::default(),
            connections: UnauthenticatedPool::with_size(&GATEWAY_CONNECTIONS, full),
            // A stalled stream holds more memory than a connection.
            streams: UnauthenticatedPool::with_size(&GATEWAY_CONNECTIONS, half),
            udp_sessions: UnauthenticatedPool::with_size(&GATEWAY_CONNECTIONS, half),
            mirror_quota: Quota::with_size(
                &GATEWAY_CONNECTIONS,
                QuotaLimits { all: limit / 4, each: limit / 8 },
            ),
            access_log: AccessLog::default(),
            rate_limiter: Mutex::default(),
            passwords: PasswordChecker::default(),
        };
        let sessions = ServerSessionMemoryCache::new(SESSIONS);
        Self { shared: Arc::new(shared), sessions, ports: Mutex::default() }
    }

    /// Activates a route table. Backends missing from `endpoints` keep their current endpoints.
    pub fn serve(&self, table: Table, endpoints: &Endpoints) {
        let mut ports = self.ports.lock_unpoisoned();
        let routing = Arc::new(self.shared.routing().next(table, &self.sessions));
        update_endpoints(&routing, endpoints);
        *self.shared.routing.lock_unpoisoned() = Arc::clone(&routing);
        let routes: BTreeSet<&str> = routing.routes().collect();
        self.shared.access_log.keep_routes(|route| routes.contains(route));
        self.listen(&mut ports);
    }

    /// Updates backend endpoints. After it returns, no new request goes to a removed endpoint.
    pub fn update_endpoints(&self, endpoints: &Endpoints) {
        let _changing = self.ports.lock_unpoisoned();
        update_endpoints(&self.shared.routing(), endpoints);
    }

    /// Periodic maintenance: retries failed listeners and closes idle backend connections.
    pub fn maintain(&self) {
        self.listen(&mut self.ports.lock_unpoisoned());
        self.shared.routing().pools.values().for_each(|pool| pool.sweep());
    }

    fn listen(&self, ports: &mut Listeners) {
        let desired = listen_ports(&self.shared.routing());
        ports.retain(|port, listening| listening.is_ok() && desired.contains(port));
        for port in desired {
            ports.entry(port).or_insert_with(|| self.start_listener(port));
        }
    }

    fn start_listener(&self, port: ListenPort) -> io::Result<ListenerTask> {
        let shared = Arc::clone(&self.shared);
        let address = shared.options.address;
        let task = match port {
            ListenPort::Tcp(port) => {
                let socket = bind((address, port).into(), Type::STREAM)?;
                socket.listen(BACKLOG)?;
                let listener = TcpListener::from_std(socket.into())?;
                podium_tasks::spawn(accept(shared, listener, port))
            }
            ListenPort::Udp(port) => {
                let socket = bind((address, port).into(), Type::DGRAM)?;
                let listener = udp::Listener::new(socket.into())?;
                podium_tasks::spawn(udp::serve(shared, listener, port))
            }
        };
        Ok(ListenerTask(task))
    }

    /// Returns whether the route table has no ports.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        listen_ports(&self.shared.routing()).is_empty()
    }

    /// The number of open client connections.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.shared.connections.count()
    }

    /// A readable list of the ports that could not be bound and why; empty if there are none.
    #[must_use]
    pub fn listener_errors(&self) -> String {
        let ports = self.ports.lock_unpoisoned();
        let closed =
            ports.iter().filter_map(|(port, listener)| Some((port, listener.as_ref().err()?)));
        closed.map(|(port, error)| format!("port {port}: {error}")).collect::<Vec<_>>().join("; ")
    }

    /// The access log of recent requests, one per line, and then the backends whose last TLS handshake failed.
    #[must_use]
    pub fn log(&self) -> String {
        let routing = self.shared.routing();
        let errors = routing.pools.iter().filter_map(|(name, pool)| {
            Some(format!("# TLS to {name} failed: {:?}\n", pool.find_tls_error()?))
        });
        std::iter::once(self.shared.access_log.log()).chain(errors).collect()
    }

    /// The health of the routes that have had a failure, by route name.
    #[must_use]
    pub fn judge_routes(&self) -> BTreeMap<String, crate::route_health::RouteHealth> {
        self.shared.access_log.judge_routes()
    }

    /// The metrics in Prometheus text format.
    #[must_use]
    pub fn metrics(&self) -> String {
        let mut exposition = Exposition::default();
        exposition.gauge("podium_gateway_connections", "Open client connections.");
        exposition.count(&[], self.connections() as u64);
        exposition.gauge(
            "podium_gateway_listening",
            "Whether the gateway is listening on a configured port.",
        );
        for (port, listening) in self.ports.lock_unpoisoned().iter() {
            exposition.count(&[("port", &port.to_string())], listening.is_ok().into());
        }
        self.shared.access_log.write(&mut exposition);
        exposition.into_text()
    }
}

fn update_endpoints(routing: &Routing, endpoints: &Endpoints) {
    for (name, addresses) in endpoints {
        if let Some(pool) = routing.pools.get(name) {
            pool.set(addresses);
        }
    }
}

fn bind(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = match Socket::new(Domain::for_address(address), kind, None) {
        // A kernel without IPv6.
        Err(_) if address.is_ipv6() && address.ip().is_unspecified() => {
            return bind((Ipv4Addr::UNSPECIFIED, address.port()).into(), kind);
        }
        socket => socket?,
    };
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    if kind == Type::STREAM {
        socket.set_reuse_address(true)?;
        // Accepted connections inherit this option.
        socket.set_tcp_nodelay(true)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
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
        let client = client.ip().to_canonical();
        let (closer, closed) = oneshot::channel();
        let slot = shared.connections.enter(client, closer);
        let shared = Arc::clone(&shared);
        podium_tasks::spawn(async move {
            let _slot = slot;
            tokio::select! {
                biased;
                () = connection::serve(shared, stream, client, port) => {}
                _ = closed => {}
            }
        });
    }
}
