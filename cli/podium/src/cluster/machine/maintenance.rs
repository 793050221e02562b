//! Commands for a machine that waits for its initial config, a corrected config or its disk recovery key.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use podium_client::exit::ExitReason;
use podium_init::maintenance::{
    MachineDescription, MaintenanceRequest, MaintenanceResponse, WaitExplanation,
};
use podium_init::sealing;
use podium_peer::frame::FrameError;
use podium_peer::maintenance::{self, MaintenanceEndpoint, PORT};
use serde_json::json;

use super::read_config;
use crate::cluster::socket;
use crate::connect::ClusterArgs;
use crate::connect::admin_credentials::AdminCredentials;
use crate::{output, progress, secret};

const NOT_WAITING: &str = "the machine is not waiting for a config";

/// The address of a waiting machine.
#[derive(Debug, Args)]
pub(crate) struct AddressArgs {
    /// Address shown on the machine's console: `10.0.2.11` or `10.0.2.11:6445`.
    #[arg(value_parser = socket::<PORT>)]
    address: SocketAddr,
}

/// The address and expected fingerprint of a waiting machine.
#[derive(Debug, Args)]
struct VerifiedMachineArgs {
    #[command(flatten)]
    target: AddressArgs,
    /// Fingerprint shown on the machine's console. Secrets are sent only if it matches.
    #[arg(long)]
    fingerprint: String,
}

/// Options of `podium machine setup`.
#[derive(Debug, Args)]
pub(crate) struct SetupArgs {
    #[command(flatten)]
    machine: VerifiedMachineArgs,
    /// Machine config file. Defaults to the `machine.yaml` that `podium cluster new` wrote.
    #[arg(long, short)]
    file: Option<PathBuf>,
    /// Confirm that this disk and all data on it are erased. Name it as the machine's refusal does.
    #[arg(long, value_name = "DISK")]
    overwrite: Option<String>,
    /// The machine's running image, such as `podium-0.2.0.efi`. Needed to install a network-booted machine.
    #[arg(long = "image-file", alias = "image", value_name = "FILE")]
    image: Option<PathBuf>,
    /// Show the result without applying it.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Options of `podium machine unlock`.
#[derive(Debug, Args)]
pub(crate) struct UnlockArgs {
    #[command(flatten)]
    machine: VerifiedMachineArgs,
    /// Key file from `podium machine recovery-key`. Only a secret for this one disk is sent.
    #[arg(long)]
    key: PathBuf,
}

/// Sends one request, and returns the machine's fingerprint and response.
fn send_request(
    endpoint: &MaintenanceEndpoint,
    target: &AddressArgs,
    fingerprint: Option<&str>,
    request: &MaintenanceRequest,
    bytes: &[u8],
) -> anyhow::Result<(String, MaintenanceResponse)> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let exchange = async {
        let session = match fingerprint {
            Some(fingerprint) => endpoint.connect_verified(target.address, fingerprint).await?,
            None => endpoint.connect_unverified(target.address).await?,
        };
        anyhow::Ok((
            maintenance::shown(session.fingerprint),
            maintenance::ask(session, request, bytes).await?,
        ))
    };
    let activity = format!("contacting {}", target.address);
    progress::during(&activity, || runtime.block_on(exchange)).map_err(|error| {
        if !error.chain().any(<dyn std::error::Error>::is::<std::io::Error>) {
            return error.context(activity);
        }
        ExitReason::Unreachable
            .because(format!("{activity}: {error:#}; check the address on the machine's console"))
    })
}

/// Asks a machine in maintenance mode to describe itself, and returns its fingerprint and description. The machine is
/// authenticated only if `fingerprint` is given.
fn describe(
    target: &AddressArgs,
    fingerprint: Option<&str>,
) -> anyhow::Result<(String, MachineDescription)> {
    match send_request(
        &MaintenanceEndpoint::new()?,
        target,
        fingerprint,
        &MaintenanceRequest::Describe,
        &[],
    )? {
        (fingerprint, MaintenanceResponse::Description(description)) => {
            Ok((fingerprint, description))
        }
        (_, MaintenanceResponse::Taken) => bail!(NOT_WAITING),
        (_, other) => bail!("unexpected response from {}: {other:?}", target.address),
    }
}

/// Asks a machine why it waits, and whether it accepts the endpoint's key. Returns `None` for a machine of 0.4.0.
fn explain(
    endpoint: &MaintenanceEndpoint,
    target: &AddressArgs,
    fingerprint: &str,
) -> anyhow::Result<Option<WaitExplanation>> {
    match send_request(endpoint, target, Some(fingerprint), &MaintenanceRequest::Explain, &[]) {
        Ok((_, MaintenanceResponse::Explanation(explanation))) => Ok(Some(explanation)),
        Ok((_, MaintenanceResponse::Taken)) => bail!(NOT_WAITING),
        Ok((_, MaintenanceResponse::Refused(reason))) => bail!("{reason}"),
        Ok((_, other)) => bail!("unexpected response from {}: {other:?}", target.address),
        Err(error) if matches!(error.downcast_ref(), Some(FrameError::Closed)) => Ok(None),
        Err(error) => Err(error),
    }
}

impl VerifiedMachineArgs {
    /// Sends a request after verifying the fingerprint, and returns the machine's confirmation message.
    fn send(
        &self,
        endpoint: &MaintenanceEndpoint,
        request: &MaintenanceRequest,
        bytes: &[u8],
    ) -> anyhow::Result<String> {
        match send_request(endpoint, &self.target, Some(&self.fingerprint), request, bytes)?.1 {
            MaintenanceResponse::Done(message) => Ok(message),
            MaintenanceResponse::Refused(reason) => bail!("{reason}"),
            MaintenanceResponse::Taken => bail!(NOT_WAITING),
            other => bail!("unexpected response from {}: {other:?}", self.target.address),
        }
    }
}

/// Prints why the machine waits, and its disks and network interfaces.
pub(super) fn inspect(target: &AddressArgs) -> anyhow::Result<()> {
    let (fingerprint, machine) = describe(target, None)?;
    let explanation = explain(&MaintenanceEndpoint::new()?, target, &fingerprint)?;
    let refusal = explanation.and_then(|explanation| explanation.refusal);
    let awaited = match (&refusal, machine.challenge) {
        (Some(reason), _) => format!("a corrected config: {reason}"),
        (None, Some(_)) => "its disk recovery key".to_owned(),
        (None, None) => "a config".to_owned(),
    };
    let heading = format!("{}, Podium {}, waits for {awaited}", machine.hostname, machine.version);
    let disks =
        machine.drives.iter().filter(|drive| drive.is_fixed).map(|drive| format!("disk {drive}"));
    let links = machine.ports.iter().map(|port| format!("link {port}"));
    let lines = [heading, format!("fingerprint {fingerprint}"), machine.hardware.clone()];
    // The text comes from an unauthenticated machine.
    let lines = lines.into_iter().chain(disks).chain(links).map(|line| line.replace('\n', ""));
    let value = json!({
        "hostname": machine.hostname, "version": machine.version, "fingerprint": fingerprint, "hardware": machine.hardware,
        "locked": machine.challenge.is_some(), "disks": machine.drives, "links": machine.ports, "refusal": refusal,
    });
    output::print_result(&value, lines.collect::<Vec<_>>().join("\n"))
}

/// Returns an endpoint with a key that the machine accepts: a new key, or the admin key of the machine's config.
fn choose_endpoint(
    dir: &Path,
    options: &SetupArgs,
    file: &Path,
) -> anyhow::Result<MaintenanceEndpoint> {
    let VerifiedMachineArgs { target, fingerprint } = &options.machine;
    let anonymous = MaintenanceEndpoint::new()?;
    let Some(explanation) = explain(&anonymous, target, fingerprint)? else {
        anyhow::ensure!(
            options.overwrite.is_none(),
            "--overwrite needs a machine that runs Podium 0.5.0 or later"
        );
        return Ok(anonymous);
    };
    if explanation.refusal.is_none() {
        return Ok(anonymous);
    }
    let credentials = AdminCredentials::find(dir, &options.cluster, Some(file))?;
    for key in &credentials.keys {
        let endpoint = MaintenanceEndpoint::with_key(key)?;
        let explanation = explain(&endpoint, target, fingerprint)?;
        if explanation.is_some_and(|explanation| explanation.accepts_client) {
            return Ok(endpoint);
        }
    }
    Err(ExitReason::Denied.because(format!(
        "the machine has a config, and accepts another only with that config's admin key, but {}: select its \
         cluster with --name or --credentials",
        credentials.describe_refused()
    )))
}

/// Sends the initial config, or one in place of a config whose installation was refused.
pub(super) fn set_up(dir: &Path, options: &SetupArgs) -> anyhow::Result<()> {
    let file = match &options.file {
        Some(file) => file.clone(),
        None => {
            let file = options.cluster.find_machine_config(dir)?;
            progress::note(format!("Using {}", file.display()));
            file
        }
    };
    let text = read_config(&file)?;
    // Use one key for the image and the config, so that the machine installs no image from another client.
    let endpoint = choose_endpoint(dir, options, &file)?;
    if let Some(path) = &options.image {
        let image = std::fs::read(path).with_context(|| path.display().to_string())?;
        options.machine.send(
            &endpoint,
            &MaintenanceRequest::Image { bytes: image.len() as u64 },
            &image,
        )?;
    }
    let dry_run = options.dry_run;
    let request = match options.overwrite.clone() {
        Some(disk) => MaintenanceRequest::ConfigWithOverwrite { text, disk, dry_run },
        None => MaintenanceRequest::Config { text, dry_run },
    };
    let message = options.machine.send(&endpoint, &request, &[])?;
    let subject = if options.dry_run { "Without --dry-run, the machine" } else { "The machine" };
    output::print_result(
        &json!({"message": message, "dryRun": options.dry_run}),
        format!("{subject} {message}"),
    )
}

/// Generates a recovery key and prints its public key.
pub(super) fn make_recovery_key(file: &Path) -> anyhow::Result<()> {
    let private = secret::random()?;
    secret::write(file, &format!("{}\n", STANDARD.encode(private)))?;
    let key = STANDARD.encode(sealing::public(private));
    let summary = format!("machine.state.encryption.recoveryKey: {key}");
    output::print_result(&json!({"recoveryKey": key}), summary)
}

/// Responds to a locked disk's challenge with the recovery key.
pub(super) fn unlock(UnlockArgs { machine, key }: &UnlockArgs) -> anyhow::Result<()> {
    let text = std::fs::read_to_string(key).with_context(|| key.display().to_string())?;
    let private = STANDARD.decode(text.trim()).ok().and_then(|bytes| bytes.try_into().ok());
    let private = private.with_context(|| format!("{} is not a recovery key", key.display()))?;
    let (_, description) = describe(&machine.target, Some(&machine.fingerprint))?;
    let challenge = description.challenge.context("the machine's disk is not locked")?;
    let secret = sealing::recover(private, challenge);
    let message =
        machine.send(&MaintenanceEndpoint::new()?, &MaintenanceRequest::Unlock { secret }, &[])?;
    output::print_result(&json!({"message": message}), format!("The machine {message}"))
}
