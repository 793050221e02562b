//! Client connections of the gateway: TCP forwarding, TLS termination or passthrough, HTTP version detection, and
//! WebSocket tunnels.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use http::HeaderValue;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use podium_limits::ConnectionSlot;
use podium_std_ext::MutexExt as _;
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::TcpStream;
use tokio_rustls::server::StartHandshake;

use crate::access_log::AccessLogEntry;
use crate::client_certificate::PeerCertificate;
use crate::idle_timeout::{Activity, Closer, MonitoredSocket};
use crate::proxy::Shared;
use crate::query_encoder::QueryEncoder;
use crate::rate_limit::Permit;
use crate::routing::Action;
use crate::table::{HTTPS_PORT, TlsMode};
use crate::{policy, proxy_protocol, request, tls};

/// The body buffer size, which also limits HTTP/1.1 headers.
pub(crate) const BUFFER_BYTES: usize = 64 * 1024;
/// The maximum HTTP/2 header list size.
pub(crate) const HEAD_BYTES_MAX: u32 = 64 * 1024;
/// The HTTP/2 flow control window: 20 Mbit/s at a round-trip time of 50 ms.
pub(crate) const WINDOW_BYTES: u32 = 128 * 1024;
/// The concurrent stream limit that RFC 9113, 6.5.2 recommends.
const STREAMS_MAX: u32 = 100;

/// A bidirectional byte stream.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A type-erased socket, so that the HTTP code is instantiated only once.
pub(crate) type Socket = TokioIo<Box<dyn Stream>>;

/// The connection state that a client's requests share.
pub(crate) struct Client {
    pub(crate) shared: Arc<Shared>,
    pub(crate) address: IpAddr,
    /// The local port.
    pub(crate) port: u16,
    /// The port that the client connected to.
    pub(crate) public_port: u16,
    /// The client address and public port as header values.
    pub(crate) forwarded_values: [HeaderValue; 2],
    /// The SNI name, which may be empty; `None` without TLS.
    pub(crate) server_name: Option<String>,
    pub(crate) certificate: Option<Box<PeerCertificate>>,
    pub(crate) is_trusted_proxy: bool,
    /// Whether the PROXY header says that the client has connected to port 443 of a load balancer.
    is_proxied_https: bool,
    pub(crate) activity: Arc<Activity>,
    /// The client and backend sides of an accepted upgrade.
    pub(crate) upgrade: Mutex<Option<[OnUpgrade; 2]>>,
}

impl Client {
    pub(crate) fn is_secure(&self) -> bool {
        self.server_name.is_some() || self.is_proxied_https
    }
}

/// A request from its headers to the end of its response. Dropping it writes the access log entry.
pub(crate) struct InFlightRequest {
    client: Arc<Client>,
    log_entry: Option<AccessLogEntry>,
    /// The request's slot in the HTTP/2 stream limit.
    slot: Option<ConnectionSlot<Closer>>,
    pub(crate) permit: Option<Permit>,
}

impl InFlightRequest {
    pub(crate) fn begin(client: &Arc<Client>, request_line: [&str; 3]) -> Self {
        client.activity.begin();
        let log_entry = Some(AccessLogEntry::begin(client.address, request_line));
        Self { client: Arc::clone(client), log_entry, slot: None, permit: None }
    }

    /// Counts the request as an HTTP/2 stream. At the limit an old stream is evicted; rejecting new ones would let a
    /// few stalled clients lock out all browsers.
    pub(crate) fn count_as_stream(&mut self) {
        let closer = Closer(Some(Arc::clone(&self.client.activity)));
        self.slot = Some(self.client.shared.streams.enter(self.client.address, closer));
    }

    pub(crate) fn note(&mut self, change: impl FnOnce(&mut AccessLogEntry)) {
        if let Some(log_entry) = &mut self.log_entry {
            change(log_entry);
        }
    }
}

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        self.client.activity.end();
        if let Some(mut closer) = self.slot.take().and_then(ConnectionSlot::leave) {
            closer.0.take();
        }
        if let Some(log_entry) = self.log_entry.take() {
            self.client.shared.access_log.note(log_entry);
        }
    }
}

/// Serves a connection until either side closes it or it times out. Connection errors are not logged.
pub(crate) async fn serve(shared: Arc<Shared>, stream: TcpStream, address: IpAddr, port: u16) {
    let is_private = shared.routing().private_ports.contains_key(&port);
    if is_private
        && !stream.local_addr().is_ok_and(|local| shared.routing().serves_address(port, local.ip()))
    {
        return;
    }
    let Ok(address_header) = HeaderValue::try_from(address.to_string()) else { return };
    let activity = Arc::<Activity>::default();
    let second = shared.options.second;
    let stream = MonitoredSocket(stream, Arc::clone(&activity));
    let public_port = shared.routing().public_ports.get(&port).copied().unwrap_or(port);
    let client = Client {
        shared,
        address,
        port,
        public_port,
        forwarded_values: [address_header, public_port.into()],
        server_name: None,
        certificate: None,
        is_trusted_proxy: false,
        is_proxied_https: false,
        activity: Arc::clone(&activity),
        upgrade: Mutex::default(),
    };
    tokio::select! {
        biased;
        _ = open(client, stream) => {}
        () = activity.overdue(second) => {}
    }
}

/// Reads the PROXY protocol header if the peer must send one, then serves the connection as its port requires: as plain
/// TCP, TLS or HTTP. `forwarded_values` holds the client address and the public port for the forwarding headers.
async fn open(mut client: Client, mut stream: MonitoredSocket) -> io::Result<()> {
    let has_header =
        policy::contains(&client.shared.routing().proxy_protocol_sources, client.address);
    if has_header && let Some((address, port)) = Box::pin(proxy_protocol::read(&mut stream)).await?
    {
        if port == HTTPS_PORT {
            client.is_proxied_https = true;
            client.public_port = port;
            client.forwarded_values[1] = port.into();
        }
        client.address = address;
        client.forwarded_values[0] = address.to_string().try_into().map_err(io::Error::other)?;
    }
    client.is_trusted_proxy =
        policy::contains(&client.shared.routing().trusted_proxies, client.address);
    let tcp_action = client.shared.routing().tcp_ports.get(&client.port).cloned();
    if let Some(action) = tcp_action {
        let port = format!(":{}", client.port);
        return Box::pin(pass_through(&client, ["TCP", &port, ""], &action, &[], stream)).await;
    }
    let is_secure =
        client.shared.routing().ports.get(&client.port).is_some_and(|port| port.is_secure);
    let stream: Option<Box<dyn Stream>> = match is_secure {
        true => Box::pin(open_secure(&mut client, stream)).await?,
        false => Some(Box::new(QueryEncoder::new(stream))),
    };
    match stream {
        Some(stream) => serve_http(Arc::new(client), TokioIo::new(stream)).await,
        None => Ok(()),
    }
}

/// The TLS termination or passthrough settings for a server name.
enum TlsHandling {
    Terminated(Arc<ServerConfig>),
    Passthrough(Arc<Action>),
}

fn select_tls_handling(client: &Client, name: &str) -> Option<TlsHandling> {
    let routing = client.shared.routing();
    let Some(site) = routing.virtual_host(client.port, name) else {
        return routing.default_tls_config(client.port).cloned().map(TlsHandling::Terminated);
    };
    match &site.tls_mode {
        TlsMode::Terminate(certificates) => {
            routing.tls_config(site, certificates).map(TlsHandling::Terminated)
        }
        TlsMode::Pass => routing.first(site).map(TlsHandling::Passthrough),
        TlsMode::Plain => None,
    }
}

/// Handles TLS, and returns the decrypted stream if it is terminated here.
async fn open_secure(
    client: &mut Client,
    mut stream: MonitoredSocket,
) -> io::Result<Option<Box<dyn Stream>>> {
    /// A fatal alert, `unrecognized_name` (RFC 6066, 3).
    const UNKNOWN_NAME: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];
    let (hello, read) = tls::hello(&mut stream).await?;
    let name = hello.client_hello().server_name().unwrap_or_default().to_ascii_lowercase();
    match select_tls_handling(client, &name) {
        Some(TlsHandling::Terminated(config)) => {
            client.server_name = Some(name);
            let stream = StartHandshake::from_parts(hello, stream).into_stream(config).await?;
            client.certificate =
                stream.get_ref().1.peer_certificates().and_then(PeerCertificate::parse);
            return Ok(Some(Box::new(QueryEncoder::new(stream))));
        }
        Some(TlsHandling::Passthrough(action)) => {
            pass_through(client, ["TLS", &name, ""], &action, &read, stream).await?;
        }
        // Gateway API expects a passthrough listener to close the connection without a TLS alert.
        None if !client.shared.routing().terminates_tls(client.port) => {}
        None => stream.write_all(&UNKNOWN_NAME).await?,
    }
    Ok(None)
}

/// Connects a client to an endpoint without reading its requests. `already_read` has the bytes consumed from `stream`.
async fn pass_through(
    client: &Client,
    request_line: [&str; 3],
    action: &Action,
    already_read: &[u8],
    mut stream: MonitoredSocket,
) -> io::Result<()> {
    let mut entry = AccessLogEntry::begin(client.address, request_line);
    let is_admitted = action.admits_tunnel(client.address);
    let connected = match action.next_pool() {
        Some(pool) if is_admitted => pool.connect().await.ok(),
        Some(_) | None => None,
    };
    entry.route = Some(Arc::clone(&action.route));
    entry.endpoint = connected.as_ref().map(|(_, address)| *address);
    entry.status = match connected {
        Some(_) => 200,
        None if is_admitted => 502,
        None => 403,
    };
    client.shared.access_log.note(entry);
    let Some((mut endpoint, _)) = connected else { return Ok(()) };
    client.activity.tunnel();
    endpoint.write_all(already_read).await?;
    join(&mut stream, &mut endpoint).await
}

async fn serve_http(client: Arc<Client>, socket: Socket) -> io::Result<()> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().max_buf_size(BUFFER_BYTES).header_read_timeout(None);
    builder
        .http2()
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEAD_BYTES_MAX)
        .max_send_buf_size(BUFFER_BYTES)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(2 * WINDOW_BYTES);
    let service_client = Arc::clone(&client);
    let service = service_fn(move |request| request::answer(Arc::clone(&service_client), request));
    builder.serve_connection_with_upgrades(socket, service).await.map_err(io::Error::other)?;
    // If a request switched protocols, the connection continues as a tunnel to the backend.
    let Some([downstream, upstream]) = client.upgrade.lock_unpoisoned().take() else {
        return Ok(());
    };
    client.activity.tunnel();
    let (downstream, upstream) =
        tokio::try_join!(downstream, upstream).map_err(io::Error::other)?;
    join(&mut TokioIo::new(downstream), &mut TokioIo::new(upstream)).await
}

async fn join(downstream: &mut dyn Stream, upstream: &mut dyn Stream) -> io::Result<()> {
    copy_bidirectional(downstream, upstream).await.map(drop)
}
