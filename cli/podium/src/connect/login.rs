//! TLS trust and client authentication from a kubeconfig: certificates, tokens and exec credential plugins.
//!
//! Plugins use `client.authentication.k8s.io`, and have no timeout because they may be interactive.

use std::io::{IsTerminal as _, Read as _};
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use podium_client::exit::ExitReason;
use podium_client::kubeconfig::{Context, pem};
use podium_tls::TrustStore;
use podium_types::object::list_at;
use rustls::client::WantsClientCert;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ConfigBuilder};
use serde_json::{Value, json};

/// Unsupported kubeconfig fields. Ignoring one would change the identity or the route of requests.
const UNSUPPORTED_FIELDS: [&str; 7] =
    ["proxy-url", "auth-provider", "username", "as", "as-uid", "as-groups", "as-user-extra"];
/// Output limit for a credential plugin; credentials take a few kilobytes.
const PLUGIN_OUTPUT_BYTES_MAX: u64 = 1 << 20;

/// The TLS configuration and credentials for requests.
#[derive(Clone)]
pub(super) struct ClientAuth {
    pub(super) tls: ClientConfig,
    pub(super) token: Option<String>,
}

impl ClientAuth {
    /// Loads the credential files and runs any plugin.
    pub(super) fn load(Context { cluster, user, .. }: &Context) -> anyhow::Result<Self> {
        let is_set = |field: &&str| !cluster[*field].is_null() || !user[*field].is_null();
        if let Some(field) = UNSUPPORTED_FIELDS.into_iter().find(is_set) {
            bail!(
                "podium does not support the kubeconfig field `{field}`: use a context without it"
            );
        }
        let mut certificate = pem(user, "client-certificate")?.zip(pem(user, "client-key")?);
        let mut token = match user["tokenFile"].as_str() {
            Some(file) => Some(std::fs::read_to_string(file).with_context(|| file.to_owned())?),
            None => user["token"].as_str().map(str::to_owned),
        };
        if user["exec"].is_object() && token.is_none() && certificate.is_none() {
            let credential = run_plugin(&user["exec"], cluster)
                .map_err(|error| ExitReason::Denied.because(format!("{error:#}")))?;
            let field = |name: &str| credential[name].as_str().map(str::to_owned);
            token = field("token");
            certificate = field("clientCertificateData").zip(field("clientKeyData"));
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
        Ok(Self { tls, token })
    }

    /// Returns whether reloading may yield new credentials.
    pub(super) fn can_change(Context { user, .. }: &Context) -> bool {
        user["exec"].is_object() || user["tokenFile"].is_string()
    }
}

fn configure_trust(
    cluster: &Value,
) -> anyhow::Result<ConfigBuilder<ClientConfig, WantsClientCert>> {
    let is_insecure = cluster["insecure-skip-tls-verify"] == true;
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
fn run_plugin(exec: &Value, cluster: &Value) -> anyhow::Result<Value> {
    let program = exec["command"].as_str().context("the kubeconfig's `exec` has no command")?;
    let mut child = build_plugin_command(program, exec, cluster).spawn().map_err(|error| {
        let hint = exec["installHint"].as_str().unwrap_or("Install it, or use another context.");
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
    let mut credential: Value = serde_json::from_slice(&output).unwrap_or_default();
    let has_field = |field: &str| credential["status"][field].is_string();
    ensure!(
        credential["apiVersion"] == exec["apiVersion"]
            && (has_field("token") || has_field("clientCertificateData")),
        "{program} has printed no ExecCredential of {} with a token or a certificate",
        exec["apiVersion"]
    );
    Ok(credential["status"].take())
}

/// Builds the command for a kubeconfig's `exec` entry, with its ExecCredential request in the environment.
fn build_plugin_command(program: &str, exec: &Value, cluster: &Value) -> Command {
    let interactive = exec["interactiveMode"] != "Never" && std::io::stdin().is_terminal();
    let mut request = json!({
        "apiVersion": exec["apiVersion"], "kind": "ExecCredential", "spec": {"interactive": interactive},
    });

    if exec["provideClusterInfo"] == true {
        request["spec"]["cluster"] = cluster.clone();
        let extensions = list_at(cluster, &["extensions"]);
        let plugin_config = extensions
            .iter()
            .find(|extension| extension["name"] == "client.authentication.k8s.io/exec");
        if let Some(plugin_config) = plugin_config {
            request["spec"]["cluster"]["config"] = plugin_config["extension"].clone();
        }
    }
    let arguments = list_at(exec, &["args"]);
    let variables = list_at(exec, &["env"]);
    let mut command = Command::new(program);
    command
        .args(arguments.iter().filter_map(Value::as_str))
        .envs(
            variables
                .iter()
                .filter_map(|variable| variable["name"].as_str().zip(variable["value"].as_str())),
        )
        .env("KUBERNETES_EXEC_INFO", request.to_string())
        .stdin(if interactive { Stdio::inherit() } else { Stdio::null() })
        .stdout(Stdio::piped());
    command
}
