//! API clients for certificate tests, each with a fixed CA bundle and an adjustable clock.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use http::Request;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use podium_client::credentials::Credentials;
use podium_client::https::HttpsClient;
use podium_qemu_tests::scenario::Rig;
use podium_qemu_tests::tools::Tool;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, RootCertStore};
use serde_json::{Value, json};

pub(super) const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const ANSWER: Duration = Duration::from_secs(60);
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// A pod with edit permission in its namespace and access to its node's credential.
const POD: &str = "
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: pods-edit}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: edit}
subjects: [{kind: ServiceAccount, name: default, namespace: default}]
---
apiVersion: v1
kind: Pod
metadata: {name: holder}
spec:
  nodeName: NODE
  terminationGracePeriodSeconds: 1
  volumes: [{name: identity, hostPath: {path: /var/lib/podium/identity}}]
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sleep, '1000000000']
    volumeMounts: [{name: identity, mountPath: /identity, readOnly: true}]
";

#[derive(Clone)]
pub(super) struct Client {
    pub(super) name: &'static str,
    pub(super) roots: String,
    login: Login,
}

#[derive(Clone)]
enum Login {
    /// A certificate and its key, in PEM.
    Pair(String),
    Token(String),
}

/// A clock that runs ahead of the host's by a fixed offset.
#[derive(Debug)]
struct OffsetClock(Duration);

impl TimeProvider for OffsetClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs()) + self.0))
    }
}

/// Starts the pod `holder` on a node.
pub(super) fn start_pod(rig: &mut Rig, node: &str) -> anyhow::Result<()> {
    rig.until("the pod with a token", |rig| {
        rig.apply(&POD.replace("NODE", node))?;
        Client::pod(&rig.kubectl).map(|_| Some(()))
    })
}

/// Reads two files in the pod `holder`.
fn read_in_pod(kubectl: &Tool, one: &str, other: &str) -> anyhow::Result<(String, String)> {
    let script = format!("set -e; cat {one}; printf '|'; cat {other}");
    let both = kubectl.run(&["exec", "holder", "--", "sh", "-c", &script])?;
    let (one, other) = both.split_once('|').context("no files")?;
    Ok((one.to_owned(), other.trim().to_owned()))
}

impl Client {
    pub(super) fn administrator(rig: &Rig) -> anyhow::Result<Self> {
        let secrets = Credentials::open(&rig.cluster.layout().cluster())?;
        let login = Login::Pair(secrets.certificate_pem()? + &secrets.key_pem()?);
        Ok(Self { name: "administrator", roots: rig.cluster.fetch_ca(0)?, login })
    }

    /// Creates a user and returns the kubeconfig.
    pub(super) fn add_person(rig: &Rig) -> anyhow::Result<PathBuf> {
        let file = rig.cluster.layout().cluster().join("anna.json");
        rig.podium(&["user", "add", "anna", "--role", "edit", "--out", &file.to_string_lossy()])?;
        Ok(file)
    }

    pub(super) fn person(kubeconfig: &std::path::Path) -> anyhow::Result<Self> {
        let config: Value = serde_json::from_slice(&std::fs::read(kubeconfig)?)?;
        let field = |pointer: &str| -> anyhow::Result<String> {
            let data = config.pointer(pointer).and_then(Value::as_str).context("no such field")?;
            Ok(String::from_utf8(STANDARD.decode(data)?)?)
        };
        let pair = field("/users/0/user/client-certificate-data")?
            + &field("/users/0/user/client-key-data")?;
        let roots = field("/clusters/0/cluster/certificate-authority-data")?;
        Ok(Self { name: "person", roots, login: Login::Pair(pair) })
    }

    /// Creates a client from the pod's current ServiceAccount files.
    pub(super) fn pod(kubectl: &Tool) -> anyhow::Result<Self> {
        let (roots, token) =
            read_in_pod(kubectl, &format!("{ACCOUNT}/ca.crt"), &format!("{ACCOUNT}/token"))?;
        Ok(Self { name: "pod", roots, login: Login::Token(token) })
    }

    /// Creates a client from the current credential of the pod's worker node.
    pub(super) fn node(kubectl: &Tool) -> anyhow::Result<Self> {
        let (roots, pair) =
            read_in_pod(kubectl, "/identity/api/authority.pem", "/identity/api/node.pem")?;
        Ok(Self { name: "node", roots, login: Login::Pair(pair) })
    }

    /// Returns the expiry time of the client's token.
    pub(super) fn ends(&self) -> anyhow::Result<jiff::Timestamp> {
        let Login::Token(token) = &self.login else { anyhow::bail!("{} has no token", self.name) };
        let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1).context("no claims")?)?;
        let end = serde_json::from_slice::<Value>(&claims)?["exp"].as_i64();
        Ok(jiff::Timestamp::from_second(end.context("no end")?)?)
    }

    /// Sends one request on a new connection, with a clock that is `ahead` of the host's. A rejection is an error.
    pub(super) fn ask(
        &self,
        (server, ahead): (SocketAddr, Duration),
        line: &str,
        body: &Value,
    ) -> anyhow::Result<Value> {
        let asked = || {
            let mut session = HttpsClient::with_config(server, "127.0.0.1", self.tls(ahead)?)?
                .session_within(ANSWER)?;
            let (method, path) = line.split_once(' ').context("expected a method and a path")?;
            let mut request = Request::builder()
                .method(method)
                .uri(path)
                .header(CONTENT_TYPE, "application/json");
            if let Login::Token(token) = &self.login {
                request = request.header(AUTHORIZATION, format!("Bearer {token}"));
            }
            let body = if body.is_null() { String::new() } else { body.to_string() };
            session.send(request.body(body.into_bytes())?)?.json()
        };
        asked().with_context(|| format!("{}: {line}", self.name))
    }

    /// Creates a ConfigMap and reads it back.
    pub(super) fn write(&self, at: (SocketAddr, Duration), name: &str) -> anyhow::Result<()> {
        let made = self.ask(at, &format!("POST {MAPS}"), &json!({"metadata": {"name": name}}))?;
        let read = self.ask(at, &format!("GET {MAPS}/{name}"), &Value::Null)?;
        ensure!(made["metadata"]["uid"] == read["metadata"]["uid"], "{name} is another");
        Ok(())
    }

    fn tls(&self, ahead: Duration) -> anyhow::Result<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(
            CertificateDer::pem_slice_iter(self.roots.as_bytes()).flatten(),
        );
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_details(provider, Arc::new(OffsetClock(ahead)))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        Ok(match &self.login {
            Login::Token(_) => config.with_no_client_auth(),
            Login::Pair(pem) => config.with_client_auth_cert(
                vec![CertificateDer::from_pem_slice(pem.as_bytes())?],
                PrivateKeyDer::from_pem_slice(pem.as_bytes())?,
            )?,
        })
    }
}
