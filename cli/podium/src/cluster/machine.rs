//! `podium machine`: machine setup, configuration, power control and wiping.
//!
//! Unconfigured and locked machines are contacted by address ([`maintenance`]), and members by name through the API.

mod apply;
mod drain;
pub(super) mod impact;
mod inspection;
mod list;
mod maintenance;
pub(super) mod patch;
mod power;
mod selection;
mod watch;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use clap::{Args, Subcommand};
use podium_client::exit::ExitReason;
use podium_init::config;
use podium_types::kinds::podium::machine::PendingMachine;
use serde_json::{Value, json};

use super::objects::{MACHINES, Machine, NODES};
use super::removal;
use super::voters::{VoterAction, set_voting};
use crate::confirm::Confirmation;
use crate::connect::api::{decode, escaped};
use crate::connect::{Api, ClusterArgs};
use crate::output;

/// Options that select a cluster member.
#[derive(Debug, Args)]
pub(crate) struct MachineArgs {
    /// Machine name, as shown by `podium machine list`.
    pub(crate) machine: String,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
}

impl MachineArgs {
    /// Returns the Machine's API path.
    pub(super) fn path(&self) -> String {
        format!("{MACHINES}/{}", escaped(&self.machine))
    }

    /// Fetches the Machine object.
    pub(super) fn read(&self, api: &Api) -> anyhow::Result<Machine> {
        read_machine(api, &self.machine)
    }
}

fn read_machine(api: &Api, name: &str) -> anyhow::Result<Machine> {
    decode(&read_machine_json(api, name)?)
}

fn read_machine_json(api: &Api, name: &str) -> anyhow::Result<Value> {
    api.find(&format!("{MACHINES}/{}", escaped(name)))?.ok_or_else(|| report_unknown(name))
}

fn report_unknown(name: &str) -> anyhow::Error {
    ExitReason::NotFound
        .because(format!("there is no machine {name}; `podium status` lists the machines"))
}

/// Subcommands of `podium machine`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List machines with their status, role, address and version.
    #[command(visible_alias = "ls")]
    List(ClusterArgs),
    /// Stop a machine's pods gracefully and reboot it. Several machines are drained and rebooted one at a time.
    Reboot(power::Options),
    /// Stop a machine's pods gracefully and power it off. With `--all`, stop the cluster in order.
    Shutdown(power::Options),
    /// Change the config of several machines, including those that are off or join later.
    Patch(patch::Options),
    /// List a machine's disks, devices, mounts, processes, links, routes, sockets or kernel messages.
    Get(inspection::GetArgs),
    /// Capture a machine's packets.
    Capture(inspection::CaptureArgs),
    /// Show why a machine waits to be set up, with its disks and network interfaces.
    Inspect(maintenance::AddressArgs),
    /// Send a config to a machine that has none, or whose installation was refused.
    Setup(maintenance::SetupArgs),
    /// Approve a network-booted machine, or one whose join token requires approval.
    Approve(ApproveArgs),
    /// Print a machine's config, including secrets.
    Config(MachineArgs),
    /// Change a machine's config. The machine reverts a change that disconnects it.
    Apply(apply::Options),
    /// Confirm a pending config when `apply` cannot reach the machine's new address.
    Confirm(MachineArgs),
    #[command(flatten)]
    ConfigFile(crate::config::Command),
    /// Generate a recovery key for encrypted disks and print its config entry.
    RecoveryKey {
        /// Key file to create. Store it outside the cluster.
        file: PathBuf,
    },
    /// Unlock an encrypted disk with the recovery key when the TPM cannot.
    Unlock(maintenance::UnlockArgs),
    /// Make a machine a voter in place of another.
    Promote(MachineArgs),
    /// Make a voter a worker once a replacement is available.
    Demote(MachineArgs),
    /// Replace a voter immediately, without waiting for it to recover.
    Replace(removal::ReplaceArgs),
    /// Destructive: delete files that pods have written to the host, also on a full disk.
    DeleteFiles(DeleteFilesArgs),
    /// Destructive: wipe a machine's container images, state or entire disk.
    Reset(ResetArgs),
    /// Destructive: permanently ban a compromised machine.
    Expel(super::expulsion::Options),
}

/// Options of `podium machine approve`.
#[derive(Debug, Args)]
pub(crate) struct ApproveArgs {
    #[command(flatten)]
    machine: MachineArgs,
    /// Fingerprint shown on the machine's console. If omitted, any machine that currently claims the name receives the cluster's token.
    #[arg(long)]
    fingerprint: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteFilesArgs {
    #[command(flatten)]
    machine: MachineArgs,
    /// A file or directory below /var.
    path: String,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// Options of `podium machine reset`.
#[derive(Debug, Args)]
pub(crate) struct ResetArgs {
    #[command(flatten)]
    machine: MachineArgs,
    #[command(flatten)]
    scope: WipeScope,
    #[command(flatten)]
    confirmation: Confirmation,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct WipeScope {
    /// Delete container images and reboot. The machine stays in the cluster.
    #[arg(long)]
    images: bool,
    /// Erase the machine's identity, config and all pod data. Podium stays installed.
    #[arg(long)]
    state: bool,
    /// Erase the entire disk, including Podium.
    #[arg(long = "entire-disk", alias = "all")]
    all: bool,
}

pub(crate) fn run(dir: &Path, command: Command) -> anyhow::Result<()> {
    match command {
        Command::List(cluster) => list::run(dir, &cluster),
        Command::Reboot(options) => power::run(dir, &options, power::Action::Reboot),
        Command::Shutdown(options) => power::run(dir, &options, power::Action::Shutdown),
        Command::Patch(options) => patch::run(dir, &options),
        Command::Get(arguments) => inspection::get(dir, &arguments),
        Command::Capture(arguments) => inspection::capture(dir, &arguments),
        Command::Inspect(address) => maintenance::inspect(&address),
        Command::Setup(options) => maintenance::set_up(dir, &options),
        Command::Approve(options) => approve(dir, &options),
        Command::Config(machine) => apply::show(dir, &machine),
        Command::Apply(options) => apply::run(dir, &options),
        Command::Confirm(machine) => apply::confirm(dir, &machine),
        Command::RecoveryKey { file } => maintenance::make_recovery_key(&file),
        Command::Unlock(options) => maintenance::unlock(&options),
        Command::ConfigFile(command) => crate::config::run(&command),
        Command::Promote(machine) => set_voting(dir, &machine, VoterAction::Promote),
        Command::Demote(machine) => set_voting(dir, &machine, VoterAction::Demote),
        Command::Replace(arguments) => removal::replace(dir, &arguments),
        Command::DeleteFiles(arguments) => delete_files(dir, &arguments),
        Command::Reset(arguments) => reset(dir, &arguments),
        Command::Expel(arguments) => super::expulsion::run(dir, &arguments),
    }
}

/// Reads a machine config and validates it locally.
pub(crate) fn read_config(path: &Path) -> anyhow::Result<String> {
    let text = crate::config::read_text(path)?;
    config::decode(&text).with_context(|| path.display().to_string())?;
    Ok(text)
}

/// Approves a pending machine, if it has the expected fingerprint.
fn approve(dir: &Path, ApproveArgs { machine, fingerprint }: &ApproveArgs) -> anyhow::Result<()> {
    let api = machine.cluster.api(dir)?;
    let name = &machine.machine;
    let mut object = read_machine_json(&api, name)?;
    let spec = decode::<Machine>(&object)?.spec;
    let PendingMachine { fingerprint: reported, hardware, .. } = spec.newcomer.unwrap_or_default();
    ensure!(!reported.is_empty() && spec.identity_key.is_none(), "{name} is not pending approval");
    if let Some(expected) = fingerprint
        && !podium_peer::maintenance::is_same(expected, &reported)
    {
        bail!("{name} has the fingerprint {reported}, not {expected}");
    }
    object["spec"]["newcomer"]["approved"] = json!(true);
    object["spec"]["newcomer"]["refusal"] = Value::Null;
    // The resourceVersion prevents approving another machine that has since taken the name.
    api.send("PUT", &machine.path(), &object)?;

    let summary = format!(
        "{name} ({reported}) is approved: {hardware}\nIt will install Podium if needed and join. If it does not, see \
         `kubectl describe machine {name}` or its console."
    );
    output::print_result(
        &json!({"machine": name, "fingerprint": reported, "hardware": hardware}),
        summary,
    )
}

/// Deletes an absolute path on a machine, after confirmation.
fn delete_files(
    dir: &Path,
    DeleteFilesArgs { machine, path, confirmation }: &DeleteFilesArgs,
) -> anyhow::Result<()> {
    // The path is sent to the reset endpoint, which would take a relative one for the scope of a reset.
    anyhow::ensure!(path.starts_with('/'), "the path must be absolute, such as /var/app");
    let api = machine.cluster.api(dir)?;
    let name = &machine.machine;
    confirmation.require(&format!("Delete {path} on {name} for ever?"))?;
    api.send("POST", &format!("{}/reset?what={}", machine.path(), escaped(path)), &Value::Null)?;
    output::print_result(
        &json!({"machine": name, "deleted": path}),
        format!("Deleted {path} on {name}."),
    )
}

/// Wipes a machine's images, its state or its whole disk, after confirmation. A voter must be demoted first, unless it
/// is the only node or loses only its images.
fn reset(dir: &Path, ResetArgs { machine, scope, confirmation }: &ResetArgs) -> anyhow::Result<()> {
    let api = machine.cluster.api(dir)?;
    let name = &machine.machine;
    let wiped = match scope {
        WipeScope { images: true, .. } => "images",
        WipeScope { state: true, .. } => "state",
        WipeScope { .. } => "all",
    };
    let is_voter = machine.read(&api)?.is_voter();
    let is_alone = api.items(NODES)?.len() == 1;
    ensure!(
        scope.images || !is_voter || is_alone,
        "cannot wipe {name} while it is a voter: run `podium machine demote {name}` first"
    );
    let mut losses = vec![match scope.images {
        true => format!("{name} reboots without its container images"),
        false => format!(
            "this erases the identity, the config, and the volumes and pod data on the system disk of {name}"
        ),
    }];
    losses.extend(impact::list_losses(&api, name));
    confirmation.warn(&losses)?;
    api.send("POST", &format!("{}/reset?what={wiped}", machine.path()), &Value::Null)?;
    let summary = if scope.images {
        format!("{name} is rebooting and will pull its images again")
    } else {
        format!(
            "{name} is wiping its disk and rebooting. `kubectl delete node/{name} machine/{name}` frees its name and \
             revokes its tokens; use `podium token` to let it join again"
        )
    };
    output::print_result(&json!({"machine": name, "forgets": wiped}), summary)
}
