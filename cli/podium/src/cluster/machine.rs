//! `podium machine` and `podium reset`: from a blank machine to a member, its config while it is one, and back.
//!
//! A machine that is in no cluster, or cannot open its disk, is spoken to by its address ([`waiting`]); a member by its name, through the API.

mod apply;
mod waiting;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use clap::{Args, Subcommand};
use podium_client::exit::Exit;
use podium_init::config;
use serde_json::{Value, json};

use super::objects::{MACHINES, NODES, text, votes};
use crate::connect::api::escaped;
use crate::connect::{Api, Where};
use crate::output;

/// A machine of a cluster.
#[derive(Debug, Args)]
pub(crate) struct Machine {
    /// Its name, as `kubectl get machines` has it.
    pub(crate) machine: String,
    #[command(flatten)]
    pub(crate) at: Where,
}

impl Machine {
    /// Where the API has it.
    pub(super) fn path(&self) -> String {
        format!("{MACHINES}/{}", escaped(&self.machine))
    }

    /// Its object.
    pub(super) fn read(&self, api: &Api) -> anyhow::Result<Value> {
        api.read(&self.path()).map_err(|error| match Exit::of(&error) {
            Exit::NotFound => Exit::NotFound.because(format!(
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
    /// Show the disks and network cards of a machine that waits for a config.
    Inspect(waiting::Address),
    /// Give a machine that waits its first config.
    Setup(waiting::Setup),
    /// Let in a machine that waits: one that the cluster has booted, or whose token asks for approval.
    Approve(Approve),
    /// Print a member's config, with its secrets.
    Config(Machine),
    /// Change a member's config. What cuts it off is undone by the machine itself.
    Apply(apply::Options),
    /// Keep the config that a member tries, if `apply` cannot reach it where it is now.
    Confirm(Machine),
    /// Make the key that opens encrypted disks, and print what belongs into the config.
    RecoveryKey {
        /// A file that does not exist yet. Keep it where no machine is.
        file: PathBuf,
    },
    /// Open the disk of a machine whose TPM does not.
    Unlock(waiting::Unlock),
}

/// Which machine is let in.
#[derive(Debug, Args)]
pub(crate) struct Approve {
    #[command(flatten)]
    machine: Machine,
    /// What its console shows. Without it, whoever has that name on the network now gets the cluster's token.
    #[arg(long)]
    fingerprint: Option<String>,
}

/// What a machine forgets.
#[derive(Debug, Args)]
pub(crate) struct Reset {
    #[command(flatten)]
    machine: Machine,
    #[command(flatten)]
    what: Forgotten,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Forgotten {
    /// The images of containers; it stays a member.
    #[arg(long)]
    images: bool,
    /// Who it is, its config, and all that pods have written; Podium stays installed.
    #[arg(long)]
    state: bool,
    /// That, and Podium: its disk is blank afterwards.
    #[arg(long)]
    all: bool,
}

/// Runs one of the commands.
pub(crate) fn run(dir: &Path, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Inspect(address) => waiting::inspect(&address),
        Command::Setup(options) => waiting::set_up(&options),
        Command::Approve(options) => approve(dir, &options),
        Command::Config(machine) => apply::show(dir, &machine),
        Command::Apply(options) => apply::run(dir, &options),
        Command::Confirm(machine) => apply::confirm(dir, &machine),
        Command::RecoveryKey { file } => waiting::make_recovery_key(&file),
        Command::Unlock(options) => waiting::unlock(&options),
    }
}

/// A config's text. What is wrong with it is better said here than by a machine.
pub(crate) fn read_config(path: &Path) -> anyhow::Result<String> {
    let text = crate::config::read_text(path)?;
    config::decode(&text).with_context(|| path.display().to_string())?;
    Ok(text)
}

fn approve(dir: &Path, Approve { machine, fingerprint }: &Approve) -> anyhow::Result<()> {
    let (api, name) = (machine.at.api(dir)?, &machine.machine);
    let mut object = machine.read(&api)?;
    let found = text(&object, "/spec/newcomer/fingerprint").to_owned();
    ensure!(
        !found.is_empty() && object["spec"]["identityKey"].is_null(),
        "{name} does not wait for approval"
    );
    if let Some(expected) =
        fingerprint.as_ref().filter(|it| !podium_peer::setup::is_same(it, &found))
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
pub(crate) fn reset(dir: &Path, Reset { machine, what }: &Reset) -> anyhow::Result<()> {
    let (api, name) = (machine.at.api(dir)?, &machine.machine);
    let word = match what {
        Forgotten { images: true, .. } => "images",
        Forgotten { state: true, .. } => "state",
        Forgotten { .. } => "all",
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
