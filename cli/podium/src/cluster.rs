//! The commands for any cluster, wherever its machines are.
//!
//! A command flattens [`crate::connect::Where`] into its options and asks it for the API; it tells its result by [`crate::output::tell`].
//! None reads a rig's folder by itself.

use std::net::SocketAddr;
use std::path::Path;

use clap::Subcommand;

use crate::connect::Where;
use voters::Word;

mod backup;
mod drops;
pub(crate) mod form;
mod kubeconfig;
pub(crate) mod load;
mod logs;
pub(crate) mod machine;
pub(crate) mod new;
pub(crate) mod objects;
mod page;
mod path;
mod recover;
mod rotate;
mod status;
mod store_keys;
mod support;
mod token;
mod top;
mod upgrade;
mod user;
mod volumes;
mod voters;
mod why;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Draw machines, their roles, and the pods on them.
    Status(status::Options),
    /// Say what is wrong, why, and what to do; with everything, or with one object.
    Why(why::Options),
    /// Follow a pod's connections to a Service, and say where they end.
    Path(path::Options),
    /// Show which packets the machines have dropped lately, and why.
    Drops(drops::Options),
    /// Watch what is wrong, and what nodes and pods use.
    Top(top::Options),
    /// Print a link that signs you in to the cluster's web page, to look.
    Page(page::Options),
    /// Show what a machine says, or said in boots before; or the log of a pod, also of a deleted one.
    Logs(logs::Options),
    /// Pack what machines said and how they are into a file, without secrets.
    Support(support::Options),
    /// Print the administrator's kubeconfig, or merge it into yours.
    Kubeconfig(kubeconfig::Options),
    /// Let people in with a kubeconfig of their own, and out again.
    #[command(subcommand)]
    User(user::Command),
    /// Show where the copies of replicated volumes are, and what a lost machine would cost.
    Volumes(volumes::Options),
    /// Replace the cluster's authority, its keys for tokens, or the administrator's key.
    #[command(subcommand)]
    Rotate(rotate::What),
    /// Make, list and revoke what lets machines in.
    #[command(subcommand)]
    Token(token::Command),
    /// Show who keeps the cluster's state, and who may.
    Voters(Where),
    /// Let a machine vote, instead of another.
    Promote(machine::Machine),
    /// Take a machine's vote, as soon as there is another for its seat.
    Demote(machine::Machine),
    /// Give a machine's seat to another now, without waiting for it to come back.
    Replace(machine::Machine),
    /// Shut a stolen machine out for good.
    Expel(machine::Machine),
    /// Load container images onto all machines, by name or from archives; or list the loaded ones.
    Load(load::Options),
    /// Let a loaded image go when the disk is short, as any other.
    Unload(load::Unload),
    /// Bring all machines to another version, or show how far they are.
    Upgrade(upgrade::Options),
    /// Have one machine go on alone when most of those that keep the cluster's state are lost.
    Recover(recover::Options),
    /// Take backups of the cluster and its volumes, and look into them.
    #[command(subcommand)]
    Backup(backup::Command),
    /// Make a new cluster of blank machines the one of a backup.
    Restore(backup::restore::Options),
}

/// Runs one of the commands.
pub(crate) fn run(dir: &Path, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Status(options) => status::run(dir, &options),
        Command::Why(options) => why::run(dir, &options),
        Command::Drops(options) => drops::run(dir, &options),
        Command::Path(options) => path::run(dir, &options),
        Command::Top(options) => top::run(dir, &options),
        Command::Page(options) => page::run(dir, &options),
        Command::Logs(options) => logs::run(dir, &options),
        Command::Support(options) => support::run(dir, &options),
        Command::Kubeconfig(options) => kubeconfig::run(dir, &options),
        Command::User(command) => user::run(dir, &command),
        Command::Volumes(options) => volumes::run(dir, &options),
        Command::Rotate(what) => rotate::run(dir, &what),
        Command::Token(command) => token::run(dir, &command),
        Command::Voters(at) => voters::list(dir, &at),
        Command::Promote(machine) => voters::say(dir, &machine, Word::Promote),
        Command::Demote(machine) => voters::say(dir, &machine, Word::Demote),
        Command::Replace(machine) => voters::say(dir, &machine, Word::Replace),
        Command::Expel(machine) => voters::say(dir, &machine, Word::Expel),
        Command::Load(options) => load::run(dir, &options),
        Command::Unload(options) => load::unload(dir, &options),
        Command::Upgrade(options) => upgrade::run(dir, &options),
        Command::Backup(command) => backup::run(dir, &command),
        Command::Restore(options) => backup::restore::run(dir, &options),
        Command::Recover(options) => recover::run(dir, &options),
    }
}

/// An address on the command line, of a machine that is spoken to at `PORT` and not through the API.
fn socket<const PORT: u16>(text: &str) -> Result<SocketAddr, &'static str> {
    let alone = text.parse().map(|ip| SocketAddr::new(ip, PORT));
    alone.or_else(|_| text.parse()).map_err(|_| "not an IP address, with or without a port")
}
