//! The `podium` command: OS images, local clusters and cluster administration.
//!
//! Commands for any cluster are in [`cluster`], and those for local clusters in [`rig`]. They share cluster selection
//! ([`connect`]), result formatting ([`output`]), progress messages ([`progress`]) and exit codes ([`exit`]). Errors go
//! to stderr with their cause chain.

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use podium_client::exit::{self, ExitReason};

use cluster::{backup, bootstrap, import, machine, new, recover, rotate, support_bundle, voters};

mod cluster;
mod config;
mod confirm;
mod connect;
mod directory;
#[cfg(test)]
mod doc_tests;
mod duration;
mod help;
mod image;
mod kubeconfig_merge;
mod legacy;
mod manual;
#[cfg(all(target_os = "linux", target_env = "gnu", target_feature = "crt-static"))]
mod nss;
mod output;
mod progress;
mod publish;
mod rig;
mod secret;
mod stack;
#[cfg(test)]
mod surface;

const NEEDS_LINUX: &str =
    "this command needs Linux; on other systems, podium manages only clusters that run elsewhere";

const _: () = assert!(
    cfg!(debug_assertions) || !podium_planted_bugs::ENABLED,
    "a release build must not support bug injection"
);

/// Build Podium images and manage Podium clusters.
#[derive(Debug, Parser)]
#[command(version, after_long_help = exit::HELP)]
struct Arguments {
    /// Directory for local clusters, images and downloads. If there is no `.podium`, the default is `$XDG_STATE_HOME/podium`.
    #[arg(
        long,
        global = true,
        default_value = ".podium",
        env = "PODIUM_DIR",
        hide_short_help = true
    )]
    dir: PathBuf,
    #[arg(skip)]
    is_default_dir: bool,
    /// Output format.
    #[arg(long, short, global = true, value_enum, default_value = "text", value_name = "FORMAT")]
    output: output::Format,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Any(cluster::Command),
    /// Run Compose files, and inspect and remove their stacks.
    #[command(subcommand)]
    Stack(stack::Command),
    /// List, set up, configure, reboot and replace machines.
    #[command(subcommand)]
    Machine(machine::Command),
    /// Trace connections and show dropped packets.
    #[command(subcommand)]
    Network(cluster::NetworkCommand),
    /// List and rotate the cluster's keys.
    #[command(subcommand)]
    Key(rotate::KeyCommand),
    /// Create or recover a cluster, list its voters, or import from another.
    #[command(subcommand)]
    Cluster(Cluster),
    #[command(flatten)]
    Rig(rig::Command),
    /// List local clusters, snapshot them and inject faults.
    #[command(subcommand)]
    Local(rig::LocalCommand),
    /// Load container images, and build, sign and package OS images.
    #[command(subcommand)]
    Image(image::Command),
    /// Print a shell completion script, or write the man pages.
    Completion(manual::Options),
    /// Supervise a local cluster's processes (started by `up` and `snapshot load`).
    #[command(hide = true, subcommand)]
    Supervise(rig::supervise::StartMode),
    /// Read or write the files of a volume (started by `cluster import` in its temporary pods).
    #[cfg(target_os = "linux")]
    #[command(hide = true)]
    VolumeFiles(import::files::FilesArgs),
    #[command(flatten)]
    Legacy(legacy::TopLevel),
}

#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "there is one value per process")]
enum Cluster {
    /// Generate a join token, an admin key and machine configs for a new cluster.
    New(new::Options),
    /// Generate each machine's config and boot medium from one file without secrets.
    Generate(cluster::generate::Options),
    /// Bootstrap a cluster with fewer machines than its config expects.
    Bootstrap(bootstrap::Options),
    /// List voters (control-plane machines) and eligible machines.
    Voters(connect::ClusterArgs),
    /// Destructive: force a single-voter cluster after quorum is lost.
    Recover(recover::Options),
    /// Check what of another Kubernetes cluster runs here, and copy its namespaces and volumes.
    Import(import::ImportArgs),
    /// Start the workloads that were restored, undeleted or imported with `--paused`.
    Resume(backup::resume::Options),
    /// Write a support bundle of logs and status, without secrets.
    #[command(alias = "support")]
    SupportBundle(support_bundle::Options),
    // The rest are hidden: `podium cluster X` is an old spelling of `podium X`.
    #[command(flatten)]
    Any(cluster::Command),
    #[command(flatten)]
    Rig(rig::Command),
    #[command(flatten)]
    Legacy(legacy::Shared),
}

fn main() -> ExitCode {
    let arguments = help::parse(std::env::args_os()).unwrap_or_else(|error| error.exit());
    output::choose(arguments.output);
    let dir = directory::choose(&arguments);
    let Err(error) = run(&dir, arguments.command) else { return ExitCode::SUCCESS };
    let message = format!("{error:#}");
    if !message.is_empty() {
        progress::note(format!("podium: {message}"));
    }
    ExitCode::from(ExitReason::of(&error) as u8)
}

fn run(dir: &Path, command: Command) -> anyhow::Result<()> {
    #[cfg(all(target_os = "linux", target_env = "gnu", target_feature = "crt-static"))]
    nss::use_built_in_services()?;
    dispatch(dir, command)
}

fn dispatch(dir: &Path, command: Command) -> anyhow::Result<()> {
    match command {
        _ if needs_linux(&command) && !cfg!(target_os = "linux") => {
            Err(ExitReason::Usage.because(NEEDS_LINUX))
        }
        Command::Any(command) | Command::Cluster(Cluster::Any(command)) => {
            cluster::run(dir, command)
        }
        Command::Rig(command) | Command::Cluster(Cluster::Rig(command)) => rig::run(dir, command),
        Command::Machine(command) => machine::run(dir, command),
        Command::Local(command) => rig::run_local(dir, command),
        Command::Network(command) => cluster::run_network(dir, &command),
        Command::Key(command) => rotate::run(dir, &command),
        Command::Cluster(Cluster::New(options)) => new::run(dir, &options),
        Command::Cluster(Cluster::Generate(options)) => cluster::generate::run(dir, &options),
        Command::Cluster(Cluster::Bootstrap(options)) => bootstrap::run(&options),
        Command::Cluster(Cluster::Voters(cluster)) => voters::list(dir, &cluster),
        Command::Cluster(Cluster::Recover(options)) => recover::run(dir, &options),
        Command::Cluster(Cluster::Import(options)) => import::run(dir, &options),
        Command::Cluster(Cluster::Resume(options)) => backup::resume::run(dir, &options),
        Command::Cluster(Cluster::SupportBundle(options)) => support_bundle::run(dir, &options),
        Command::Cluster(Cluster::Legacy(old)) => dispatch(dir, old.into()),
        Command::Legacy(old) => dispatch(dir, old.into()),
        Command::Image(command) => image::run(dir, command),
        Command::Stack(command) => stack::run(dir, &command),
        Command::Completion(options) => manual::run(&options),
        #[cfg(target_os = "linux")]
        Command::VolumeFiles(arguments) => import::files::run(&arguments),
        Command::Supervise(mode) => rig::supervise::run(dir, &mode),
    }
}

fn needs_linux(command: &Command) -> bool {
    use image::Command::{Build, Bundle, Release};
    matches!(
        command,
        Command::Rig(_)
            | Command::Cluster(Cluster::Rig(_))
            | Command::Local(_)
            | Command::Image(Build(_) | Bundle(_) | Release(_))
    )
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a name has 1 to 63 lower-case letters, digits and '-', and neither starts nor ends with '-'"
)]
struct InvalidName;

/// Validates a cluster name as a DNS label (RFC 1123), because it names a directory and a kubeconfig context.
fn cluster_name(text: &str) -> Result<String, InvalidName> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let is_label = text.bytes().all(is_allowed)
        && (1..=63).contains(&text.len())
        && !text.starts_with('-')
        && !text.ends_with('-');
    if is_label { Ok(text.to_owned()) } else { Err(InvalidName) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory as _;

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn cluster_name_cannot_escape_its_directory() {
        for bad in ["", "..", "a/b", "-a", "a-", "A", "a.b", &"a".repeat(64)] {
            assert!(cluster_name(bad).is_err(), "{bad:?}");
        }
        assert_eq!(cluster_name("demo-1"), Ok("demo-1".to_owned()));
    }

    #[test]
    fn commands_parse_with_and_without_cluster_prefix() {
        for line in [
            ["podium", "up"].as_slice(),
            &["podium", "cluster", "up"],
            &["podium", "cluster", "status"],
            &["podium", "fault", "cut", "n1", "n2", "--name", "demo"],
            &["podium", "capture", "n1", "n2", "--seconds", "3"],
            &["podium", "user", "add", "anna", "--role", "edit", "--namespace", "shop"],
            &["podium", "user", "list", "--name", "demo"],
            &["podium", "user", "remove", "anna", "--endpoint", "10.0.2.11:6443"],
            &["podium", "voters", "--endpoint", "10.0.2.11:6443"],
            &["podium", "replace", "n2", "--name", "demo"],
            &["podium", "logs", "n2", "--boot", "-1", "--endpoint", "10.0.2.11:6443"],
            &["podium", "support", "--out", "demo.tar", "--name", "demo"],
            &["podium", "recover", "--lost", "n2,n3", "--endpoint", "10.0.2.11:6443"],
            &["podium", "upgrade"],
            &["podium", "upgrade", "podium-0.2.0.efi", "--stage"],
            &["podium", "cluster", "upgrade", "--back", "--endpoint", "10.0.2.11:6443"],
            &["podium", "snapshot", "save", "monday", "--name", "demo"],
            &["podium", "cluster", "snapshot", "load", "monday", "--name", "other"],
        ] {
            assert!(Arguments::try_parse_from(line).is_ok(), "{line:?}");
        }
    }
}
