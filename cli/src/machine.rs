//! `podium machine` and `podium reset`: from a blank machine to a member, its config while it is one, and back.
//!
//! A machine that is in no cluster, or cannot open its disk, is spoken to by its address ([`waiting`]); a member by its name, through the API.

mod apply;
mod waiting;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use clap::{Args, Subcommand};
use podium_init::config;
use podium_qemu_tests::node_api::Answer;
use serde_json::{Value, json};

use crate::objects::{MACHINES, text};
use crate::voters::{Machine, api};

/// What to do with a machine.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show the disks and network cards of a machine that waits for a config.
    Inspect(waiting::Address),
    /// Give a machine that waits its first config.
    Setup(waiting::Setup),
    /// Let in a machine that the cluster has booted: it installs itself, and joins.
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
    let text = std::fs::read_to_string(path).with_context(|| path.display().to_string())?;
    config::decode(&text).with_context(|| path.display().to_string())?;
    Ok(text)
}

fn approve(dir: &Path, Approve { machine, fingerprint }: &Approve) -> anyhow::Result<()> {
    let (api, name) = (api(dir, &machine.at)?, &machine.machine);
    let path = format!("{MACHINES}/{name}");
    let mut object = said(&api.get(&path)?)?;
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
    said(&api.session()?.request("PUT", &path, &object)?)?;
    println!("{name} ({found}) is approved: {}", text(&object, "/spec/newcomer/hardware"));
    println!(
        "It installs itself and joins; `kubectl describe machine {name}` says why, if it does not."
    );
    Ok(())
}

/// Has a machine forget something.
pub(crate) fn reset(dir: &Path, Reset { machine, what }: &Reset) -> anyhow::Result<()> {
    let (api, name) = (api(dir, &machine.at)?, &machine.machine);
    let word = match what {
        Forgotten { images: true, .. } => "images",
        Forgotten { state: true, .. } => "state",
        Forgotten { .. } => "all",
    };
    let path = format!("{MACHINES}/{name}");
    let votes = said(&api.get(&path)?)?["status"]["voter"] == true;
    let is_alone = crate::objects::items(&api, "/api/v1/nodes")?.len() == 1;
    ensure!(
        what.images || !votes || is_alone,
        "{name} keeps the cluster's state: `podium demote {name}` gives that to another machine first"
    );
    said(&api.session()?.request("POST", &format!("{path}/reset?what={word}"), &Value::Null)?)?;
    if what.images {
        println!("{name} reboots, and gets its images anew");
    } else {
        println!(
            "{name} wipes its disk and reboots; `kubectl delete node/{name} machine/{name}` frees its name"
        );
    }
    Ok(())
}

/// The body of an answer, or what the API has to say against the request.
fn said(answer: &Answer) -> anyhow::Result<Value> {
    let body: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
    match body["message"].as_str().filter(|_| answer.status >= 300) {
        Some(message) => bail!("{message}"),
        None => answer.json(),
    }
}
