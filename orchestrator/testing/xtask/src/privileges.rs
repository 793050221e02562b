//! The privileges with which tests run.

use std::process::Command;
use std::str::FromStr;

use anyhow::{Context as _, bail};

use crate::{process, root};

#[derive(Clone, Copy)]
pub(crate) enum Privileges {
    /// Those of the caller.
    User,
    /// Those of the caller on the host, and all capabilities in new user and network namespaces.
    Namespace,
    Root,
}

impl FromStr for Privileges {
    type Err = anyhow::Error;

    fn from_str(word: &str) -> anyhow::Result<Self> {
        match word {
            "user" => Ok(Self::User),
            "namespace" => Ok(Self::Namespace),
            "root" => Ok(Self::Root),
            _ => bail!("PRIVILEGES: expected user, namespace or root, not {word:?}"),
        }
    }
}

impl Privileges {
    pub(crate) fn run(self, command: &mut Command) -> anyhow::Result<()> {
        match self {
            Self::User => process::run(command),
            Self::Namespace => run_in_namespaces(command),
            Self::Root => root::run(command),
        }
    }
}

fn run_in_namespaces(command: &Command) -> anyhow::Result<()> {
    process::run(build_unshare().arg("true"))
        .context("these tests need a user namespace; allow unprivileged ones, or run as root")?;
    let mut unshare = build_unshare();
    unshare.args(["sh", "-c", r#"ip link set lo up && exec "$@""#, "sh"]);
    unshare.arg(command.get_program()).args(command.get_args());
    unshare.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    process::run(&mut unshare)
}

fn build_unshare() -> Command {
    let mut unshare = Command::new("unshare");
    unshare.args(["--map-root-user", "--net"]);
    unshare
}
