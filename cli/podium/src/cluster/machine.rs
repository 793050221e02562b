//! `podium machine` and `podium reset`: from a blank machine to a member, its config while it is one, and back.
//!
//! A machine that is in no cluster, or cannot open its disk, is spoken to by its address ([`maintenance`]); a member by its name, through the API.

mod apply;
mod list;
mod maintenance;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use clap::{Args, Subcommand};
use podium_client::exit::ExitReason;
use podium_init::config;
use serde_json::{Value, json};

use super::objects::{MACHINES, NODES, text, votes};
use crate::connect::api::escaped;
use crate::connect::{Api, ClusterArgs};
use crate::output;

/// A machine of a cluster.
#[derive(Debug, Args)]
pub(crate) struct MachineArgs {
    /// Machine name, as shown by `podium machine list`.
    pub(crate) machine: String,
    #[command(flatten)]
    pub(crate) at: ClusterArgs,
}

impl MachineArgs {
    /// Where the API has it.
    pub(super) fn path(&self) -> String {
        format!("{MACHINES}/{}", escaped(&self.machine))
    }

    /// Its object.
    pub(super) fn read(&self, api: &Api) -> anyhow::Result<Value> {
        api.read(&self.path()).map_err(|error| match ExitReason::of(&error) {
            ExitReason::NotFound => ExitReason::NotFound.because(format!(
                "there is no machine {}; `podium status` shows those that there are",
                self.machine
            )),
            _ => error,
        })
    }
}

/// What to do with a machine.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List machines with their status, role, address and version.
    #[command(visible_alias = "ls")]
    List(ClusterArgs),
    /// Stop a machine's pods gracefully and reboot it. Does not drain it or check quorum.
    Reboot(MachineArgs),
    /// Stop a machine's pods gracefully and power it off. Does not drain it or check quorum.
    Shutdown(MachineArgs),
    /// Show the disks and network interfaces of an unconfigured machine.
    Inspect(maintenance::AddressArgs),
    /// Send the initial config to an unconfigured machine.
    Setup(maintenance::SetupArgs),
    /// Approve a network-booted machine, or one whose join token requires approval.
    Approve(ApproveArgs),
    /// Print a machine's config, including secrets.
    Config(MachineArgs),
    /// Change a machine's config. The machine reverts a change that disconnects it.
    Apply(apply::Options),
    /// Confirm a pending config when `apply` cannot reach the machine's new address.
    Confirm(MachineArgs),
    /// Generate a recovery key for encrypted disks and print its config entry.
    RecoveryKey {
        /// Key file to create. Store it outside the cluster.
        file: PathBuf,
    },
    /// Unlock an encrypted disk with the recovery key when the TPM cannot.
    Unlock(maintenance::UnlockArgs),
}

/// Which machine is let in.
#[derive(Debug, Args)]
pub(crate) struct ApproveArgs {
    #[command(flatten)]
    machine: MachineArgs,
    /// Fingerprint shown on the machine's console. If omitted, any machine that currently claims the name receives the cluster's token.
    #[arg(long)]
    fingerprint: Option<String>,
}

/// What a machine forgets.
#[derive(Debug, Args)]
pub(crate) struct ResetArgs {
    #[command(flatten)]
    machine: MachineArgs,
    #[command(flatten)]
    what: WipeScope,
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
    #[arg(long)]
    all: bool,
}

/// Runs one of the commands.
pub(crate) fn run(dir: &Path, command: Command) -> anyhow::Result<()> {
    match command {
        Command::List(at) => list::run(dir, &at),
        Command::Reboot(machine) => power(dir, &machine, "reboot", "rebooting"),
        Command::Shutdown(machine) => power(dir, &machine, "shutdown", "shutting down"),
        Command::Inspect(address) => maintenance::inspect(&address),
        Command::Setup(options) => maintenance::set_up(&options),
        Command::Approve(options) => approve(dir, &options),
        Command::Config(machine) => apply::show(dir, &machine),
        Command::Apply(options) => apply::run(dir, &options),
        Command::Confirm(machine) => apply::confirm(dir, &machine),
        Command::RecoveryKey { file } => maintenance::make_recovery_key(&file),
        Command::Unlock(options) => maintenance::unlock(&options),
    }
}

/// A config's text. What is wrong with it is better said here than by a machine.
pub(crate) fn read_config(path: &Path) -> anyhow::Result<String> {
    let text = crate::config::read_text(path)?;
    config::decode(&text).with_context(|| path.display().to_string())?;
    Ok(text)
}

fn power(dir: &Path, machine: &MachineArgs, action: &str, doing: &str) -> anyhow::Result<()> {
    let (api, name) = (machine.at.api(dir)?, &machine.machine);
    ensure!(
        text(&machine.read(&api)?, "/status/version") != "0.1.0",
        "{name} runs Podium 0.1.0, which does not support remote {action}: upgrade it first"
    );
    api.send("POST", &format!("{}/reset?what={action}", machine.path()), &Value::Null)?;
    output::tell(&json!({"machine": name, "action": action}), format!("{name} is {doing}"))
}

fn approve(dir: &Path, ApproveArgs { machine, fingerprint }: &ApproveArgs) -> anyhow::Result<()> {
    let (api, name) = (machine.at.api(dir)?, &machine.machine);
    let mut object = machine.read(&api)?;
    let found = text(&object, "/spec/newcomer/fingerprint").to_owned();
    ensure!(
        !found.is_empty() && object["spec"]["identityKey"].is_null(),
        "{name} does not wait for approval"
    );
    if let Some(expected) =
        fingerprint.as_ref().filter(|it| !podium_peer::maintenance::is_same(it, &found))
    {
        bail!("{name} has the fingerprint {found}, not {expected}");
    }
    object["spec"]["newcomer"]["approved"] = json!(true);
    object["spec"]["newcomer"]["refusal"] = Value::Null;
    // With the version that was read: a machine that has taken the name since is not approved.
    api.send("PUT", &machine.path(), &object)?;
    let hardware = text(&object, "/spec/newcomer/hardware");
    let words = format!(
        "{name} ({found}) is approved: {hardware}\nIt installs itself if it has to, and joins; `kubectl describe machine {name}` or its console says why, if it does not."
    );
    output::tell(&json!({"machine": name, "fingerprint": found, "hardware": hardware}), words)
}

/// Has a machine forget something.
pub(crate) fn reset(dir: &Path, ResetArgs { machine, what }: &ResetArgs) -> anyhow::Result<()> {
    let (api, name) = (machine.at.api(dir)?, &machine.machine);
    let word = match what {
        WipeScope { images: true, .. } => "images",
        WipeScope { state: true, .. } => "state",
        WipeScope { .. } => "all",
    };
    let votes = votes(&machine.read(&api)?);
    let is_alone = api.items(NODES)?.len() == 1;
    ensure!(
        what.images || !votes || is_alone,
        "{name} keeps the cluster's state: `podium demote {name}` gives that to another machine first"
    );
    api.send("POST", &format!("{}/reset?what={word}", machine.path()), &Value::Null)?;
    let words = if what.images {
        format!("{name} reboots, and gets its images anew")
    } else {
        format!(
            "{name} wipes its disk and reboots; `kubectl delete node/{name} machine/{name}` frees its name, and revokes its tokens: `podium token` lets it in again"
        )
    };
    output::tell(&json!({"machine": name, "forgets": word}), words)
}
