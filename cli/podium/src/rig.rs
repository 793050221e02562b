//! The commands that are about QEMU itself: clusters in virtual machines of this host, by `--name`.
//!
//! What can be asked of any cluster, also of these, is in [`crate::cluster`].

use std::path::Path;

use clap::{Args, Subcommand};
use podium_local_cluster::layout::Layout;

use crate::cluster_name;

mod boot;
mod capture;
pub(crate) mod control;
mod disk;
mod fault;
mod list;
mod network;
mod snapshot;
pub(crate) mod supervise;
mod up;

pub(crate) use fault::duration;

/// The rig that is meant if none is named.
pub(crate) const DEFAULT: &str = "demo";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Rig: start a local cluster and wait until it is ready.
    Up(Box<up::Options>),
    /// Stop a local cluster and keep its disks.
    Down(up::DownArgs),
    /// List the local clusters under `--dir`.
    List,
    /// Inject and heal machine and network faults.
    Fault(fault::Options),
    /// Capture packets between machines.
    Capture(capture::Options),
    /// Save and restore snapshots of a running local cluster.
    #[command(subcommand)]
    Snapshot(snapshot::Command),
}

/// Which rig.
#[derive(Debug, Args, Clone)]
pub(crate) struct NameArgs {
    /// Name of the local cluster.
    #[arg(long, global = true, default_value = DEFAULT, value_parser = cluster_name)]
    pub(crate) name: String,
    /// What names other clusters is understood, and refused with the reason.
    #[arg(long = "context", aliases = ["kubeconfig", "endpoint", "credentials"])]
    #[arg(global = true, hide = true, value_parser = only_rigs)]
    _elsewhere: Option<String>,
}

/// Runs one of the commands.
pub(crate) fn run(dir: &Path, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Up(options) => up::run(dir, &options),
        Command::Down(options) => up::down(dir, &options),
        Command::List => list::run(dir),
        Command::Fault(options) => fault::run(dir, options),
        Command::Capture(options) => capture::run(dir, options),
        Command::Snapshot(command) => snapshot::run(dir, command),
    }
}

/// The rig of this name, up or down. A folder with only secrets is that of a cluster elsewhere.
pub(crate) fn find(dir: &Path, name: &str) -> Option<Layout> {
    let layout = dir.is_dir().then(|| Layout::new(dir, name).ok())??;
    let has = |file: &str| layout.cluster().join(file).exists();
    (has("machines") || has(up::SUPERVISOR_LOG)).then_some(layout)
}

fn only_rigs(_: &str) -> Result<String, &'static str> {
    Err("this command is only for a rig, whose machines QEMU runs on this host: name one by --name")
}
