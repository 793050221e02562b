//! Commands for a machine that waits for its initial config or its disk recovery key.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use podium_client::exit::ExitReason;
use podium_init::maintenance::{MachineDescription, MaintenanceRequest, MaintenanceResponse};
use podium_init::sealing;
use podium_peer::maintenance::{self, MaintenanceEndpoint, PORT};
use serde_json::json;

use super::read_config;
use crate::cluster::socket;
use crate::{output, progress, secret};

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
    /// Machine config file.
    #[arg(long, short)]
    file: PathBuf,
    /// The machine's running image, such as `podium-0.2.0.efi`. Needed to install a network-booted machine.
    #[arg(long = "image-file", alias = "image", value_name = "FILE")]
    image: Option<PathBuf>,
    /// Show the result without applying it.
    #[arg(long)]
    dry_run: bool,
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
        (_, other) => bail!("unexpected response from {}: {other:?}", target.address),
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
            MaintenanceResponse::Taken | MaintenanceResponse::Description(_) => {
                bail!("the machine is not waiting for a config")
            }
        }
    }
}

/// Prints the machine's disks and network interfaces.
pub(super) fn inspect(target: &AddressArgs) -> anyhow::Result<()> {
    let (fingerprint, machine) = describe(target, None)?;
    let awaited = if machine.challenge.is_some() { "its disk recovery key" } else { "a config" };
    let heading = format!("{}, Podium {}, waits for {awaited}", machine.hostname, machine.version);
    let disks =
        machine.drives.iter().filter(|drive| drive.is_fixed).map(|drive| format!("disk {drive}"));
    let links = machine.ports.iter().map(|port| format!("link {port}"));
    let lines = [heading, format!("fingerprint {fingerprint}"), machine.hardware.clone()];
    // The text comes from an unauthenticated machine.
    let lines = lines.into_iter().chain(disks).chain(links).map(|line| line.replace('\n', ""));
    let value = json!({
        "hostname": machine.hostname, "version": machine.version, "fingerprint": fingerprint, "hardware": machine.hardware,
        "locked": machine.challenge.is_some(), "disks": machine.drives, "links": machine.ports,
    });
    output::print_result(&value, lines.collect::<Vec<_>>().join("\n"))
}

/// Sends the initial config.
pub(super) fn set_up(options: &SetupArgs) -> anyhow::Result<()> {
    // Use one key for the image and the config, so that the machine installs no image from another client.
    let text = read_config(&options.file)?;
    let endpoint = MaintenanceEndpoint::new()?;
    if let Some(path) = &options.image {
        let image = std::fs::read(path).with_context(|| path.display().to_string())?;
        options.machine.send(
            &endpoint,
            &MaintenanceRequest::Image { bytes: image.len() as u64 },
            &image,
        )?;
    }
    let message = options.machine.send(
        &endpoint,
        &MaintenanceRequest::Config { text, dry_run: options.dry_run },
        &[],
    )?;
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
