//! The node's periodic health check of itself, reported to PID 1. After an upgrade, PID 1 keeps the new OS version only
//! if the check passes (boot assessment). It also treats a node that stops reporting as hung (watchdog).
//!
//! The check acts like a client: it reads the store, calls the API and sends a DNS query. Every check reports a
//! [`podium_init::protocol::Health`], even if unchanged.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use podium_api::client::SharedClient;
use podium_control_plane::RaftStore;
use podium_init::protocol::{Health, SlotsStatus};
use podium_node_common::readiness::is_ready;
use podium_pki::ca::PublishedKeys;
use podium_store::{StoreHandle, View, WatchCache};
use podium_types::kind::resources;
use podium_types::{ObjectKey, Step};
use podium_uplink::endpoint_draining::DrainProgress;
use podium_uplink::machine_directory::MachineDirectory;
use podium_uplink::worker::NO_VOTER;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// Self-check interval while a new OS version is under boot assessment, short enough to catch brief outages.
const TRIAL_INTERVAL: Duration = Duration::from_secs(2);
/// Self-check interval once the OS version has passed boot assessment.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout per probe. Probes run concurrently, so that PID 1 gets reports often enough.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The TLS server name for the API probe. It is in every API server's certificate.
const API_NAME: &str = "kubernetes";

/// The results of one self-check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct HealthSignals {
    /// The node's copy of the cluster state is current.
    caught_up: bool,
    /// Services are programmed in the kernel.
    programmed: bool,
    /// The kernel can route packets to pods on other nodes.
    overlay: bool,
    /// The API responds at this machine's address.
    api: bool,
    /// Cluster DNS resolves names.
    dns: bool,
    /// The Node is Ready.
    ready: bool,
    /// Store members respond, but none of them knows a leader.
    leaderless: bool,
}

/// Derives the node's health from the signals. Only the first failed check is reported.
fn evaluate(signals: &HealthSignals) -> Health {
    let checks = [
        (signals.caught_up, "the node has not synced the cluster state"),
        (signals.programmed, "the node's data path is not programmed"),
        (signals.overlay, "there is no route to pods on other nodes"),
        (signals.api, "the API does not answer"),
        (signals.dns, "cluster DNS does not respond"),
        (signals.ready, "the Node is not Ready"),
    ];
    match checks.into_iter().find(|(has_passed, _)| !has_passed) {
        None => Health::Serving,
        Some((_, failure)) if signals.leaderless => {
            Health::Leaderless(format!("{failure}, and the cluster has no leader"))
        }
        Some((_, failure)) => Health::Lacking(failure.to_owned()),
    }
}

/// The components to check, filled in as startup progresses.
#[derive(Default)]
pub struct HealthCheck {
    /// The store replica, if any. It is set early, because a member may wait for a leader before other components
    /// start.
    pub store: OnceLock<Arc<RaftStore>>,
    /// The other components to probe, set when all are running.
    pub parts: OnceLock<HealthSources>,
    /// The machine directory, set when all components are running.
    pub directory: OnceLock<watch::Receiver<MachineDirectory>>,
    /// The heartbeat table, set when all components are running.
    pub heartbeats: OnceLock<Arc<podium_uplink::heartbeat::HeartbeatTable>>,
}

/// The node components that the self-check probes.
pub struct HealthSources {
    /// The node's name.
    pub name: String,
    /// The node's view of the cluster state.
    pub state: Arc<dyn StoreHandle>,
    /// On a worker, the watch cache that backs `state`.
    pub mirror: Option<WatchCache>,
    /// The node's internal API client.
    pub client: SharedClient,
    /// Tracks the store revision up to which the Service rules are programmed.
    pub progress: Arc<DrainProgress>,
    /// Whether the kernel can route packets to pods on other nodes.
    pub overlay: watch::Receiver<bool>,
    /// Probes the API as an external client.
    pub api: ApiProbe,
    /// The cluster DNS address.
    pub dns: SocketAddr,
}

/// Probes the API at this machine's own address.
pub struct ApiProbe {
    published: watch::Receiver<PublishedKeys>,
    addresses: watch::Receiver<Vec<IpAddr>>,
    port: u16,
}

/// Runs the self-check forever and publishes every result.
///
/// The interval differs while boot assessment has not yet marked the running image as good (`blessed`). `factor` scales
/// the probes' timeout.
pub fn run(
    health_check: Arc<HealthCheck>,
    slots: watch::Receiver<SlotsStatus>,
    factor: u32,
    health_tx: watch::Sender<Health>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        loop {
            health_tx.send_replace(evaluate(
                &health_check.collect_signals(PROBE_TIMEOUT.saturating_mul(factor)).await,
            ));
            let is_boot_unconfirmed = {
                let slots = slots.borrow();
                slots.partition.is_some() && !slots.blessed
            };
            tokio::time::sleep(if is_boot_unconfirmed { TRIAL_INTERVAL } else { CHECK_INTERVAL })
                .await;
        }
    })
}

impl HealthCheck {
    async fn collect_signals(&self, probe_timeout: Duration) -> HealthSignals {
        let signals = match self.parts.get() {
            Some(sources) => sources.check(probe_timeout).await,
            None => HealthSignals::default(),
        };
        let leaderless = !signals.caught_up && self.is_leaderless(probe_timeout).await;
        HealthSignals { leaderless, ..signals }
    }

    async fn is_leaderless(&self, probe_timeout: Duration) -> bool {
        if let Some(store) = self.store.get() {
            let others = timeout(probe_timeout, store.led()).await.unwrap_or_default();
            return !others.is_empty() && others.into_values().all(|leads| !leads);
        }
        match self.parts.get() {
            Some(sources) => sources.voters_are_leaderless(probe_timeout).await,
            None => false,
        }
    }
}

impl HealthSources {
    /// Probes the cluster state, the API and DNS, and reads whether the Service rules and the overlay are programmed.
    /// The caller fills in `leaderless`.
    async fn check(&self, probe_timeout: Duration) -> HealthSignals {
        let view = timeout(probe_timeout, self.view());
        let api = timeout(probe_timeout, self.api.is_ready());
        let dns = timeout(probe_timeout, dns_resolves(self.dns));
        let (view, api, dns) = tokio::join!(view, api, dns);
        let view = view.ok().flatten();
        HealthSignals {
            caught_up: view.is_some(),
            programmed: view
                .as_ref()
                .is_some_and(|view| is_programmed(view, self.progress.local_revision())),
            overlay: *self.overlay.borrow(),
            api: matches!(api, Ok(Ok(true))),
            dns: matches!(dns, Ok(Ok(true))),
            ready: view.as_ref().is_some_and(|view| is_ready(view, &self.name)),
            leaderless: false,
        }
    }

    /// The cluster state, if known to be current.
    async fn view(&self) -> Option<View> {
        match &self.mirror {
            Some(mirror) => mirror.is_synced().then(|| mirror.local()),
            None => self.state.read().await.ok(),
        }
    }

    /// Sends a no-op write to find out whether a voter reports that there is no leader.
    async fn voters_are_leaderless(&self, probe_timeout: Duration) -> bool {
        let key = ObjectKey::new(resources::MACHINES, "", self.name.clone());
        let step = Step::Patch { key, subresource: Some("status"), patch: json!({}) };
        let result = timeout(probe_timeout, self.client.call(step)).await;
        matches!(result, Ok(Err(error)) if error.code == 503 && !error.is(NO_VOTER))
    }
}

/// Whether the Service rules include the latest Service and EndpointSlice changes. False before the initial sync, when
/// there are no rules.
fn is_programmed(view: &View, programmed: u64) -> bool {
    let prefixes = [resources::SERVICES, resources::ENDPOINT_SLICES];
    let prefixes = prefixes.map(|resource| ObjectKey::prefix(&resource, None));
    let records = prefixes.iter().flat_map(|prefix| view.range(prefix));
    let last = records.map(|record| record.mod_revision.0).max().unwrap_or(0);
    programmed >= last.max(1)
}

impl ApiProbe {
    /// Creates a probe that verifies the server against the published CA.
    pub fn new(
        published: watch::Receiver<PublishedKeys>,
        addresses: watch::Receiver<Vec<IpAddr>>,
        port: u16,
    ) -> Self {
        Self { published, addresses, port }
    }

    fn connector(&self) -> Result<TlsConnector, rustls::Error> {
        let mut roots = RootCertStore::empty();
        let published = self.published.borrow();
        let certificates = CertificateDer::pem_slice_iter(published.authority_pem.as_bytes());
        roots.add_parsable_certificates(certificates.flatten());
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(TlsConnector::from(Arc::new(config)))
    }

    async fn is_ready(&self) -> io::Result<bool> {
        let Some(address) = self.addresses.borrow().first().copied() else { return Ok(false) };
        let stream = TcpStream::connect((address, self.port)).await?;
        let name = ServerName::try_from(API_NAME).map_err(io::Error::other)?;
        let connector = self.connector().map_err(io::Error::other)?;
        let mut stream = connector.connect(name, stream).await?;
        let request =
            format!("GET /readyz HTTP/1.1\r\nHost: {API_NAME}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut status_line = [0; "HTTP/1.1 200".len()];
        stream.read_exact(&mut status_line).await?;
        Ok(&status_line == b"HTTP/1.1 200")
    }
}

/// DNS query header (RFC 1035, 4.1.1): an ID, recursion desired, one question.
const QUERY_HEADER: [u8; 12] = [b'p', b'o', 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
const API_SERVICE: [&str; 5] = ["kubernetes", "default", "svc", "cluster", "local"];

/// Resolves the `kubernetes` Service.
async fn dns_resolves(server: SocketAddr) -> io::Result<bool> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    socket.connect(server).await?;
    socket.send(&build_query(&API_SERVICE)).await?;
    let mut answer = [0; 512];
    let length = socket.recv(&mut answer).await?;
    Ok(is_answered(answer.get(..length).unwrap_or_default()))
}

fn build_query(labels: &[&str]) -> Vec<u8> {
    let mut bytes = QUERY_HEADER.to_vec();
    for label in labels {
        bytes.push(label.len() as u8);
        bytes.extend_from_slice(label.as_bytes());
    }
    // Root label, type A, class IN.
    bytes.extend_from_slice(&[0, 0, 1, 0, 1]);
    bytes
}

/// Whether this is a successful response to the query with at least one record.
fn is_answered(answer: &[u8]) -> bool {
    match answer {
        [id_high, id_low, flags, code, _, _, records @ ..] if records.len() >= 6 => {
            [*id_high, *id_low] == QUERY_HEADER[..2]
                && flags & 0x80 != 0
                && code & 0x0f == 0
                && records[..2] != [0, 0]
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use podium_store::{EphemeralStore, Operation, Transaction, TransactionId};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;
    use podium_pki::ca::{CertificateAuthority, ServerNames, ServingCertificate};

    const SERVING: HealthSignals = HealthSignals {
        caught_up: true,
        programmed: true,
        overlay: true,
        api: true,
        dns: true,
        ready: true,
        leaderless: false,
    };

    #[test]
    fn health_reports_the_first_failed_check_and_whether_a_leader_is_missing() {
        let lacking = |what: &str| Health::Lacking(what.to_owned());
        let leaderless = "the node has not synced the cluster state, and the cluster has no leader";
        for (signals, health) in [
            (SERVING, Health::Serving),
            (HealthSignals::default(), lacking("the node has not synced the cluster state")),
            (
                HealthSignals { programmed: false, api: false, ..SERVING },
                lacking("the node's data path is not programmed"),
            ),
            (
                HealthSignals { overlay: false, ready: false, ..SERVING },
                lacking("there is no route to pods on other nodes"),
            ),
            (
                HealthSignals { api: false, dns: false, ..SERVING },
                lacking("the API does not answer"),
            ),
            (
                HealthSignals { dns: false, ready: false, ..SERVING },
                lacking("cluster DNS does not respond"),
            ),
            (HealthSignals { ready: false, ..SERVING }, lacking("the Node is not Ready")),
            (
                HealthSignals { leaderless: true, ..HealthSignals::default() },
                Health::Leaderless(leaderless.to_owned()),
            ),
        ] {
            assert_eq!(evaluate(&signals), health, "{signals:?}");
        }
    }

    #[tokio::test]
    async fn dns_check_requires_an_answer_record() {
        let server = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let address = server.local_addr().expect("an address");
        for (flags, code, records, answered) in [
            (0x81, 0x80, 1, true),
            (0x81, 0x80, 0, false),
            (0x81, 0x83, 0, false),
            (1, 0, 1, false),
        ] {
            let serve = async {
                let mut asked = [0; 512];
                let (length, from) = server.recv_from(&mut asked).await.expect("a question");
                assert_eq!(&asked[12..23], b"\x0akubernetes");
                assert_eq!(asked[length - 5..length], [0, 0, 1, 0, 1]);
                (asked[2], asked[3], asked[7]) = (flags, code, records);
                server.send_to(&asked[..length], from).await.expect("sent");
            };
            let (found, ()) = tokio::join!(dns_resolves(address), serve);
            assert_eq!(found.expect("an answer"), answered, "{flags:x} {code:x} {records}");
        }
    }

    async fn put(
        store: &EphemeralStore,
        id: u128,
        key: &ObjectKey,
        value: serde_json::Value,
    ) -> u64 {
        let put = Operation::Put { key: key.storage_key().into(), value: value.to_string().into() };
        let id = TransactionId(id);
        store
            .transact(Transaction { id, guards: Vec::new(), operations: vec![put] })
            .await
            .expect("written");
        store.local().revision().0
    }

    #[tokio::test]
    async fn service_rules_count_as_programmed_once_they_include_the_last_service_change() {
        let store = EphemeralStore::default();
        assert!(!is_programmed(&store.local(), 0), "nothing was programmed");
        let service = ObjectKey::new(resources::SERVICES, "default", "web");
        let changed = put(&store, 1, &service, json!({})).await;
        let node = ObjectKey::new(resources::NODES, "", "n1");
        let ready =
            |status: &str| json!({"status": {"conditions": [{"type": "Ready", "status": status}]}});
        put(&store, 2, &node, ready("Unknown")).await;
        let view = store.local();
        assert!(!is_programmed(&view, changed - 1) && is_programmed(&view, changed));
        assert!(!is_ready(&view, "n1") && !is_ready(&view, "n2"));
        put(&store, 3, &node, ready("True")).await;
        assert!(is_ready(&store.local(), "n1"));
    }

    #[tokio::test]
    async fn api_probe_requires_readiness_and_trusted_certificate() {
        let authority =
            Arc::new(CertificateAuthority::obtain(&EphemeralStore::default()).await.expect("made"));
        let own = IpAddr::from(Ipv4Addr::LOCALHOST);
        let dns = ServerNames {
            node: "n1".to_owned(),
            machine: vec![own],
            others: Vec::new(),
            other_addresses: Vec::new(),
            service: Ipv4Addr::new(10, 96, 0, 1),
        };
        let shown = ServingCertificate::start(Arc::clone(&authority), watch::channel(dns).1)
            .expect("shown");
        let config = rustls::ServerConfig::builder_with_provider(Arc::new(
            rustls::crypto::ring::default_provider(),
        ))
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(shown));
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind((own, 0)).await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        tokio::spawn(async move {
            for status in ["200 OK", "500 Internal Server Error"] {
                let (stream, _) = listener.accept().await.expect("a client");
                let mut stream = acceptor.accept(stream).await.expect("TLS");
                let mut asked = [0; 11];
                stream.read_exact(&mut asked).await.expect("a request");
                assert_eq!(&asked, b"GET /readyz");
                stream
                    .write_all(format!("HTTP/1.1 {status}\r\n\r\n").as_bytes())
                    .await
                    .expect("sent");
                stream.flush().await.expect("sent");
            }
            let (stream, _) = listener.accept().await.expect("a client");
            // The client aborts because it does not trust the CA.
            let _ = acceptor.accept(stream).await;
        });
        let addresses = watch::channel(vec![own]).1;
        let probe = |authority: &CertificateAuthority| {
            ApiProbe::new(
                watch::channel(PublishedKeys::initial(&authority.pem())).1,
                addresses.clone(),
                port,
            )
        };
        let api = probe(&authority);
        assert!(api.is_ready().await.expect("an answer"));
        assert!(!api.is_ready().await.expect("an answer"));
        let another = CertificateAuthority::obtain(&EphemeralStore::default()).await.expect("made");
        assert!(probe(&another).is_ready().await.is_err());
    }
}
