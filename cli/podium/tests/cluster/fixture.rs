//! CLI test environment: an API server with two machines and a pod, and an empty home and working directory.

use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_api::authentication::tokens;
use podium_api::host_traits::{SystemClock, SystemIds};
use podium_api::http::{Server, serve};
use podium_api::pipeline::Config;
use podium_api::streams::NoPodStreams;
use podium_api::{Pipeline, bootstrap};
use podium_client::https::HttpsClient;
use podium_store::{EphemeralStore, TransactionId};
use serde_json::{Value, json};
use tokio_rustls::TlsAcceptor;

use crate::fake_machines::FakeMachines;
use crate::pki::{Identity, Pki};

pub(crate) const MACHINES: &str = "/apis/podium.dev/v1/machines";
/// A URL on which nothing listens.
pub(crate) const DEAD: &str = "https://127.0.0.1:1";

pub(crate) struct Fixture {
    pub(crate) pki: Pki,
    pub(crate) url: String,
    admin: HttpsClient,
    folder: tempfile::TempDir,
    _runtime: tokio::runtime::Runtime,
}

/// The exit code and output of a command.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) error: String,
}

impl Fixture {
    /// Creates the environment, with the admin kubeconfig in `$HOME/.kube/config`.
    pub(crate) fn new() -> Self {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(2).enable_all().build().expect("a runtime");
        let pki = Pki::new();
        let address = runtime.block_on(async {
            let (store, clock) =
                (Arc::new(EphemeralStore::default()), Arc::new(SystemClock::default()));
            let pipeline = Pipeline::new(store, clock, Arc::new(SystemIds), Config::default());
            bootstrap::ensure(&pipeline, &[[192, 0, 2, 1].into()], 6443).await.expect("objects");
            let keys = tokens::initial_keys(TransactionId(1)).expect("keys");
            pipeline.store().submit(keys).await.expect("answered");
            let server = Server::new(pipeline, Arc::new(NoPodStreams));
            server.set_machine_streams(Arc::new(FakeMachines));
            server.set_certificate_signer(Arc::new(FakeMachines));
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let address = listener.local_addr().expect("bound");
            let acceptor = TlsAcceptor::from(Arc::new(pki.server_config()));
            tokio::spawn(serve(
                listener,
                acceptor,
                server,
                pki.admin_key(),
                std::future::pending(),
            ));
            address
        });
        let me = pki.self_signed(true);
        let (authority, key) = (pki.authority_pem(), me.key.serialize_pem());
        let admin =
            HttpsClient::with_client(address, "127.0.0.1", &authority, &me.certificate_pem, &key);
        let (admin, folder) = (admin.expect("a client"), tempfile::tempdir().expect("a folder"));
        let world =
            Self { pki, url: format!("https://{address}"), admin, folder, _runtime: runtime };
        world.write("home/.kube/config", &world.pki.kubeconfig(&world.url));
        std::fs::create_dir(world.path("work")).expect("made");
        world.fill();
        world
    }

    /// Creates a healthy n1 with a pod, and an unhealthy n2.
    fn fill(&self) {
        for (name, ready) in [("n1", "True"), ("n2", "Unknown")] {
            let conditions = json!([{"type": "Ready", "status": ready}]);
            for (path, status) in [
                (MACHINES, json!({"conditions": conditions, "voter": name == "n1"})),
                (
                    "/api/v1/nodes",
                    json!({"conditions": conditions, "allocatable": {"cpu": "1", "memory": "1Gi"}}),
                ),
            ] {
                let mut object = self.send("POST", path, &json!({"metadata": {"name": name}}));
                object["status"] = status;
                self.send("PUT", &format!("{path}/{name}/status"), &object);
            }
        }
        let spec = json!({"nodeName": "n1", "containers": [{"name": "a", "image": "i"}]});
        let pod = json!({"metadata": {"name": "web"}, "spec": spec});
        self.send("POST", "/api/v1/namespaces/default/pods", &pod);
    }

    /// Sends an admin request directly, bypassing the CLI.
    pub(crate) fn send(&self, method: &str, path: &str, body: &Value) -> Value {
        let answer = self.admin.session().and_then(|mut it| it.request(method, path, body));
        answer.and_then(|it| it.json()).unwrap_or_else(|error| panic!("{method} {path}: {error:#}"))
    }

    pub(crate) fn path(&self, file: &str) -> PathBuf {
        self.folder.path().join(file)
    }

    /// Writes a file and returns its path.
    pub(crate) fn write(&self, file: &str, text: &str) -> String {
        let path = self.path(file);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("made");
        std::fs::write(&path, text).expect("written");
        path.display().to_string()
    }

    /// Writes a kubeconfig for this server, with overrides from `cluster`, and returns the flag that selects it.
    pub(crate) fn kubeconfig(&self, cluster: &Value, user: &Value) -> String {
        let authority = STANDARD.encode(self.pki.authority_pem());
        let mut entry = json!({"server": self.url, "certificate-authority-data": authority});
        for (field, value) in cluster.as_object().into_iter().flatten() {
            entry[field] = value.clone();
        }
        let config = json!({
            "current-context": "it", "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
            "clusters": [{"name": "it", "cluster": entry}], "users": [{"name": "it", "user": user}],
        });
        format!("--kubeconfig={}", self.write("keys/config", &config.to_string()))
    }

    /// Builds a CLI invocation that is isolated from the test runner's environment.
    pub(crate) fn command(&self, words: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_podium"));
        command.args(words.split_whitespace()).current_dir(self.path("work"));
        command.env_clear().env("HOME", self.path("home")).env("PATH", "/usr/bin:/bin");
        command
    }

    pub(crate) fn run(&self, words: &str) -> CommandOutput {
        CommandOutput::of(&mut self.command(words))
    }

    /// Runs a command that must succeed, and parses its JSON output.
    pub(crate) fn json(&self, words: &str) -> Value {
        let out = self.run(&format!("{words} -o json")).ok();
        serde_json::from_str(&out).unwrap_or_else(|error| panic!("{words}: {error}: {out}"))
    }
}

impl CommandOutput {
    pub(crate) fn of(command: &mut Command) -> Self {
        let output = command.output().expect("started");
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("text");
        let code = output.status.code().expect("no signal");
        Self { code, out: text(output.stdout), error: text(output.stderr) }
    }

    #[track_caller]
    pub(crate) fn ok(self) -> String {
        assert_eq!(self.code, 0, "{self:?}");
        self.out
    }

    #[track_caller]
    pub(crate) fn fails(self, code: i32, words: &str) {
        assert!(self.code == code && self.error.contains(words), "not {code}, {words:?}: {self:?}");
    }
}

/// Builds a kubeconfig user entry.
pub(crate) fn user(identity: &Identity) -> Value {
    json!({
        "client-certificate-data": STANDARD.encode(&identity.certificate_pem),
        "client-key-data": STANDARD.encode(identity.key.serialize_pem()),
    })
}
