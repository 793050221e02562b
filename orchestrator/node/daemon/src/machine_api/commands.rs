//! Administrative machine commands: config changes, reset, reboot and shutdown. PID 1 validates and executes them, and
//! the node adds the information that only it has.

use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use podium_api::machines::MachineCommand;
use podium_init::config::{MachineConfig, diff};
use podium_init::protocol::{Client, Request, ShutdownKind, WipeScope};
use podium_link::Cidr;
use podium_node_common::atomic_file;
use podium_node_common::init_client::{self, query};
use serde_json::{Value, json};

use super::connectivity;

/// Marker file with the ID of the boot in which an image wipe was requested. Running pods use the images, so the wipe
/// happens on the next boot.
const WIPE_IMAGES_MARKER: &str = "/var/lib/podium/machine/forget-images";
/// The networks that could reach the API before the config on trial, as JSON.
const CONFIRMED_API_SOURCES: &str = "/run/podium/confirmed-api-sources";
/// The pods' grace period before a reboot or shutdown.
const GRACE: Duration = Duration::from_secs(90);

/// Executes a command and returns the API response body.
pub(crate) async fn execute(command: MachineCommand) -> anyhow::Result<Value> {
    let request = match command {
        MachineCommand::ShowConfig => return show().await,
        MachineCommand::TryConfig { text, seconds, dry_run } => {
            let (config, status) = init_client::fetch_config_and_status().await?;
            if !status.config.on_trial {
                std::fs::write(
                    CONFIRMED_API_SOURCES,
                    json!(diff::list_api_sources(&config)).to_string(),
                )
                .context(CONFIRMED_API_SOURCES)?;
            }
            let limit = Duration::from_secs(seconds.into());
            return Ok(json!(query(move |init| init.configure(text, limit, dry_run)).await?));
        }
        MachineCommand::ShowImages | MachineCommand::UnloadImage { .. } => {
            bail!("image commands are not handled by PID 1")
        }
        MachineCommand::ShowDrops => bail!("dropped-packet queries are not handled by PID 1"),
        MachineCommand::Recover { .. } => bail!("recovery is not handled by PID 1"),
        MachineCommand::KeepConfig { digest } => Request::KeepConfig { digest },
        MachineCommand::Reset { what } => match what.as_str() {
            "state" => Request::Reset(WipeScope::State),
            "all" => Request::Reset(WipeScope::All),
            "images" => {
                let boot = query(Client::status).await?.boot_id;
                atomic_file::replace(Path::new(WIPE_IMAGES_MARKER), boot.as_bytes())
                    .context(WIPE_IMAGES_MARKER)?;
                let reason = "its images are reset".to_owned();
                Request::Shutdown { kind: ShutdownKind::Reboot, reason, grace: GRACE }
            }
            "reboot" => shutdown(ShutdownKind::Reboot),
            "shutdown" => shutdown(ShutdownKind::PowerOff),
            path if path.starts_with('/') => {
                podium_tasks::spawn_blocking(move || super::host_files::remove(Path::new(&what)))
                    .await??;
                return Ok(json!({}));
            }
            other => bail!("what: must be images, state, all, reboot or shutdown, found {other:?}"),
        },
    };
    query(move |init| init.call(&request)).await?;
    Ok(json!({}))
}

fn shutdown(kind: ShutdownKind) -> Request {
    Request::Shutdown { kind, reason: "requested through the API".to_owned(), grace: GRACE }
}

/// Returns the machine config and its connectivity check results. The node process restarts whenever the active config
/// changes.
async fn show() -> anyhow::Result<Value> {
    let (config, status) = init_client::fetch_config_and_status().await?;
    let text = query(Client::config_text).await?;
    let mut failed_checks = connectivity::failed_checks(&config, &status.network).await;
    let report = status.node.report.unwrap_or_default();
    if !report.ready {
        failed_checks.insert("cluster".to_owned(), report.message);
    }
    let narrowed_api = if status.config.on_trial { find_narrowed_rule(&config) } else { None };
    Ok(json!({
        "text": text,
        "digest": status.config.digest,
        "onTrial": status.config.on_trial,
        "undone": status.config.undone,
        "lacks": failed_checks,
        "narrowedApi": narrowed_api,
    }))
}

/// Describes the API rule of a config, unless it admits all that the confirmed one did.
fn find_narrowed_rule(config: &MachineConfig) -> Option<Value> {
    let sources = diff::list_api_sources(config);
    let confirmed = std::fs::read(CONFIRMED_API_SOURCES)
        .ok()
        .and_then(|bytes| serde_json::from_slice::<Vec<Cidr>>(&bytes).ok());
    let setting = diff::list_shared(config)
        .into_iter()
        .find(|setting| setting.starts_with(diff::API_SOURCES));
    let names: Vec<String> = sources.iter().map(ToString::to_string).collect();
    confirmed
        .is_none_or(|confirmed| diff::narrows_api(&confirmed, config))
        .then(|| json!({"sources": names, "setting": setting}))
}

/// Removes the image directory if a wipe was requested in an earlier boot.
pub(crate) fn wipe_images_if_requested(folder: &Path, boot: &str) -> io::Result<()> {
    if atomic_file::read(Path::new(WIPE_IMAGES_MARKER))?
        .is_none_or(|requested_in| requested_in == boot.as_bytes())
    {
        return Ok(());
    }
    if folder.exists() {
        std::fs::remove_dir_all(folder)?;
    }
    tracing::info!("the images are forgotten");
    std::fs::remove_file(WIPE_IMAGES_MARKER)
}
