//! Whether this node does all that it is there for. PID 1 keeps a new version of the operating system only if it does; and a node
//! that does not even say how it is, hangs.
//!
//! It is looked at as others see it: by a read of the store, a request to the API, a question for a name. What is told of it is
//! [`podium_init::protocol::Health`], at every look, whether it is news or not.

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

/// Between two looks while a version is on trial: a short break is to be seen…
const TRIAL: Duration = Duration::from_secs(2);
/// …and when it is blessed.
const USUAL: Duration = Duration::from_secs(10);
/// What does not answer within this does not answer. All is asked at the same time, so that PID 1 is told often enough.
const PATIENCE: Duration = Duration::from_secs(5);
/// Every server of the API has a certificate for this name.
const API_NAME: &str = "kubernetes";

/// What is seen of the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct HealthSignals {
    /// It has the cluster's state as it is now.
    caught_up: bool,
    /// The kernel does what Services say.
    programmed: bool,
    /// The kernel can lead packets to other nodes' pods.
    overlay: bool,
    /// The API answers at this machine's address.
    api: bool,
    /// The cluster's names are answered.
    names: bool,
    /// Its Node is Ready.
    ready: bool,
    /// Members of the store answer, and nobody leads any of them.
    leaderless: bool,
}

/// Names the first thing that is missing.
fn judge(signs: &HealthSignals) -> Health {
    let wanted = [
        (signs.caught_up, "it does not have the cluster's state"),
        (signs.programmed, "its data path is not programmed"),
        (signs.overlay, "there is no way to other nodes' pods"),
        (signs.api, "the API does not answer"),
        (signs.names, "the cluster's names are not answered"),
        (signs.ready, "its Node is not Ready"),
    ];
    match wanted.into_iter().find(|(there, _)| !there) {
        None => Health::Serving,
        Some((_, what)) if signs.leaderless => {
            Health::Leaderless(format!("{what}, and nobody leads the cluster"))
        }
        Some((_, what)) => Health::Lacking(what.to_owned()),
    }
}

/// Where to look, as far as the node has come.
#[derive(Default)]
pub struct HealthCheck {
    /// On a member of the store, which may wait for a leader before it has any other part.
    pub store: OnceLock<Arc<RaftStore>>,
    /// When all parts run.
    pub parts: OnceLock<HealthSources>,
    /// The cluster's machines, from then on.
    pub directory: OnceLock<watch::Receiver<MachineDirectory>>,
    /// Whom this node hears, likewise.
    pub board: OnceLock<Arc<podium_uplink::heartbeat::HeartbeatTable>>,
}

/// The parts of a node, for who looks at them.
pub struct HealthSources {
    /// The node's name.
    pub name: String,
    /// What it has of the cluster's state.
    pub state: Arc<dyn StoreHandle>,
    /// That state on a worker.
    pub mirror: Option<WatchCache>,
    /// The API, as its own parts use it.
    pub client: SharedClient,
    /// How far its service table is.
    pub progress: Arc<DrainProgress>,
    /// Whether the kernel can lead packets to other nodes' pods.
    pub overlay: watch::Receiver<bool>,
    /// The API, as clients use it.
    pub api: ApiProbe,
    /// Where the cluster's names are answered.
    pub names: SocketAddr,
}

/// The API at this machine's own address.
pub struct ApiProbe {
    published: watch::Receiver<PublishedKeys>,
    addresses: watch::Receiver<Vec<IpAddr>>,
    port: u16,
}

/// Looks again and again, and tells what it sees; never returns.
pub fn run(
    checkup: Arc<HealthCheck>,
    slots: watch::Receiver<SlotsStatus>,
    factor: u32,
    told: watch::Sender<Health>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        loop {
            told.send_replace(judge(&checkup.look(PATIENCE.saturating_mul(factor)).await));
            let on_trial = {
                let slots = slots.borrow();
                slots.partition.is_some() && !slots.blessed
            };
            tokio::time::sleep(if on_trial { TRIAL } else { USUAL }).await;
        }
    })
}

impl HealthCheck {
    async fn look(&self, patience: Duration) -> HealthSignals {
        let signs = match self.parts.get() {
            Some(parts) => parts.look(patience).await,
            None => HealthSignals::default(),
        };
        let leaderless = !signs.caught_up && self.is_leaderless(patience).await;
        HealthSignals { leaderless, ..signs }
    }

    async fn is_leaderless(&self, patience: Duration) -> bool {
        if let Some(store) = self.store.get() {
            let others = timeout(patience, store.led()).await.unwrap_or_default();
            return !others.is_empty() && others.into_values().all(|leads| !leads);
        }
        match self.parts.get() {
            Some(parts) => parts.voters_are_leaderless(patience).await,
            None => false,
        }
    }
}

impl HealthSources {
    async fn look(&self, patience: Duration) -> HealthSignals {
        let view = timeout(patience, self.view());
        let api = timeout(patience, self.api.answers());
        let names = timeout(patience, names_answer(self.names));
        let (view, api, names) = tokio::join!(view, api, names);
        let view = view.ok().flatten();
        HealthSignals {
            caught_up: view.is_some(),
            programmed: view.as_ref().is_some_and(|it| is_programmed(it, self.progress.own())),
            overlay: *self.overlay.borrow(),
            api: matches!(api, Ok(Ok(true))),
            names: matches!(names, Ok(Ok(true))),
            ready: view.as_ref().is_some_and(|view| is_ready(view, &self.name)),
            leaderless: false,
        }
    }

    /// The cluster's state, if it is known to be as it is now.
    async fn view(&self) -> Option<View> {
        match &self.mirror {
            Some(mirror) => mirror.is_followed().then(|| mirror.local()),
            None => self.state.read().await.ok(),
        }
    }

    /// Whether a voter says that nothing can be written: a write that would change nothing is asked for.
    async fn voters_are_leaderless(&self, patience: Duration) -> bool {
        let key = ObjectKey::new(resources::MACHINES, "", self.name.clone());
        let step = Step::Patch { key, subresource: Some("status"), patch: json!({}) };
        let asked = timeout(patience, self.client.call(step)).await;
        matches!(asked, Ok(Err(refusal)) if refusal.code == 503 && !refusal.is(NO_VOTER))
    }
}

/// Whether the service table holds the last change of what it is made of. It has no table before it has caught up.
fn is_programmed(view: &View, programmed: u64) -> bool {
    let prefixes = [resources::SERVICES, resources::ENDPOINT_SLICES];
    let prefixes = prefixes.map(|resource| ObjectKey::prefix(&resource, None));
    let records = prefixes.iter().flat_map(|prefix| view.range(prefix));
    let last = records.map(|record| record.mod_revision.0).max().unwrap_or(0);
    programmed >= last.max(1)
}

impl ApiProbe {
    /// Its servers' certificates are by the authority that is published.
    pub fn new(
        published: watch::Receiver<PublishedKeys>,
        addresses: watch::Receiver<Vec<IpAddr>>,
        port: u16,
    ) -> Self {
        Self { published, addresses, port }
    }

    fn connector(&self) -> Result<TlsConnector, rustls::Error> {
        let (mut roots, published) = (RootCertStore::empty(), self.published.borrow());
        let all = CertificateDer::pem_slice_iter(published.authority_pem.as_bytes());
        roots.add_parsable_certificates(all.flatten());
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(TlsConnector::from(Arc::new(config)))
    }

    async fn answers(&self) -> io::Result<bool> {
        let Some(address) = self.addresses.borrow().first().copied() else { return Ok(false) };
        let stream = TcpStream::connect((address, self.port)).await?;
        let name = ServerName::try_from(API_NAME).map_err(io::Error::other)?;
        let connector = self.connector().map_err(io::Error::other)?;
        let mut stream = connector.connect(name, stream).await?;
        let request =
            format!("GET /readyz HTTP/1.1\r\nHost: {API_NAME}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut answer = [0; "HTTP/1.1 200".len()];
        stream.read_exact(&mut answer).await?;
        Ok(&answer == b"HTTP/1.1 200")
    }
}

/// The head of a question (RFC 1035, 4.1.1): an id, recursion desired, one question.
const QUESTION: [u8; 12] = [b'p', b'o', 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
const API_SERVICE: [&str; 5] = ["kubernetes", "default", "svc", "cluster", "local"];

/// Asks for the API's Service.
async fn names_answer(server: SocketAddr) -> io::Result<bool> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    socket.connect(server).await?;
    socket.send(&question(&API_SERVICE)).await?;
    let mut answer = [0; 512];
    let length = socket.recv(&mut answer).await?;
    Ok(is_answered(answer.get(..length).unwrap_or_default()))
}

fn question(labels: &[&str]) -> Vec<u8> {
    let mut bytes = QUESTION.to_vec();
    for label in labels {
        bytes.push(label.len() as u8);
        bytes.extend_from_slice(label.as_bytes());
    }
    // The name's end; an address of the Internet.
    bytes.extend_from_slice(&[0, 0, 1, 0, 1]);
    bytes
}

/// Whether this is an answer to the question, without an error and with a record.
fn is_answered(answer: &[u8]) -> bool {
    match answer {
        [one, two, flags, code, _, _, records @ ..] if records.len() >= 6 => {
            [*one, *two] == QUESTION[..2]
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
        names: true,
        ready: true,
        leaderless: false,
    };

    #[test]
    fn first_thing_that_is_missing_is_named_and_who_could_help_decides_what_it_means() {
        let lacking = |what: &str| Health::Lacking(what.to_owned());
        let leaderless = "it does not have the cluster's state, and nobody leads the cluster";
        for (signs, health) in [
            (SERVING, Health::Serving),
            (HealthSignals::default(), lacking("it does not have the cluster's state")),
            (
                HealthSignals { programmed: false, api: false, ..SERVING },
                lacking("its data path is not programmed"),
            ),
            (
                HealthSignals { overlay: false, ready: false, ..SERVING },
                lacking("there is no way to other nodes' pods"),
            ),
            (
                HealthSignals { api: false, names: false, ..SERVING },
                lacking("the API does not answer"),
            ),
            (
                HealthSignals { names: false, ready: false, ..SERVING },
                lacking("the cluster's names are not answered"),
            ),
            (HealthSignals { ready: false, ..SERVING }, lacking("its Node is not Ready")),
            (
                HealthSignals { leaderless: true, ..HealthSignals::default() },
                Health::Leaderless(leaderless.to_owned()),
            ),
        ] {
            assert_eq!(judge(&signs), health, "{signs:?}");
        }
    }

    #[tokio::test]
    async fn names_are_answered_when_there_is_a_record() {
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
            let (found, ()) = tokio::join!(names_answer(address), serve);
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
    async fn table_is_programmed_up_to_the_last_change_of_a_service() {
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
    async fn api_answers_when_it_is_ready_and_known_by_the_authority() {
        let authority =
            Arc::new(CertificateAuthority::obtain(&EphemeralStore::default()).await.expect("made"));
        let own = IpAddr::from(Ipv4Addr::LOCALHOST);
        let names = ServerNames {
            node: "n1".to_owned(),
            machine: vec![own],
            others: Vec::new(),
            other_addresses: Vec::new(),
            service: Ipv4Addr::new(10, 96, 0, 1),
        };
        let shown = ServingCertificate::start(Arc::clone(&authority), watch::channel(names).1)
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
            // The client ends it, as it does not know the authority.
            let _ = acceptor.accept(stream).await;
        });
        let addresses = watch::channel(vec![own]).1;
        let door = |authority: &CertificateAuthority| {
            ApiProbe::new(
                watch::channel(PublishedKeys::at_first(&authority.pem())).1,
                addresses.clone(),
                port,
            )
        };
        let api = door(&authority);
        assert!(api.answers().await.expect("an answer"));
        assert!(!api.answers().await.expect("an answer"));
        let another = CertificateAuthority::obtain(&EphemeralStore::default()).await.expect("made");
        assert!(door(&another).answers().await.is_err());
    }
}
