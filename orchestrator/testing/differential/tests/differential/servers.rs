//! The two servers under comparison. Both listen on loopback and run without controllers or nodes.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::Instant;

use podium_api::authentication::tokens;
use podium_api::host_traits::{SystemClock, SystemIds};
use podium_api::http::{Server, serve};
use podium_api::pipeline::Config;
use podium_api::streams::NoPodStreams;
use podium_api::{Pipeline, bootstrap};
use podium_store::{EphemeralStore, TransactionId};
use tokio::net::{TcpListener, TcpSocket};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;

use crate::client::{Client, DEADLINE, POLL_INTERVAL};
use crate::pki::Pki;

/// The version of the reference, which `make test-deps` installs.
/// As in `scripts/tools.txt`.
pub(crate) const VERSION: &str = "1.34.3";

/// Starts Podium's API server in this process, on an in-memory store.
pub(crate) async fn start_podium(pki: &Pki) -> Client {
    let (store, clock) = (Arc::new(EphemeralStore::default()), Arc::new(SystemClock::default()));
    let pipeline = Pipeline::new(store, clock, Arc::new(SystemIds), Config::default())
        .with_expressions(Arc::new(crate::cel::pool(podium_cel::Limits::default())));
    bootstrap::ensure(&pipeline, &[[192, 0, 2, 1].into()], 6443).await.expect("built-in objects");
    let keys = tokens::initial_keys(TransactionId(1)).expect("token keys");
    pipeline.store().submit(keys).await.expect("a commit");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let port = listener.local_addr().expect("an address").port();
    let acceptor = TlsAcceptor::from(Arc::new(pki.server_config()));
    let server = Server::new(pipeline, Arc::new(NoPodStreams));
    tokio::spawn(serve(listener, acceptor, server, pki.admin_key(), std::future::pending()));
    Client::new(pki, pki.authority(), port)
}

/// A running kube-apiserver and its etcd. Dropping it kills both and deletes their files.
pub(crate) struct Reference {
    pub(crate) client: Client,
    _processes: [Process; 2],
    _directory: tempfile::TempDir,
}

impl Reference {
    pub(crate) async fn start(pki: &Pki, extra_flags: &str) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path();
        let key = rcgen::KeyPair::generate().expect("a key");
        for (name, pem) in [
            ("ca.crt", pki.authority_pem()),
            ("tokens.key", key.serialize_pem()),
            ("tokens.pub", key.public_key_pem()),
        ] {
            fs::write(path.join(name), pem).expect("a writable directory");
        }
        // The socket reserves the port until kube-apiserver listens on it.
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.set_reuseaddr(true).expect("SO_REUSEADDR");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
        let port = socket.local_addr().expect("an address").port();
        // These URLs name Unix sockets in the working directory.
        let etcd = "--unsafe-no-fsync --listen-peer-urls=unix://localhost:1 \
            --listen-client-urls=unix://localhost:2 --advertise-client-urls=unix://localhost:2";
        let flags = format!(
            "{}\n--secure-port={port} {extra_flags}",
            crate::data("kube-apiserver-flags.txt")
        );
        let mut processes =
            [Process::spawn(path, "etcd", etcd), Process::spawn(path, "kube-apiserver", &flags)];
        let start = Instant::now();
        loop {
            if let Some(client) = ready_client(pki, path, port).await {
                return Self { client, _processes: processes, _directory: directory };
            }
            let is_running = processes.iter_mut().all(|it| matches!(it.0.try_wait(), Ok(None)));
            assert!(
                is_running && start.elapsed() < DEADLINE,
                "the reference did not start:\n{}",
                fs::read_to_string(path.join("log")).unwrap_or_default()
            );
            tokio::time::sleep(10 * POLL_INTERVAL).await;
        }
    }
}

async fn ready_client(pki: &Pki, directory: &Path, port: u16) -> Option<Client> {
    let ca = CertificateDer::pem_file_iter(directory.join("apiserver.crt")).ok()?.last()?.ok()?;
    let client = Client::new(pki, ca, port);
    let response = client.send("GET", "/readyz", String::new()).await.ok()?;
    response.is_success().then_some(client)
}

struct Process(Child);

impl Process {
    fn spawn(directory: &Path, name: &str, flags: &str) -> Self {
        let binary = crate::repository(&format!(".podium/cache/tools/bin/{name}"));
        assert!(binary.exists(), "{name} is missing: run `make test-deps`");
        let log = File::options().create(true).append(true).open(directory.join("log"));
        let flags = flags.lines().filter(|it| !it.starts_with('#')).flat_map(str::split_whitespace);
        let mut command = Command::new(binary);
        command.args(flags).current_dir(directory).env_clear().stderr(log.expect("a log file"));
        Self(command.spawn().expect(name))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
