//! Cluster selection, shared by all commands that use the API. The first match applies:
//!
//! 1. `--kubeconfig` or `--context`, as in kubectl.
//! 2. `--name` or `--credentials`: a credentials directory. A local cluster knows its address; others need
//!    `--endpoint`, which by itself selects the directory `demo` unless that is a local cluster.
//! 3. `$KUBECONFIG`.
//! 4. The local cluster `demo`, even if it is down, so that a command meant for it cannot reach another cluster.
//! 5. `~/.kube/config`.
//!
//! Commands flatten [`ClusterArgs`] into their options and call [`ClusterArgs::api`]. Selection creates no files.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use podium_client::credentials::Credentials;
use podium_client::exit::ExitReason;
use podium_client::https::{HttpsClient, cluster_authority};
use podium_client::kubeconfig::{self, Context};
use podium_local_cluster::layout::Layout;
use podium_remedy::remedy;
use rustls::CertificateError::{NotValidForName, NotValidForNameContext};
use serde_json::json;

use crate::{cluster_name, progress, rig};

pub(crate) mod admin_credentials;
pub(crate) mod api;
mod login;
mod request;
mod servers;
mod upload;

pub(crate) use api::Api;
pub(crate) use servers::PORT;
pub(crate) use upload::UploadProgress;

pub(crate) const HEADING: &str = "Cluster selection";
/// A DNS name in every API server's certificate.
const COMMON_NAME: &str = "kubernetes";

/// Cluster selection options.
#[derive(Debug, Args)]
pub(crate) struct ClusterArgs {
    /// Kubeconfig file. Defaults to `$KUBECONFIG`, then the local cluster `demo` if it exists, then `~/.kube/config`.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["name", "credentials"], help_heading = HEADING)]
    kubeconfig: Option<PathBuf>,
    /// Kubeconfig context. Defaults to the current context.
    #[arg(long, conflicts_with_all = ["name", "credentials"], help_heading = HEADING)]
    context: Option<String>,
    #[command(flatten)]
    secrets: SecretsDir,
}

/// Options that select a cluster by its credentials directory.
#[derive(Debug, Args)]
pub(crate) struct SecretsDir {
    /// Name of a local cluster, or of one created by `podium cluster new`.
    #[arg(long, value_parser = cluster_name, help_heading = HEADING)]
    name: Option<String>,
    /// API server address, such as `10.0.2.11` or `10.0.2.11:6443`. From a comma-separated list, the first that responds is used.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', help_heading = HEADING)]
    endpoint: Vec<String>,
    /// Directory with the cluster's token and admin key. Defaults to `clusters/<name>` under `--dir`.
    #[arg(long, value_name = "FOLDER", help_heading = HEADING)]
    credentials: Option<PathBuf>,
}

impl ClusterArgs {
    /// Returns a client for the selected cluster.
    pub(crate) fn api(&self, dir: &Path) -> anyhow::Result<Api> {
        if !self.is_by_kubeconfig(dir) {
            return self.secrets.api(dir);
        }
        let mut context = self.read_context()?;
        if !self.secrets.endpoint.is_empty() {
            context.set_servers(&servers::resolve_endpoints(&self.secrets.endpoint)?);
        }
        Api::new(context)
    }

    /// Like [`Self::api`], and adds each machine of a local cluster as a server. The cluster's own address may lead to
    /// a worker.
    pub(crate) fn api_with_local_machines(&self, dir: &Path) -> anyhow::Result<Api> {
        let api = self.api(dir)?;
        let Some(rig) = self.rig(dir) else { return Ok(api) };
        let machines = rig::control::status(&rig)?.machines;
        let mut urls = vec![api.url()];
        urls.extend(
            machines
                .iter()
                .filter(|machine| machine.on && !machine.paused)
                .map(|machine| format!("https://{}", machine.api)),
        );
        let mut context = api.context().clone();
        context.set_servers(&urls);
        Api::new(context)
    }

    /// Returns the selected local cluster, unless an endpoint is given.
    pub(crate) fn rig(&self, dir: &Path) -> Option<Layout> {
        if !self.is_by_kubeconfig(dir) {
            return self.secrets.rig(dir);
        }
        if !self.secrets.endpoint.is_empty() {
            return None;
        }
        let context = self.read_context().ok()?;
        let rig = rig::find(dir, &cluster_name(&context.name).ok()?)?;
        let local_context = kubeconfig::read(&[rig.kubeconfig()], None).ok()?;
        (local_context.cluster == context.cluster).then_some(rig)
    }

    /// Returns the kubeconfigs that may contain the cluster: kubectl's and the local cluster's.
    pub(crate) fn kubeconfigs(&self, dir: &Path) -> Vec<PathBuf> {
        let mut files = kubeconfig::files(self.kubeconfig.as_deref());
        if !self.is_by_kubeconfig(dir) {
            files.push(self.secrets.folder(dir).join("kubeconfig"));
        }
        if let Some(rig) = self.rig(dir) {
            files.push(rig.kubeconfig());
            files.extend(crate::kubeconfig_merge::list_merged_files(&rig));
        }
        files
    }

    /// Returns the user's `--endpoint` with a leading space, for a suggested command. It is empty without the option.
    pub(crate) fn format_endpoint(&self) -> String {
        match self.secrets.endpoint.join(",") {
            addresses if addresses.is_empty() => addresses,
            addresses => format!(" --endpoint {addresses}"),
        }
    }

    /// Returns the credentials directory for a cluster name.
    pub(crate) fn folder(&self, dir: &Path, name: &str) -> PathBuf {
        self.secrets.credentials.clone().unwrap_or_else(|| dir.join("clusters").join(name))
    }

    /// Whether a kubeconfig selects the cluster, and not a credentials directory. The module's header has the order.
    fn is_by_kubeconfig(&self, dir: &Path) -> bool {
        let SecretsDir { name, endpoint, credentials } = &self.secrets;
        if self.kubeconfig.is_some() || self.context.is_some() {
            return true;
        }
        let has_default_local_cluster = rig::find(dir, rig::DEFAULT).is_some();
        let has_remote_credentials =
            !has_default_local_cluster && !endpoint.is_empty() && self.secrets.folder(dir).exists();
        if name.is_some() || credentials.is_some() || has_remote_credentials {
            return false;
        }
        !kubeconfig::named_files().is_empty() || !has_default_local_cluster
    }

    fn read_context(&self) -> anyhow::Result<Context> {
        kubeconfig::read(&kubeconfig::files(self.kubeconfig.as_deref()), self.context.as_deref())
    }
}

impl SecretsDir {
    /// Selects a local cluster's credentials.
    pub(crate) fn for_local_cluster(rig: &Layout) -> Self {
        Self { name: Some(rig.name().to_owned()), endpoint: Vec::new(), credentials: None }
    }

    pub(crate) fn for_folder(folder: &Path, addresses: impl Iterator<Item = SocketAddr>) -> Self {
        let endpoint = addresses.map(|address| address.to_string()).collect();
        Self { name: None, endpoint, credentials: Some(folder.to_owned()) }
    }

    pub(crate) fn name(&self) -> &str {
        self.name.as_deref().unwrap_or(rig::DEFAULT)
    }

    /// Returns how messages refer to the cluster. A credentials directory does not record its cluster's name.
    fn describe(&self) -> String {
        match (&self.name, &self.credentials) {
            (None, Some(folder)) => format!("the cluster of {}", folder.display()),
            _ => format!("cluster {}", self.name()),
        }
    }

    fn explain_missing_credentials(&self, error: &anyhow::Error) -> anyhow::Error {
        let error = format!("{error:#}");
        let message = match self.credentials {
            Some(_) => format!("--credentials: no credentials found ({error})"),
            None => remedy!(
                "no credentials found for cluster {name} ({error}): pass --credentials or --context, or create a \
                 local cluster with `podium up --name {name}`",
                name = self.name(),
                error
            )
            .to_string(),
        };
        ExitReason::Unreachable.because(message)
    }

    fn explain_missing_address(&self) -> anyhow::Error {
        let message = match self.credentials {
            Some(_) => format!("the address of {} is unknown: pass --endpoint", self.describe()),
            None => remedy!(
                "the address of cluster {name} is unknown: pass --endpoint, or save it with `podium kubeconfig \
                 --merge --name {name} --endpoint ADDRESS`",
                name = self.name()
            )
            .to_string(),
        };
        ExitReason::Unreachable.because(message)
    }

    /// Returns the local cluster of this name, unless an endpoint is given.
    pub(crate) fn rig(&self, dir: &Path) -> Option<Layout> {
        if self.endpoint.is_empty() { rig::find(dir, self.name()) } else { None }
    }

    /// Returns an admin client, after token-authenticated CA discovery.
    pub(crate) fn api(&self, dir: &Path) -> anyhow::Result<Api> {
        let credentials = Credentials::open(&self.folder(dir))
            .map_err(|error| self.explain_missing_credentials(&error))?;
        let mut urls = match self.rig(dir) {
            Some(rig) => vec![format!("https://{}", rig::control::status(&rig)?.api)],
            None => servers::resolve_endpoints(&self.endpoint)?,
        };
        if urls.is_empty() {
            return Err(self.explain_missing_address());
        }
        let servers = servers::resolve(&urls)?;
        let token = credentials.token().to_vec();
        let next_token = credentials.read_next_token()?;
        let discover_authority = move |server: &servers::Server| match &next_token {
            Some(next) => cluster_authority(server.address, next)
                .or_else(|_| cluster_authority(server.address, &token)),
            None => cluster_authority(server.address, &token),
        };
        let discovery =
            progress::during(api::WAITING, || servers::race(&servers, 0, discover_authority));
        let (server_index, authority) =
            discovery.with_context(|| api::describe_unreachable(&self.describe()))?;
        // Put the responding server first, because kubectl uses only that one.
        urls.rotate_left(server_index);
        let mut context = Context {
            name: self.name().to_owned(),
            cluster: json!({"certificate-authority-data": kubeconfig::data(&authority)}),
            user: kubeconfig::user(&credentials.certificate_pem()?, &credentials.key_pem()?),
            namespace: None,
        };
        if progress::during(api::WAITING, || {
            certificate_lacks_address(servers[server_index].address, &authority)
        }) {
            context.cluster["tls-server-name"] = json!(COMMON_NAME);
        }
        context.set_servers(&urls);
        Api::with_description(context, self.describe())
    }

    pub(crate) fn folder(&self, dir: &Path) -> PathBuf {
        self.credentials.clone().unwrap_or_else(|| dir.join("clusters").join(self.name()))
    }
}

/// Returns whether the address is missing from the server's certificate, as with a cloud's public IP or a load
/// balancer.
fn certificate_lacks_address(address: SocketAddr, authority: &str) -> bool {
    let session = HttpsClient::new(address, &address.ip().to_string(), authority)
        .and_then(|https| https.session_within(api::READ_LIMIT));
    let Err(error) = session else { return false };
    let cause = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
    matches!(
        cause.and_then(|cause| cause.downcast_ref::<rustls::Error>()),
        Some(rustls::Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. }))
    )
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::sync::Arc;

    use rustls::pki_types::PrivatePkcs8KeyDer;
    use rustls::{ServerConfig, ServerConnection};

    use super::*;

    #[test]
    fn address_missing_from_certificate_is_detected() {
        for (name, expected) in [("127.0.0.1", false), (COMMON_NAME, true)] {
            let made =
                rcgen::generate_simple_self_signed([name.to_owned()]).expect("a certificate");
            let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
            let provider = Arc::new(rustls::crypto::ring::default_provider());
            let config = ServerConfig::builder_with_provider(provider)
                .with_safe_default_protocol_versions()
                .and_then(|it| {
                    it.with_no_client_auth()
                        .with_single_cert(vec![made.cert.der().clone()], key.into())
                })
                .expect("a config");
            let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
            let address = listener.local_addr().expect("bound");
            let server = std::thread::spawn(move || {
                let (mut socket, _) = listener.accept().expect("a client");
                let _ =
                    ServerConnection::new(Arc::new(config)).expect("TLS").complete_io(&mut socket);
            });
            assert_eq!(certificate_lacks_address(address, &made.cert.pem()), expected, "{name}");
            server.join().expect("served");
        }
    }
}
