//! The commands of 0.3.0 that have moved under a noun. They are hidden, and are converted to their current form before
//! they run.
//!
//! A command or flag that was only renamed keeps its old name as a clap alias instead.

use clap::Subcommand;

use crate::cluster::{
    NetworkCommand, backup, bootstrap, import, load_image, machine, packet_drops, recover, removal,
    rotate, service_path, support_bundle,
};
use crate::connect::ClusterArgs;
use crate::rig::{self, LocalCommand};
use crate::{Cluster, Command, config, image, manual, publish};

/// Each old command with its current spelling.
pub(crate) const MOVED: [(&str, &str); 24] = [
    ("bundle", "image bundle"),
    ("capture", "local capture"),
    ("config validate", "machine validate"),
    ("demote", "machine demote"),
    ("drops", "network drops"),
    ("expel", "machine expel"),
    ("fault", "local fault"),
    ("form", "cluster bootstrap"),
    ("import", "cluster import"),
    ("list", "local list"),
    ("load", "image load"),
    ("man", "completion man"),
    ("path", "network trace"),
    ("promote", "machine promote"),
    ("recover", "cluster recover"),
    ("release", "image release"),
    ("replace", "machine replace"),
    ("reset", "machine reset"),
    ("restore", "backup restore"),
    ("rotate", "key rotate"),
    ("snapshot", "local snapshot"),
    ("support", "cluster support-bundle"),
    ("unload", "image unload"),
    ("voters", "cluster voters"),
];

#[derive(Debug, Subcommand)]
pub(crate) enum TopLevel {
    Bundle(publish::BundleArgs),
    #[command(subcommand)]
    Config(config::Command),
    #[command(alias = "bootstrap")]
    Form(bootstrap::Options),
    Import(import::ImportArgs),
    Recover(recover::Options),
    Release(publish::ReleaseArgs),
    Reset(machine::ResetArgs),
    Support(support_bundle::Options),
    Voters(ClusterArgs),
    #[command(flatten)]
    Pages(manual::Pages),
    #[command(flatten)]
    Shared(Shared),
}

// These also work after `podium cluster`. A doc comment would replace the help of that command.
#[derive(Debug, Subcommand)]
pub(crate) enum Shared {
    Capture(rig::capture::Options),
    Demote(machine::MachineArgs),
    Drops(packet_drops::Options),
    Expel(crate::cluster::expulsion::Options),
    Fault(rig::fault::Options),
    List,
    Load(load_image::Options),
    Path(service_path::Options),
    Promote(machine::MachineArgs),
    Replace(removal::ReplaceArgs),
    Restore(Box<backup::restore::Options>),
    #[command(subcommand)]
    Rotate(rotate::RotateCommand),
    #[command(subcommand)]
    Snapshot(rig::snapshot::Command),
    Unload(load_image::UnloadArgs),
}

impl From<TopLevel> for Command {
    fn from(old: TopLevel) -> Self {
        match old {
            TopLevel::Bundle(options) => Self::Image(image::Command::Bundle(options)),
            TopLevel::Config(command) => Self::Machine(machine::Command::ConfigFile(command)),
            TopLevel::Form(options) => Self::Cluster(Cluster::Bootstrap(options)),
            TopLevel::Import(options) => Self::Cluster(Cluster::Import(options)),
            TopLevel::Recover(options) => Self::Cluster(Cluster::Recover(options)),
            TopLevel::Release(options) => Self::Image(image::Command::Release(options)),
            TopLevel::Reset(options) => Self::Machine(machine::Command::Reset(options)),
            TopLevel::Support(options) => Self::Cluster(Cluster::SupportBundle(options)),
            TopLevel::Voters(options) => Self::Cluster(Cluster::Voters(options)),
            TopLevel::Pages(pages) => Self::Completion(pages.into()),
            TopLevel::Shared(command) => command.into(),
        }
    }
}

impl From<Shared> for Command {
    fn from(old: Shared) -> Self {
        match old {
            Shared::Capture(options) => Self::Local(LocalCommand::Capture(options)),
            Shared::Demote(options) => Self::Machine(machine::Command::Demote(options)),
            Shared::Drops(options) => Self::Network(NetworkCommand::Drops(options)),
            Shared::Expel(options) => Self::Machine(machine::Command::Expel(options)),
            Shared::Fault(options) => Self::Local(LocalCommand::Fault(options)),
            Shared::List => Self::Local(LocalCommand::List),
            Shared::Load(options) => Self::Image(image::Command::Load(options)),
            Shared::Path(options) => Self::Network(NetworkCommand::Trace(options)),
            Shared::Promote(options) => Self::Machine(machine::Command::Promote(options)),
            Shared::Replace(options) => Self::Machine(machine::Command::Replace(options)),
            Shared::Restore(options) => {
                Self::Any(crate::cluster::Command::Backup(backup::Command::Restore(options)))
            }
            Shared::Rotate(command) => Self::Key(rotate::KeyCommand::Rotate(command)),
            Shared::Snapshot(command) => Self::Local(LocalCommand::Snapshot(command)),
            Shared::Unload(options) => Self::Image(image::Command::Unload(options)),
        }
    }
}
