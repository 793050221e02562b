//! Commands that manage local clusters on this host, selected by `--name`. Commands for any cluster are in
//! [`crate::cluster`].

use std::path::Path;

use clap::{Args, Subcommand};
use podium_local_cluster::layout::Layout;

use crate::cluster_name;

mod apply;
mod boot;
pub(crate) mod capture;
pub(crate) mod control;
pub(crate) mod disk;
mod down;
pub(crate) mod fault;
mod file;
pub(crate) mod forward;
pub(crate) mod hardware;
mod invocation;
mod list;
mod network;
mod options;
pub(crate) mod snapshot;
pub(crate) mod supervise;
mod supervisor_log;
mod up;

/// The default local cluster name.
pub(crate) const DEFAULT: &str = "demo";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a local cluster and wait until it is ready.
    Up(Box<invocation::Invocation>),
    /// Stop a local cluster and keep its disks.
    Down(down::DownArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum LocalCommand {
    /// List the local clusters under `--dir`.
    List,
    /// Inject and heal machine and network faults.
    Fault(fault::Options),
    /// Forward a port of this computer into a local cluster, until that stops.
    Forward(forward::Options),
    /// Capture packets between machines.
    Capture(capture::Options),
    /// Save and restore snapshots of a running local cluster.
    #[command(subcommand)]
    Snapshot(snapshot::Command),
}

/// Options that select a local cluster.
#[derive(Debug, Args, Clone)]
pub(crate) struct NameArgs {
    /// Name of the local cluster.
    #[arg(long, global = true, default_value = DEFAULT, value_parser = cluster_name)]
    pub(crate) name: String,
    /// Accepts remote cluster selection flags, only to reject them with an explanation.
    #[arg(long = "context", aliases = ["kubeconfig", "endpoint", "credentials"])]
    #[arg(global = true, hide = true, value_parser = reject_remote_option)]
    _elsewhere: Option<String>,
}

pub(crate) fn run(dir: &Path, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Up(options) => up::run(dir, &options),
        Command::Down(options) => down::run(dir, &options),
    }
}

pub(crate) fn run_local(dir: &Path, command: LocalCommand) -> anyhow::Result<()> {
    match command {
        LocalCommand::List => list::run(dir),
        LocalCommand::Fault(options) => fault::run(dir, options),
        LocalCommand::Forward(options) => forward::run(dir, &options),
        LocalCommand::Capture(options) => capture::run(dir, options),
        LocalCommand::Snapshot(command) => snapshot::run(dir, command),
    }
}

/// Finds a local cluster, running or not. A directory with only credentials belongs to a remote cluster.
pub(crate) fn find(dir: &Path, name: &str) -> Option<Layout> {
    let layout = dir.is_dir().then(|| Layout::new(dir, name).ok())??;
    (layout.cluster().join("machines").exists() || supervisor_log::path(&layout).exists())
        .then_some(layout)
}

fn reject_remote_option(_: &str) -> anyhow::Result<String> {
    anyhow::bail!("this command works only on a local cluster: select one with --name")
}
