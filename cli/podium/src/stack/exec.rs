//! `podium stack exec`, and the options that it shares with `podium stack run`.

use std::io::IsTerminal as _;
use std::num::NonZeroUsize;
use std::path::Path;

use clap::Args;
use podium_client::exit::ExitReason;
use podium_shim_protocol::exec_overrides::ExecOverrides;

use super::StackArgs;
use super::namespace::Namespace;
use crate::cluster::helper_pod::exec::format_command;
use crate::cluster::helper_pod::relay::{Relay, Streams};
use crate::cluster::objects::Pod;
use crate::progress;

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    process: ProcessArgs,
    /// Number of the replica, in the order of `podium stack ps`.
    #[arg(long, default_value = "1", value_name = "NUMBER")]
    index: NonZeroUsize,
    #[command(flatten)]
    target: StackArgs,
    /// The service, then the command and its arguments.
    #[arg(value_names = ["SERVICE", "COMMAND"], required = true, num_args = 2.., trailing_var_arg = true)]
    words: Vec<String>,
}

#[derive(Debug, Args)]
pub(super) struct ProcessArgs {
    /// Set a variable. Without a value, it gets that of this shell.
    #[arg(long, short, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Run as this user, by name or number.
    #[arg(long, short, value_name = "USER[:GROUP]")]
    pub(super) user: Option<String>,
    /// Working directory.
    #[arg(long, short, value_name = "PATH")]
    pub(super) workdir: Option<String>,
    /// Allocate no terminal. That is the default unless the input and the output are one.
    #[arg(long, short = 'T', alias = "no-TTY")]
    no_tty: bool,
    /// Pass standard input on.
    #[arg(long, short, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_value = "true", default_missing_value = "true", value_name = "BOOL", hide_short_help = true)]
    interactive: bool,
    /// Accepted for Docker's sake.
    #[arg(long, short, hide = true)]
    tty: bool,
}

impl ProcessArgs {
    pub(super) fn choose_streams(&self) -> Streams {
        let is_on_terminal = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
        Streams { has_input: self.interactive, has_terminal: is_on_terminal && !self.no_tty }
    }

    /// Lists the names and values of `--env`. As in Docker, a name that this shell lacks is left out.
    pub(super) fn list_variables(&self) -> impl Iterator<Item = (&str, String)> {
        self.env.iter().filter_map(|entry| match entry.split_once('=') {
            Some((name, value)) => Some((name, value.to_owned())),
            None => Some((entry.as_str(), std::env::var(entry).ok()?)),
        })
    }
}

pub(super) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let Options { process, index, target, words } = options;
    let (service, command) = split_service(words);
    let api = target.at.api(dir)?;
    let namespace = Namespace { api: &api, name: &target.stack };
    let workload = namespace.read_workload(service)?;
    let pod = find_running_pod(&namespace, workload.name(), *index)?;
    let overrides = ExecOverrides {
        user: process.user.clone(),
        working_directory: process.workdir.clone(),
        variables: process
            .list_variables()
            .map(|(name, value)| format!("{name}={value}"))
            .collect(),
    };
    let path = format!(
        "{}/exec?container={}{}",
        namespace.path("Pod", pod.name()),
        pod.container().name,
        format_command(&overrides.wrap(command))
    );
    let code = progress::silently(|| Relay::open(&api, &path, process.choose_streams())?.run())?;
    exit_with(code);
    Ok(())
}

/// Separates the service from its command. kubectl's `--` may stand between them.
pub(super) fn split_service(words: &[String]) -> (&str, &[String]) {
    match words {
        [service, separator, command @ ..] if separator == "--" => (service, command),
        [service, command @ ..] => (service, command),
        [] => ("", words),
    }
}

/// Ends this program with the code of a command that has failed.
pub(super) fn exit_with(code: i32) {
    if code != 0 {
        std::process::exit(code);
    }
}

pub(super) fn find_running_pod(
    namespace: &Namespace<'_>,
    service: &str,
    index: NonZeroUsize,
) -> anyhow::Result<Pod> {
    let mut pods = namespace.list_own_pods()?;
    pods.retain(|pod| {
        pod.metadata.service() == service
            && !pod.metadata.is_terminating()
            && pod.container_status().is_running()
    });
    let count = pods.len();
    pods.into_iter().nth(index.get() - 1).ok_or_else(|| {
        let message = match count {
            0 => format!("service {service} has no running container; the command `run` starts a new one, and `cp` reaches its volumes without one"),
            _ => format!("--index is {index}, but service {service} has only {count} running"),
        };
        ExitReason::NotFound.because(message)
    })
}
