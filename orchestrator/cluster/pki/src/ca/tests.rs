//! Key rotation tests against a voter's API over TLS.

mod revocations;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use podium_api::authentication::certificate_signer::ClientCertSigner;
use podium_api::authentication::client_certificate::AdminKey;
use podium_api::host_traits::SystemClock;
use podium_api::http::{Server, serve, tls_config_from_store};
use podium_api::pipeline::Config;
use podium_api::streams::NoPodStreams;
use podium_api::{Pipeline, User, bootstrap, step_executor};
use podium_store::EphemeralStore;
use podium_types::kind::resources;
use podium_types::{GroupResource, ObjectKey, Step};
use rcgen::{BasicConstraints, IsCa, PublicKeyData as _};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::*;

const LIMIT: Duration = Duration::from_secs(60);
const ROTATION: &str = "/podium/v1/rotation";

struct Voter {
    pipeline: Pipeline,
    authority: Arc<CertificateAuthority>,
    api: SocketAddr,
    admin: Client,
}

/// A client that resumes TLS sessions, as real clients do.
struct Client {
    tls: TlsConnector,
    /// Header lines added to each request.
    headers: String,
}

fn client(roots_pem: &str, login: Option<(&str, &KeyPair)>) -> Client {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(roots_pem.as_bytes()).flatten());
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.expect("versions").with_root_certificates(roots);
    let config = match login {
        None => config.with_no_client_auth(),
        Some((pem, key)) => {
            let chain = vec![CertificateDer::from_pem_slice(pem.as_bytes()).expect("PEM")];
            let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
            config.with_client_auth_cert(chain, key).expect("a pair")
        }
    };
    Client { tls: TlsConnector::from(Arc::new(config)), headers: String::new() }
}

fn administrator(roots_pem: &str, key: &KeyPair) -> Client {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name.push(DnType::OrganizationName, authentication::MASTERS);
    client(roots_pem, Some((&parameters.self_signed(key).expect("signed").pem(), key)))
}

fn bearer(roots_pem: &str, token: &Value) -> Client {
    let headers = format!("Authorization: Bearer {}\r\n", token.as_str().expect("a token"));
    Client { headers, ..client(roots_pem, None) }
}

/// Generates a key and a CSR for it.
fn new_key() -> (KeyPair, Vec<u8>) {
    let key = KeyPair::generate().expect("a key");
    let request = CertificateParams::default().serialize_request(&key).expect("a request");
    (key, request.der().to_vec())
}

async fn put(store: &dyn StoreHandle, key: &str, value: Vec<u8>) {
    let operations = vec![Operation::Put { key: key.into(), value: value.into() }];
    let id = TransactionId(SystemIds.random());
    store.submit(Transaction { id, guards: Vec::new(), operations }).await.expect("committed");
}

impl Voter {
    async fn start() -> Self {
        Self::start_on(Arc::new(EphemeralStore::default())).await
    }

    async fn start_on(store: Arc<dyn StoreHandle>) -> Self {
        Self::start_with(store, &new_key().0).await
    }

    async fn start_with(store: Arc<dyn StoreHandle>, key: &KeyPair) -> Self {
        let authority =
            Arc::new(CertificateAuthority::obtain(&*store).await.expect("an authority"));
        tokio::spawn(Arc::clone(&authority).follow(Arc::clone(&store)));
        crate::service_account_tokens::prepare(Arc::clone(&store)).await;
        let (clock, ids) = (Arc::new(SystemClock::default()), Arc::new(SystemIds));
        let pipeline = Pipeline::new(Arc::clone(&store), clock, ids, Config::default());
        bootstrap::ensure(&pipeline, &[[192, 0, 2, 1].into()], 6443).await.expect("first objects");
        let names = ServerNames {
            node: "n1".to_owned(),
            machine: Vec::new(),
            others: Vec::new(),
            other_addresses: Vec::new(),
            service: Ipv4Addr::new(10, 96, 0, 1),
        };
        let shown = ServingCertificate::start(Arc::clone(&authority), watch::channel(names).1)
            .expect("shown");
        let own = AdminKey(key.subject_public_key_info());
        let tls = tls_config_from_store(Arc::clone(&store), Arc::new(shown), own.clone());
        let server = Server::new(pipeline.clone(), Arc::new(NoPodStreams));
        server.set_certificate_signer(authority.clone());
        server.set_rotation(Arc::new(RotationHandler {
            store,
            authority: authority.clone(),
            configured: own.clone(),
        }));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let api = listener.local_addr().expect("an address");
        let acceptor = TlsAcceptor::from(Arc::new(tls.expect("TLS")));
        tokio::spawn(serve(listener, acceptor, server, own, std::future::pending()));
        Self { pipeline, api, admin: administrator(&authority.pem(), key), authority }
    }

    async fn begin(
        &self,
        client: &Client,
        line: &str,
        head: &str,
    ) -> io::Result<TlsStream<TcpStream>> {
        let name = ServerName::try_from("localhost").expect("a name");
        let mut stream = client.tls.connect(name, TcpStream::connect(self.api).await?).await?;
        let request = format!("{line} HTTP/1.1\r\nHost: localhost\r\n{}{head}", client.headers);
        stream.write_all(request.as_bytes()).await?;
        Ok(stream)
    }

    /// Returns the status code and body. The code is 0 if the connection is rejected.
    async fn ask(&self, client: &Client, line: &str) -> (u16, Value) {
        let head =
            "Connection: close\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}";
        let mut bytes = Vec::new();
        if let Ok(mut stream) = self.begin(client, line, head).await {
            // Treat the bytes received before an error as the response.
            drop(timeout(LIMIT, stream.read_to_end(&mut bytes)).await.expect("in time"));
        }
        let text = String::from_utf8_lossy(&bytes);
        let code = text.split(' ').nth(1).and_then(|code| code.parse().ok());
        let body = text.find('{').zip(text.rfind('}')).map(|(from, to)| &text[from..=to]);
        (code.unwrap_or(0), body.and_then(|it| serde_json::from_str(it).ok()).unwrap_or_default())
    }

    async fn authenticates(&self, client: &Client) -> bool {
        self.ask(client, "GET /api").await.0 == 200
    }

    async fn order(&self, client: &Client, what: &str) -> Value {
        let (code, answer) = self.ask(client, &format!("POST {ROTATION}/{what}")).await;
        assert_eq!(code, 200, "{what}: {answer}");
        answer
    }

    /// Keeps a connection open after a response. The returned future resolves when it closes.
    async fn stay(&self, client: &Client) -> impl Future<Output = ()> + use<> {
        let mut stream = self.begin(client, "GET /api", "\r\n").await.expect("connected");
        let mut first = [0; 12];
        stream.read_exact(&mut first).await.expect("an answer");
        assert_eq!(&first, b"HTTP/1.1 200");
        async move { drop(timeout(LIMIT, stream.read_to_end(&mut Vec::new())).await.expect("cut")) }
    }

    async fn make(&self, resource: GroupResource, object: Value) {
        let made = step_executor::execute_step(
            &self.pipeline,
            &User::admin(),
            Step::Create { resource, object },
        )
        .await;
        made.unwrap_or_else(|status| panic!("{}", status.message));
    }

    async fn person(&self) -> Client {
        let anna =
            json!({"apiVersion": "podium.dev/v1", "kind": "Person", "metadata": {"name": "anna"}});
        self.make(resources::PEOPLE, anna).await;
        let (_, anna) = self.ask(&self.admin, "GET /apis/podium.dev/v1/people/anna").await;
        let ((key, request), uid) = (new_key(), podium_types::object::uid(&anna));
        let pem = self.authority.certify_person("anna", uid, &request).expect("certified");
        client(&self.authority.pem(), Some((&pem, &key)))
    }

    async fn token(&self) -> Value {
        let line = "POST /api/v1/namespaces/default/serviceaccounts/robot/token";
        self.ask(&self.admin, line).await.1["status"]["token"].take()
    }

    /// Runs this many reconcile passes as a newly elected leader.
    async fn lead(&self, passes: usize) {
        let mut turner = RotationController::new(self.pipeline.clone(), false);
        turner.propagation_delay = Duration::ZERO;
        for _ in 0..passes {
            turner.reconcile(1).await;
        }
    }

    async fn stages(&self, of: &str) -> Vec<Value> {
        let (_, all) = self.ask(&self.admin, &format!("GET {ROTATION}")).await;
        all[of]["keys"].as_array().expect("keys").iter().map(|it| it["stage"].clone()).collect()
    }
}

#[tokio::test]
async fn concurrent_voters_create_one_ca() {
    let store = EphemeralStore::default();
    let (one, two) =
        tokio::join!(CertificateAuthority::obtain(&store), CertificateAuthority::obtain(&store));
    let (one, two) = (one.expect("one"), two.expect("two"));
    assert_eq!(one.pem(), two.pem());
    assert_eq!(CertificateAuthority::obtain(&store).await.expect("three").pem(), one.pem());
    assert_eq!(store.local().range("/registry/").count(), 0);
}

#[tokio::test]
async fn ca_rotation_survives_failover_and_keeps_clients_until_drop() {
    let voter = Voter::start().await;
    let (anna, old) = (voter.person().await, voter.authority.pem());
    let metadata = json!({"name": "kube-root-ca.crt", "namespace": "default"});
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"ca.crt": old}});
    voter.make(resources::CONFIG_MAPS, map).await;
    assert_eq!(voter.ask(&anna, &format!("POST {ROTATION}/authority")).await.0, 403);
    voter.order(&voter.admin, "authority?overlapSeconds=0").await;
    voter.lead(5).await;
    assert_eq!(voter.stages("authority").await, ["Signs", "Announced"], "pods do not know it");
    let tell_pods = async || {
        let key = ObjectKey::new(resources::CONFIG_MAPS, "default", "kube-root-ca.crt");
        voter.authority.reload(&**voter.pipeline.store());
        let patch = json!({"data": {"ca.crt": voter.authority.pem()}});
        let step = Step::Patch { key, subresource: None, patch };
        assert!(step_executor::execute_step(&voter.pipeline, &User::admin(), step).await.is_ok());
    };
    tell_pods().await;
    voter.lead(1).await;
    voter.lead(1).await;
    assert_eq!(voter.stages("authority").await, ["Signs", "Announced"], "each leader waits anew");
    voter.lead(2).await;
    assert_eq!(voter.stages("authority").await, ["Signs", "Retired"]);
    let (key, request) = new_key();
    let renewal = format!("renewal?request={}", URL_SAFE_NO_PAD.encode(request));
    let given = voter.order(&anna, &renewal).await;
    assert!(voter.order(&voter.admin, &renewal).await["certificate"].is_null());
    let renewed = client(&old, Some((given["certificate"].as_str().expect("one"), &key)));
    let cut = voter.stay(&anna).await;
    tell_pods().await;
    voter.lead(3).await;
    assert_eq!(voter.stages("authority").await, ["Signs"]);
    cut.await;
    assert!(!voter.authenticates(&anna).await && voter.authenticates(&renewed).await);
    assert!(!voter.authority.pem().contains(&old));
}

#[tokio::test]
async fn second_rotation_ends_the_overlap_of_the_first() {
    let voter = Voter::start().await;
    for request in ["authority", "authority?overlapSeconds=0"] {
        voter.order(&voter.admin, request).await;
        assert_eq!(voter.order(&voter.admin, "renewal").await["announced"], true);
        voter.lead(9).await;
    }
    assert_eq!(voter.stages("authority").await, ["Signs"]);
}

#[tokio::test]
async fn immediate_rotation_revokes_old_certificates_and_tokens() {
    let voter = Voter::start().await;
    let robot = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "robot", "namespace": "default"}});
    voter.make(resources::SERVICE_ACCOUNTS, robot).await;
    let (anna, token) = (voter.person().await, voter.token().await);
    let robot = bearer(&voter.authority.pem(), &token);
    voter.order(&voter.admin, "tokens").await;
    voter.lead(5).await;
    assert_eq!(voter.stages("tokens").await, ["Signs", "Retired"]);
    let cuts = (voter.stay(&anna).await, voter.stay(&robot).await);
    let published = || PublishedKeys::load(&voter.pipeline.store().local()).expect("published");
    assert!(!published().is_revoked(token.as_str().expect("a token")));
    voter.order(&voter.admin, "authority").await;
    voter.order(&voter.admin, "authority?now=true").await;
    voter.order(&voter.admin, "tokens?now=true").await;
    tokio::join!(cuts.0, cuts.1);
    assert!(!voter.authenticates(&anna).await && !voter.authenticates(&robot).await);
    assert_eq!(voter.stages("authority").await, ["Signs"], "nor the one that was announced");
    voter.lead(1).await;
    assert!(published().is_revoked(token.as_str().expect("a token")));
    assert!(voter.authenticates(&bearer(&published().authority_pem, &voter.token().await)).await);
}

#[tokio::test]
async fn revoked_admin_loses_connections_sessions_and_dashboard() {
    let voter = Voter::start().await;
    let ((key, request), roots) = (new_key(), voter.authority.pem());
    let next = administrator(&roots, &key);
    let pass =
        async |of: &Client| bearer(&roots, &voter.ask(of, "POST /page/pass").await.1["pass"]);
    let passes = async |by: &Client| voter.ask(by, "GET /api/v1/namespaces").await.0 == 200;
    let (cut, old_pass) = (voter.stay(&voter.admin).await, pass(&voter.admin).await);
    assert!(!voter.authenticates(&next).await && passes(&old_pass).await);
    let admit = format!("administrator?request={}", URL_SAFE_NO_PAD.encode(request));
    voter.order(&voter.admin, &admit).await;
    assert!(voter.authenticates(&voter.admin).await, "until the next key has been used");
    voter.order(&next, "revocation").await;
    cut.await;
    assert!(!voter.authenticates(&voter.admin).await && !passes(&old_pass).await);
    assert!(passes(&pass(&next).await).await);
    voter.lead(2).await;
    let view = voter.pipeline.store().local();
    let published = super::published_admin_keys::load(&view).expect("published for workers");
    assert!(published.revocation_epoch().is_some());
    assert_eq!(published, podium_api::authentication::admin_keys::Administrators::load(&view));
}

#[tokio::test]
async fn legacy_ca_signs_serving_certificate_while_trusted() {
    let voter = Voter::start().await;
    let (key, mut parameters) = (new_key().0, CertificateParams::default());
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let first = parameters.self_signed(&key).expect("signed");
    let record = json!({"key": key.serialize_pem(), "certificate": first.pem()});
    let (store, taken) = (voter.pipeline.store(), voter.authority.changed());
    put(&**store, CLUSTER.key, record.to_string().into_bytes()).await;
    timeout(LIMIT, taken).await.expect("in time");
    assert_eq!(voter.ask(&client(&first.pem(), None), "GET /version").await.0, 200);
    let mut roots = Roots::clone(&voter.authority.roots());
    let next = RootCa::generate(CLUSTER, Some(&roots.signer.key)).expect("made");
    roots.announce(next.clone(), 0, i64::MAX).expect("room");
    roots
        .take(podium_api::key_rotation::RotationStep::Promote, (0, 0), |_| Err(()))
        .expect("promoted");
    let record = serde_json::to_value(&roots).expect("JSON");
    assert_eq!(record["certificate"], next.certificate, "where the earlier version reads it");
    put(&**store, CLUSTER.key, record.to_string().into_bytes()).await;
    voter.authority.reload(&**store);
    let issued = voter.authority.with_new_key(CertificateParams::default()).expect("issued");
    let [shown] = &issued.certified.cert[..] else { panic!("no chain is needed") };
    let read = |der| X509Certificate::from_der(der).expect("a certificate").1;
    assert!(read(shown).verify_signature(Some(read(first.der()).public_key())).is_ok());
}

#[tokio::test]
async fn rotation_is_rejected_while_a_voter_lacks_support() {
    let voter = Voter::start().await;
    let node = json!({"metadata": {"name": "n2"}, "status": {"nodeInfo": {"kubeletVersion": "v1.37.0+podium"}}});
    for (resource, object) in
        [(resources::NODES, node), (resources::MACHINES, json!({"status": {"voter": true}}))]
    {
        let key = ObjectKey::new(resource, "", "n2").storage_key();
        put(&**voter.pipeline.store(), &key, object.to_string().into_bytes()).await;
    }
    let (code, answer) = voter.ask(&voter.admin, &format!("POST {ROTATION}/authority")).await;
    assert!(code == 422 && answer.to_string().contains("the voter n2"), "{answer}");
}

#[tokio::test]
async fn ca_and_token_keys_from_an_earlier_release_still_work() {
    use podium_api::authentication::tokens::{KEY, Keys};
    use podium_compatibility::{Fixture, assert_same_object};

    for fixture in Fixture::all() {
        let store = Arc::new(fixture.store().await);
        let voter = Voter::start_on(store.clone()).await;
        assert_eq!(fixture.report["ca"], voter.authority.pem());
        for (path, reported) in fixture.objects().filter(|it| it.0.contains("/default/")) {
            assert_same_object(&voter.ask(&voter.admin, &format!("GET {path}")).await.1, reported);
        }
        // The token has expired, so only its signature and claims are checked.
        if let Some(token) = fixture.report["token"].as_str() {
            let view = store.local();
            let keys = Keys::read(&view.get(KEY).expect("token keys").value).expect("valid keys");
            let claims = keys.open(token).expect("a valid signature");
            assert_eq!(claims.bound.serviceaccount.name, "robot");
        }
    }
}

#[test]
fn issued_certificates_pass_strict_verification_by_openssl() {
    let authority = CertificateAuthority::make(CLUSTER).unwrap();
    let names = ServerNames {
        node: "n1".into(),
        machine: Vec::new(),
        others: Vec::new(),
        other_addresses: Vec::new(),
        service: Ipv4Addr::LOCALHOST,
    };
    let serving = authority.issue(&names).unwrap().certified.cert[0].clone();
    let validity = X509Certificate::from_der(&serving).unwrap().1.validity().clone();
    assert!(validity.not_after.timestamp() - validity.not_before.timestamp() < 825 * 86_400);
    let request =
        CertificateParams::default().serialize_request(&KeyPair::generate().unwrap()).unwrap();
    let request =
        authentication::certificate_request::CertificateRequest::from_der(request.der()).unwrap();
    let until = OffsetDateTime::now_utc() + time::Duration::HOUR;
    let client = authority
        .sign_client(&ClientCertRequest { request, enciphers_keys: false, until })
        .unwrap();
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("ca"), authority.pem()).unwrap();
    for (purpose, pem) in [("sslserver", client_certificate::pem(&serving)), ("sslclient", client)]
    {
        std::fs::write(folder.path().join("leaf"), pem).unwrap();
        let arguments = ["verify", "-x509_strict", "-purpose", purpose, "-CAfile", "ca", "leaf"];
        let output = std::process::Command::new("openssl")
            .args(arguments)
            .current_dir(&folder)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}
