//! `podium key rotate`: online rotation of the cluster's CA and keys.
//!
//! The cluster completes a rotation by itself. An interrupted command only misses the kubeconfig update, which
//! `podium key rotate kubeconfig` performs.

mod admin;
mod config_tokens;
mod files;
pub(super) mod key_status;
mod propagation;
pub(super) mod stolen_machine;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::{Args, Subcommand};
use podium_client::credentials::NewKey;
use podium_client::exit::ExitReason;
use podium_client::kubeconfig::{self, Context};
use serde::Deserialize;
use serde_json::{Value, json};

use self::files::CredentialFiles;
use self::key_status::{KeyRing, KeyStatus};
use self::propagation::Scope;
use crate::connect::api::{decode, is_transient};
use crate::connect::{Api, ClusterArgs};
use crate::kubeconfig_merge;
use crate::{duration, output, progress};

pub(super) const PATH: &str = "/podium/v1/rotation";
/// Timeout for a new key to become active. It takes seconds, plus as long again for each leader failure.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(600);
/// Covers an election, the restart of a voter, or the announcement of a CA.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
    /// List the cluster's keys and their expiry.
    List(ClusterArgs),
    /// Rotate the CA, ServiceAccount signing key, admin key, cluster token or encryption keys.
    #[command(subcommand)]
    Rotate(RotateCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum RotateCommand {
    /// Old spelling of `podium key list`.
    #[command(hide = true)]
    Status(ClusterArgs),
    /// Rotate the certificate authority (CA) and update your kubeconfig.
    #[command(name = "ca", alias = "authority")]
    Authority(CaArgs),
    /// Rotate the ServiceAccount token signing key.
    #[command(name = "service-account", alias = "tokens")]
    Tokens(TokenKeyArgs),
    /// Replace the admin key and revoke the old one.
    Admin(admin::Options),
    /// Replace the tokens in the machine configs, so that earlier copies cannot join.
    ClusterToken(ClusterArgs),
    /// Rotate the keys that encrypt cluster state at rest.
    StoreKeys(super::store_keys::Options),
    /// Update your kubeconfig to the current CA. Every user runs this after `podium key rotate ca`.
    Kubeconfig(ClusterArgs),
}

/// Options for CA rotation.
#[derive(Debug, Args)]
pub(crate) struct CaArgs {
    /// How long the old CA remains trusted. Defaults to 30d.
    #[arg(long, value_name = "DURATION", default_value = "30", hide_default_value = true)]
    #[arg(value_parser = duration::parse_with_default_unit(duration::DAY, 0..=3650 * duration::DAY))]
    overlap: Duration,
    /// After a compromise: distrust the old CA immediately, which invalidates all user certificates.
    #[arg(long, conflicts_with = "overlap")]
    now: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Options for token signing key rotation.
#[derive(Debug, Args)]
pub(crate) struct TokenKeyArgs {
    /// After a compromise: invalidate all tokens and dashboard sessions immediately. Pods get new tokens within seconds.
    #[arg(long)]
    now: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The response to a renewal request.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Renewal {
    /// The CA bundle in PEM.
    authority: String,
    /// The user's new certificate. An administrator gets none.
    certificate: Option<String>,
    /// Whether a new CA is trusted but does not sign yet.
    announced: bool,
}

pub(crate) fn run(dir: &Path, command: &KeyCommand) -> anyhow::Result<()> {
    match command {
        KeyCommand::List(cluster) => list_keys(dir, cluster),
        KeyCommand::Rotate(command) => rotate(dir, command),
    }
}

fn list_keys(dir: &Path, cluster: &ClusterArgs) -> anyhow::Result<()> {
    let keys = KeyStatus::decode(cluster.api(dir)?.read(PATH)?)?;
    let obstacles = propagation::list_obstacles(&keys, Scope::VotersAndPods);
    let notes: String =
        obstacles.iter().map(|obstacle| format!("Not complete: {obstacle}.\n")).collect();
    output::print_result(&keys.document, format_keys(&keys) + &notes)
}

fn rotate(dir: &Path, command: &RotateCommand) -> anyhow::Result<()> {
    match command {
        RotateCommand::Status(cluster) => list_keys(dir, cluster),
        RotateCommand::Authority(options) => rotate_ca(dir, options),
        RotateCommand::Tokens(options) => rotate_token_key(dir, options),
        RotateCommand::Admin(options) => admin::run(dir, options),
        RotateCommand::ClusterToken(cluster) => config_tokens::run(dir, cluster),
        RotateCommand::StoreKeys(options) => super::store_keys::run(dir, options),
        RotateCommand::Kubeconfig(cluster) => {
            let (locked, api) = CredentialFiles::lock(dir, cluster)?;
            api.read("/version")?;
            let (_, files) = renew(&api, &locked.kubeconfigs)?;
            output::print_result(&json!({"kubeconfigs": files}), describe_renewal(&files))
        }
    }
}

/// Rotates the ServiceAccount signing key, and waits until the new key signs, or with `--now`, the old one is rejected.
fn rotate_token_key(
    dir: &Path,
    TokenKeyArgs { now, cluster }: &TokenKeyArgs,
) -> anyhow::Result<()> {
    let api = cluster.api(dir)?;
    api.read(PATH)?;
    send_command(&api, &format!("tokens?now={now}"))?;
    let keys = if *now {
        propagation::confirm(&api, Scope::Voters)?
    } else {
        wait_until_signing(&api, |keys| &keys.tokens)?
    };
    let effect = if *now {
        "All tokens and dashboard sessions are invalid. Pods get new tokens; recreate manually issued ones."
    } else {
        "Existing tokens stay valid until they expire."
    };
    output::print_result(&keys.document, format!("{}\n{effect}", format_keys(&keys)))
}

/// Rotates the CA, updates the user's kubeconfigs, and prints what other users must do.
fn rotate_ca(dir: &Path, CaArgs { overlap, now, cluster }: &CaArgs) -> anyhow::Result<()> {
    let (locked, api) = CredentialFiles::lock(dir, cluster)?;
    let can_cross_sign = KeyStatus::decode(api.read(PATH)?)?.authority.can_cross_sign;
    send_command(&api, &format!("authority?now={now}&overlapSeconds={}", overlap.as_secs()))?;
    let mut keys = wait_until_signing(&api, |keys| &keys.authority)?;
    let (api, files) = renew(&api, &locked.kubeconfigs).context(
        "the CA was rotated, but your kubeconfig was not updated: run `podium key rotate kubeconfig`",
    )?;
    let is_immediate = *now || overlap.is_zero();
    if is_immediate {
        keys = propagation::confirm(&api, Scope::VotersAndPods)?;
    }
    let mut summary = format!("{}\n{}", format_keys(&keys), describe_renewal(&files));
    summary += match is_immediate {
        true => {
            "All user certificates are invalid: run `podium user kubeconfig NAME` for each user. Until \
             a kubeconfig has the new CA, anyone with the old CA key can impersonate the cluster, so distribute it \
             over a trusted channel.\n"
        }
        false => {
            "Before the old CA is retired, every user must run `podium key rotate kubeconfig`, and certificates issued \
             through a CertificateSigningRequest must be requested again.\n"
        }
    };
    if !can_cross_sign {
        summary += "The old CA is from an earlier version, so clients that trust only it will fail when it is retired. Restart \
         pods that read ca.crt only once.\n";
    }
    keys.document["kubeconfigs"] = json!(files);
    output::print_result(&keys.document, summary)
}

/// Each request is safe to repeat.
fn send_command(api: &Api, command: &str) -> anyhow::Result<Value> {
    retry(|| api.send("POST", &format!("{PATH}/{command}"), &Value::Null))
}

fn read_keys(api: &Api) -> anyhow::Result<KeyStatus> {
    KeyStatus::decode(retry(|| api.read(PATH))?)
}

/// Repeats a request while the cluster is unavailable.
pub(super) fn retry<T>(request: impl Fn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let attempt = || match request() {
        Err(error) if is_transient(&error) => Ok(None),
        result => result.map(Some),
    };
    progress::until(RETRY_TIMEOUT, POLL_INTERVAL, attempt)?.map_or_else(request, Ok)
}

/// Returns the context with the cluster's current CA, unless it cannot connect with that, as behind a proxy that
/// terminates TLS.
pub(super) fn refresh_authority(api: &Api, context: Context) -> Context {
    let response = api.send("POST", &format!("{PATH}/renewal"), &Value::Null);
    let Ok(renewal) = response.and_then(|body| decode::<Renewal>(&body)) else {
        return context;
    };
    let refreshed = with_authority(context.clone(), &renewal.authority);
    if Api::new(refreshed.clone()).and_then(|api| api.read("/version")).is_ok() {
        refreshed
    } else {
        context
    }
}

pub(super) fn with_authority(mut context: Context, authority_pem: &str) -> Context {
    if context.cluster[kubeconfig_merge::AUTHORITY].is_string() {
        context.cluster[kubeconfig_merge::AUTHORITY] = json!(kubeconfig::data(authority_pem));
    }
    context
}

/// Waits until the new key of the selected key ring has gone from being only trusted (`Announced`) to signing, and
/// returns the cluster's keys.
fn wait_until_signing(
    api: &Api,
    select_ring: fn(&KeyStatus) -> &KeyRing,
) -> anyhow::Result<KeyStatus> {
    let mut obstacle = String::new();
    let keys = progress::during("distributing the new key", || {
        progress::until(ACTIVATION_TIMEOUT, POLL_INTERVAL, || match api.read(PATH) {
            Ok(document) => {
                let keys = KeyStatus::decode(document)?;
                let ring = select_ring(&keys);
                obstacle = format!("waiting for {:?}", ring.waits_for);
                Ok((!ring.has_stage("Announced")).then_some(keys))
            }
            Err(error) => match ExitReason::of(&error) {
                // Retry: after a leader failure, the next leader continues the rotation.
                ExitReason::Unreachable | ExitReason::Trouble | ExitReason::Failed => {
                    obstacle = format!("{error:#}");
                    Ok(None)
                }
                _ => Err(error),
            },
        })
    })?;
    keys.ok_or_else(|| {
        ExitReason::Late.because(format!(
            "the new key is not active yet ({obstacle}); check with `podium key list`"
        ))
    })
}

/// Writes the new CA and user certificate into the files that have the old ones. Returns a client that uses them, and
/// those files.
fn renew(api: &Api, files: &[PathBuf]) -> anyhow::Result<(Api, Vec<PathBuf>)> {
    let NewKey { key_pem, request } = NewKey::make()?;
    let request = format!("renewal?request={}", URL_SAFE_NO_PAD.encode(request));
    let renewal = progress::during("waiting for the new CA", || {
        progress::until(RETRY_TIMEOUT, POLL_INTERVAL, || {
            let renewal: Renewal = decode(&send_command(api, &request)?)?;
            Ok((!renewal.announced).then_some(renewal))
        })
    })?;
    let renewal = renewal.ok_or_else(|| {
        ExitReason::Late
            .because("nothing was renewed: the new CA does not sign yet; try again later")
    })?;
    let mut new_context = with_authority(api.context().clone(), &renewal.authority);
    if let Some(certificate) = &renewal.certificate {
        new_context.user = kubeconfig::user(certificate, &key_pem);
    }
    let new_api = Api::new(new_context.clone())?;
    retry(|| new_api.read("/version")).context(
        "the updated kubeconfig cannot connect and was not saved; check for a proxy that terminates TLS",
    )?;
    Ok((new_api, kubeconfig_merge::follow(files, api.context(), &new_context)?))
}

fn describe_renewal(files: &[PathBuf]) -> String {
    match files {
        [] => "No kubeconfig had to be changed.\n".to_owned(),
        files => files.iter().map(|file| format!("{} is renewed.\n", file.display())).collect(),
    }
}

/// Formats one line for each key, with its rotation phase.
fn format_keys(keys: &KeyStatus) -> String {
    let mut lines = String::new();
    for (purpose, ring) in [
        ("authority", &keys.authority),
        ("front proxy", &keys.front_proxy),
        ("tokens", &keys.tokens),
    ] {
        for key in &ring.keys {
            let stage = match (key.stage.as_str(), ring.waits_for.as_str()) {
                ("Announced", "") => "trusted, signs soon".to_owned(),
                ("Announced", object) => format!("trusted, signs when {object} has it"),
                ("Retired", _) => format!("trusted until {}", key.until),
                _ => "signs".to_owned(),
            };
            lines += &format!("{purpose:14} {}  {stage}\n", key.id);
        }
    }
    for fingerprint in &keys.administrators {
        lines += &format!("{:14} {fingerprint}\n", "administrator");
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_status_shows_each_rotation_phase() {
        let keys = json!({
            "authority": {
                "keys": [{"id": "a", "stage": "Signs"}, {"id": "b", "stage": "Announced"}],
                "waitsFor": "ConfigMap shop/kube-root-ca.crt",
            },
            "frontProxy": null,
            "tokens": {"keys": [{"id": "c", "stage": "Retired", "until": "2030-01-01T00:00:00Z"}]},
            "administrators": ["d"],
        });
        let expected = "\
authority      a  signs
authority      b  trusted, signs when ConfigMap shop/kube-root-ca.crt has it
tokens         c  trusted until 2030-01-01T00:00:00Z
administrator  d
";
        assert_eq!(format_keys(&KeyStatus::decode(keys).unwrap()), expected);
    }
}
