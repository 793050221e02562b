//! CLI commands that work on any cluster through its API.
//!
//! Each command flattens [`crate::connect::ClusterArgs`] into its options to get an API client, and prints its result
//! with [`crate::output::print_result`]. None reads a local cluster's directory directly.

use std::net::SocketAddr;
use std::path::Path;

use clap::{Args, Subcommand};

pub(crate) mod backup;
pub(crate) mod bootstrap;
mod dashboard;
pub(crate) mod expulsion;
pub(crate) mod generate;
pub(crate) mod helper_pod;
pub(crate) mod import;
mod kubeconfig;
pub(crate) mod load_image;
mod logs;
pub(crate) mod machine;
mod namespace_report;
pub(crate) mod new;
mod object_restore;
pub(crate) mod objects;
pub(crate) mod packet_drops;
pub(crate) mod plan;
pub(crate) mod recover;
pub(crate) mod removal;
pub(crate) mod rotate;
pub(crate) mod service_path;
mod status;
mod store_keys;
pub(crate) mod support_bundle;
mod token;
mod top;
mod trash;
mod upgrade;
mod user;
mod version;
pub(crate) mod volumes;
pub(crate) mod voters;
mod why;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show machines, their roles and their pods.
    Status(status::Options),
    /// Diagnose the cluster or one object, and suggest a fix.
    Why(why::Options),
    /// Predict the effect of an apply, delete, drain, reboot, machine loss or upgrade.
    #[command(subcommand)]
    Plan(plan::Command),
    /// Watch problems and the resource usage of nodes and pods.
    Top(top::Options),
    /// Print a read-only login link for the dashboard.
    #[command(alias = "page")]
    Dashboard(dashboard::Options),
    /// Print the log of a machine or a pod, including past boots and deleted pods.
    Logs(logs::Options),
    /// Print the admin kubeconfig, or merge it into yours.
    Kubeconfig(kubeconfig::Options),
    /// Add, list and remove users.
    #[command(subcommand)]
    User(user::Command),
    /// List, repair and recover persistent volumes.
    #[command(alias = "volumes")]
    Volume(volumes::Options),
    /// Create, list and revoke join tokens.
    #[command(subcommand)]
    Token(token::Command),
    /// Upgrade or roll back all machines.
    Upgrade(upgrade::Options),
    /// Create, verify and restore backups of the cluster and its volumes.
    #[command(subcommand)]
    Backup(backup::Command),
    /// Bring deleted objects back with their volumes.
    Undelete(trash::UndeleteArgs),
    /// List or purge deleted objects, and set how long they are kept.
    #[command(subcommand)]
    Trash(trash::Command),
    /// Print the version of the client and of each machine.
    Version(version::Options),
}

#[derive(Debug, Subcommand)]
pub(crate) enum NetworkCommand {
    /// Trace connectivity from a pod to a Service.
    Trace(service_path::Options),
    /// Show recently dropped packets and the reason for each.
    Drops(packet_drops::Options),
}

/// kubectl's `-A`, for commands that cover all namespaces unless `--namespace` is given.
#[derive(Debug, Args)]
struct AllNamespaces {
    /// Show all namespaces. This is the default.
    #[arg(id = "all-namespaces", long, short = 'A', conflicts_with = "namespace")]
    all: bool,
}

impl AllNamespaces {
    fn is_set(&self) -> bool {
        self.all
    }
}

pub(crate) fn run(dir: &Path, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Status(options) => status::run(dir, &options),
        Command::Why(options) => why::run(dir, &options),
        Command::Plan(command) => plan::run(dir, command),
        Command::Top(options) => top::run(dir, &options),
        Command::Dashboard(options) => dashboard::run(dir, &options),
        Command::Logs(options) => logs::run(dir, &options),
        Command::Kubeconfig(options) => kubeconfig::run(dir, &options),
        Command::User(command) => user::run(dir, &command),
        Command::Volume(options) => volumes::run(dir, &options),
        Command::Token(command) => token::run(dir, &command),
        Command::Upgrade(options) => upgrade::run(dir, &options),
        Command::Backup(command) => backup::run(dir, &command),
        Command::Undelete(arguments) => trash::undelete(dir, &arguments),
        Command::Trash(command) => trash::run(dir, &command),
        Command::Version(options) => version::run(dir, &options),
    }
}

pub(crate) fn run_network(dir: &Path, command: &NetworkCommand) -> anyhow::Result<()> {
    match command {
        NetworkCommand::Trace(options) => service_path::run(dir, options),
        NetworkCommand::Drops(options) => packet_drops::run(dir, options),
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected an IP address with an optional port")]
struct InvalidAddress;

/// Parses a machine address for a direct connection, with `PORT` as the default port.
fn socket<const PORT: u16>(text: &str) -> Result<SocketAddr, InvalidAddress> {
    let with_default_port = text.parse().map(|ip| SocketAddr::new(ip, PORT));
    with_default_port.or_else(|_| text.parse()).map_err(|_| InvalidAddress)
}
