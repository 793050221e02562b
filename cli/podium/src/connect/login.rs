//! TLS trust and client authentication from a kubeconfig: certificates, tokens and exec credential plugins.
//!
//! Plugins use `client.authentication.k8s.io`, and have no timeout because they may be interactive.

mod entries;

use std::io::{IsTerminal as _, Read as _};
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use podium_client::exit::ExitReason;
use podium_client::kubeconfig::{Context, pem};
use podium_tls::TrustStore;
use rustls::client::WantsClientCert;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ConfigBuilder};
use serde_json::{Value, json};

use entries::{Cluster, ExecConfig, ExecCredential, ExecCredentialStatus, User, decode};

/// Unsupported kubeconfig fields. Ignoring one would change the identity or the route of requests.
const UNSUPPORTED_FIELDS: [&str; 7] =
    ["proxy-url", "auth-provider", "username", "as", "as-uid", "as-groups", "as-user-extra"];
/// Output limit for a credential plugin; credentials take a few kilobytes.
const PLUGIN_OUTPUT_BYTES_MAX: u64 = 1 << 20;

/// The TLS configuration and credentials for requests.
#[derive(Clone)]
pub(super) struct ClientAuth {
    pub(super) tls: ClientConfig,
    /// The name to verify in place of the server's own.
    pub(super) tls_name: Option<String>,
    pub(super) token: Option<String>,
}

impl ClientAuth {
    /// Loads the credential files and runs any plugin.
    pub(super) fn load(Context { cluster, user, .. }: &Context) -> anyhow::Result<Self> {
        // The entries stay JSON in a `Context`, because commands write them to other kubeconfigs.
        let is_set = |field: &&str| !cluster[*field].is_null() || !user[*field].is_null();
        if let Some(field) = UNSUPPORTED_FIELDS.into_iter().find(is_set) {
            bail!(
                "podium does not support the kubeconfig field `{field}`: use a context without it"
            );
        }
        let mut certificate = pem(user, "client-certificate")?.zip(pem(user, "client-key")?);
        let User { mut token, token_file, exec } = decode(user);
        if let Some(file) = token_file {
            token = Some(std::fs::read_to_string(&file).context(file)?);
        }
        if let Some(exec) = exec
            && token.is_none()
            && certificate.is_none()
        {
            let credential = run_plugin(&exec, cluster)
                .map_err(|error| ExitReason::Denied.because(format!("{error:#}")))?;
            token = credential.token;
            certificate = credential.client_certificate_data.zip(credential.client_key_data);
        }
        let token = token.map(|token| token.trim().to_owned());
        let is_printable =
            token.iter().flat_map(|token| token.bytes()).all(|byte| byte.is_ascii_graphic());
        ensure!(is_printable, "the token has spaces or control characters in it");
        let tls = match certificate {
            None => configure_trust(cluster)?.with_no_client_auth(),
            Some((chain, key)) => configure_trust(cluster)?.with_client_auth_cert(
                parse_certificates(&chain).context("parse the client certificate")?,
                PrivateKeyDer::from_pem_slice(key.as_bytes()).context("parse the client key")?,
            )?,
        };
        Ok(Self { tls, tls_name: decode::<Cluster>(cluster).tls_server_name, token })
    }

    /// Returns whether reloading may yield new credentials.
    pub(super) fn can_change(Context { user, .. }: &Context) -> bool {
        let user: User = decode(user);
        user.exec.is_some() || user.token_file.is_some()
    }
}

fn configure_trust(
    cluster: &Value,
) -> anyhow::Result<ConfigBuilder<ClientConfig, WantsClientCert>> {
    let is_insecure = decode::<Cluster>(cluster).insecure_skip_tls_verify;
    let trusted = match pem(cluster, "certificate-authority")? {
        Some(_) if is_insecure => {
            bail!("the kubeconfig sets both a CA and `insecure-skip-tls-verify`: remove one")
        }
        Some(authority) => TrustStore::only(authority).context("parse the cluster's CA")?,
        None if is_insecure => TrustStore::skip_verify(),
        None => TrustStore::system(),
    };
    Ok(trusted.builder())
}

fn parse_certificates(pem: &str) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let certificates =
        CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>()?;
    ensure!(!certificates.is_empty(), "no certificate in PEM");
    Ok(certificates)
}

/// Runs a credential plugin and returns the `status` of its ExecCredential.
fn run_plugin(exec: &ExecConfig, cluster: &Value) -> anyhow::Result<ExecCredentialStatus> {
    let program = exec.command.as_deref().context("the kubeconfig's `exec` has no command")?;
    let mut child = build_plugin_command(program, exec, cluster).spawn().map_err(|error| {
        let hint = exec.install_hint.as_deref().unwrap_or("Install it, or use another context.");
        anyhow::anyhow!("cannot run the credential plugin {program}: {error}. {hint}")
    })?;
    let mut output = Vec::new();
    child
        .stdout
        .take()
        .context("no pipe")?
        .take(PLUGIN_OUTPUT_BYTES_MAX)
        .read_to_end(&mut output)?;
    let exit_status = child.wait()?;
    ensure!(exit_status.success(), "the credential plugin {program} has failed ({exit_status})");
    // Output that is not JSON fails the check below. A parse error could quote a secret.
    let ExecCredential { api_version, status } =
        serde_json::from_slice(&output).unwrap_or_default();
    ensure!(
        api_version == exec.api_version
            && (status.token.is_some() || status.client_certificate_data.is_some()),
        "{program} has printed no ExecCredential of {} with a token or a certificate",
        exec.api_version
    );
    Ok(status)
}

/// Returns the kubeconfig's whole cluster entry, with the plugin's extension as `config`.
fn build_cluster_info(cluster: &Value) -> Value {
    let mut info = cluster.clone();
    let mut extensions = decode::<Cluster>(cluster).extensions.into_iter();
    if let Some(entry) = extensions.find(|entry| entry.name == "client.authentication.k8s.io/exec")
    {
        info["config"] = entry.extension;
    }
    info
}

/// Builds the command for a kubeconfig's `exec` entry, with its ExecCredential request in the environment.
fn build_plugin_command(program: &str, exec: &ExecConfig, cluster: &Value) -> Command {
    let interactive = exec.interactive_mode != "Never" && std::io::stdin().is_terminal();
    let spec = if exec.provide_cluster_info {
        json!({"interactive": interactive, "cluster": build_cluster_info(cluster)})
    } else {
        json!({"interactive": interactive})
    };
    let request = json!({"apiVersion": exec.api_version, "kind": "ExecCredential", "spec": spec});
    let variables =
        exec.env.iter().filter_map(|variable| variable.name.as_ref().zip(variable.value.as_ref()));
    let mut command = Command::new(program);
    command
        .args(exec.args.iter().filter_map(Value::as_str))
        .envs(variables)
        .env("KUBERNETES_EXEC_INFO", request.to_string())
        .stdin(if interactive { Stdio::inherit() } else { Stdio::null() })
        .stdout(Stdio::piped());
    command
}
