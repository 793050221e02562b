//! CLI commands that work on any cluster through its API.
//!
//! Each command flattens [`crate::connect::ClusterArgs`] into its options to get an API client, and prints its result with
//! [`crate::output::print_result`]. None reads a local cluster's directory directly.

use std::net::SocketAddr;
use std::path::Path;

use clap::{Args, Subcommand};

use crate::connect::ClusterArgs;
use voters::VoterAction;

mod backup;
pub(crate) mod bootstrap;
mod dashboard;
pub(crate) mod generate;
mod import;
mod kubeconfig;
pub(crate) mod load_image;
mod logs;
pub(crate) mod machine;
pub(crate) mod new;
mod object_restore;
pub(crate) mod objects;
mod packet_drops;
mod plan;
mod recover;
mod removal;
mod rotate;
mod service_path;
mod status;
mod store_keys;
mod support_bundle;
mod token;
mod top;
mod trash;
mod upgrade;
mod user;
mod version;
mod volumes;
mod voters;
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
    /// Trace connectivity from a pod to a Service.
    Path(service_path::Options),
    /// Show recently dropped packets and the reason for each.
    Drops(packet_drops::Options),
    /// Watch problems and the resource usage of nodes and pods.
    Top(top::Options),
    /// Print a read-only login link for the dashboard.
    #[command(visible_alias = "dashboard")]
    Page(dashboard::Options),
    /// Print the log of a machine or a pod, including past boots and deleted pods.
    Logs(logs::Options),
    /// Write a support bundle of logs and status, without secrets.
    Support(support_bundle::Options),
    /// Print the admin kubeconfig, or merge it into yours.
    Kubeconfig(kubeconfig::Options),
    /// Add, list and remove users.
    #[command(subcommand)]
    User(user::Command),
    /// List persistent volumes, their replicas and the impact of losing a machine.
    Volumes(volumes::Options),
    /// Rotate the CA, token signing key, admin key or encryption keys.
    #[command(subcommand)]
    Rotate(rotate::RotateCommand),
    /// Create, list and revoke join tokens.
    #[command(subcommand)]
    Token(token::Command),
    /// List voters (control-plane machines) and eligible machines.
    Voters(ClusterArgs),
    /// Make a machine a voter in place of another.
    Promote(machine::MachineArgs),
    /// Make a voter a worker once a replacement is available.
    Demote(machine::MachineArgs),
    /// Replace a voter immediately, without waiting for it to recover.
    Replace(removal::ReplaceArgs),
    /// Destructive: permanently ban a compromised machine.
    Expel(removal::ExpelArgs),
    /// Load container images onto machines, or list loaded images.
    Load(load_image::Options),
    /// Unpin a loaded image so that it can be garbage-collected.
    Unload(load_image::UnloadArgs),
    /// Upgrade or roll back all machines, or show upgrade progress.
    Upgrade(upgrade::Options),
    /// Destructive: force a single-voter cluster after quorum is lost.
    Recover(recover::Options),
    /// Create, list and verify backups of the cluster and its volumes.
    #[command(subcommand)]
    Backup(backup::Command),
    /// Restore a backup into a new, empty cluster, or some of its objects into a running one.
    Restore(backup::restore::Options),
    /// List deleted objects, or bring them back with their volumes.
    Undelete(trash::UndeleteArgs),
    /// Check what of another Kubernetes cluster runs here, and copy its namespaces and volumes.
    Import(import::ImportArgs),
    /// Set how long deleted objects are kept, or purge them.
    #[command(subcommand)]
    Trash(trash::Command),
    /// Print the version of the client and of each machine.
    Version(version::Options),
}

/// kubectl's `-A`, for commands that cover all namespaces unless `--namespace` is given.
#[derive(Debug, Args)]
struct AllNamespaces {
    /// Show all namespaces. This is the default.
    #[arg(id = "all-namespaces", long, short = 'A', conflicts_with = "namespace")]
    _all: bool,
}

pub(crate) fn run(dir: &Path, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Status(options) => status::run(dir, &options),
        Command::Why(options) => why::run(dir, &options),
        Command::Plan(command) => plan::run(dir, command),
        Command::Drops(options) => packet_drops::run(dir, &options),
        Command::Path(options) => service_path::run(dir, &options),
        Command::Top(options) => top::run(dir, &options),
        Command::Page(options) => dashboard::run(dir, &options),
        Command::Logs(options) => logs::run(dir, &options),
        Command::Support(options) => support_bundle::run(dir, &options),
        Command::Kubeconfig(options) => kubeconfig::run(dir, &options),
        Command::User(command) => user::run(dir, &command),
        Command::Volumes(options) => volumes::run(dir, &options),
        Command::Rotate(what) => rotate::run(dir, &what),
        Command::Token(command) => token::run(dir, &command),
        Command::Voters(at) => voters::list(dir, &at),
        Command::Promote(machine) => voters::set_voting(dir, &machine, VoterAction::Promote),
        Command::Demote(machine) => voters::set_voting(dir, &machine, VoterAction::Demote),
        Command::Replace(arguments) => removal::replace(dir, &arguments),
        Command::Expel(arguments) => removal::expel(dir, &arguments),
        Command::Load(options) => load_image::run(dir, &options),
        Command::Unload(options) => load_image::unload(dir, &options),
        Command::Upgrade(options) => upgrade::run(dir, &options),
        Command::Backup(command) => backup::run(dir, &command),
        Command::Restore(options) => backup::restore::run(dir, &options),
        Command::Undelete(arguments) => trash::undelete(dir, &arguments),
        Command::Import(arguments) => import::run(dir, &arguments),
        Command::Trash(command) => trash::run(dir, &command),
        Command::Version(options) => version::run(dir, &options),
        Command::Recover(options) => recover::run(dir, &options),
    }
}

/// Parses a machine address for a direct connection, with `PORT` as the default port.
fn socket<const PORT: u16>(text: &str) -> Result<SocketAddr, &'static str> {
    let alone = text.parse().map(|ip| SocketAddr::new(ip, PORT));
    alone.or_else(|_| text.parse()).map_err(|_| "expected an IP address with an optional port")
}
