//! `podium stack`: runs Compose files. A stack is the objects with one label in the namespace of its name.
//!
//! `podium_compose` loads and translates the files. These modules do the I/O: files, builds and the API.

use std::path::Path;

use clap::{Args, Subcommand};

use crate::connect::ClusterArgs;

mod bind_mounts;
mod build;
mod config;
mod copy;
mod deploy;
mod exec;
mod images;
mod lifecycle;
mod list;
mod logs;
mod namespace;
mod neighbours;
mod networks;
mod objects;
mod obsolete;
mod plan;
mod ports;
mod project;
mod registry;
mod remove;
mod rollout;
mod run;
mod settings;
mod state;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create or update a stack from Compose files, and wait until it runs.
    #[command(alias = "up")]
    Deploy(deploy::Options),
    /// List stacks.
    #[command(visible_alias = "ls")]
    List(ClusterArgs),
    /// Show a stack's pods, addresses and volumes.
    #[command(alias = "services")]
    Ps(StackArgs),
    /// Print the logs of a stack's services.
    Logs(logs::Options),
    /// Run a command in a running container of a service.
    Exec(exec::Options),
    /// Run a command in a new container with a service's image, volumes and networks.
    Run(run::Options),
    /// Copy files between this computer and a service.
    Cp(copy::Options),
    /// Stop services, and start them again.
    Restart(lifecycle::StopOptions),
    /// Stop services until they are started or deployed.
    Stop(lifecycle::StopOptions),
    /// Start services that have been stopped, or run one again that has finished.
    Start(lifecycle::Selection),
    /// Remove a stack. Its volumes and namespace stay.
    #[command(visible_alias = "rm", alias = "down")]
    Remove(remove::Options),
    /// Print the merged Compose files, or their Kubernetes manifests.
    Config(config::Options),
}

#[derive(Debug, Args)]
pub(crate) struct StackArgs {
    /// Name of the stack, and of its namespace.
    #[arg(value_parser = crate::cluster_name)]
    stack: String,
    #[command(flatten)]
    at: ClusterArgs,
}

pub(crate) fn run(dir: &Path, command: &Command) -> anyhow::Result<()> {
    match command {
        Command::Deploy(options) => deploy::run(dir, options),
        Command::List(at) => list::list_stacks(&at.api(dir)?),
        Command::Ps(StackArgs { stack, at }) => list::show_stack(&at.api(dir)?, stack),
        Command::Logs(options) => logs::run(dir, options),
        Command::Exec(options) => exec::run(dir, options),
        Command::Run(options) => run::run(dir, options),
        Command::Cp(options) => copy::run(dir, options),
        Command::Restart(options) => lifecycle::run_restart(dir, options),
        Command::Stop(options) => lifecycle::run_stop(dir, options),
        Command::Start(selection) => lifecycle::run_start(dir, selection),
        Command::Remove(options) => remove::run(dir, options),
        Command::Config(options) => config::run(options),
    }
}
