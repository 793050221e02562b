//! A member's config: shown, tried, and confirmed.
//!
//! The machine goes back by itself unless it is told that the new one stays. That is said from here, through the cluster, and only
//! when the machine reaches all that it has reached before: so the word arrives only where the config is good.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::Args;
use serde_json::{Value, json};

use super::{MachineArgs, read_config};
use crate::cluster::objects::{list, text};
use crate::connect::{Api, api};
use crate::{output, progress};

/// For a machine that has gone back to be heard again.
const RETURN: Duration = Duration::from_secs(60);
const LOOK: Duration = Duration::from_secs(1);

/// What is tried.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    machine: MachineArgs,
    /// New machine config file.
    #[arg(long, short)]
    file: PathBuf,
    /// Validate the config and show the changes without applying them.
    #[arg(long)]
    dry_run: bool,
    /// Seconds after which the machine reverts an unconfirmed config.
    #[arg(long, default_value_t = 40)]
    timeout: u64,
    /// Keep the config even if a router, DNS server or registry mirror becomes unreachable.
    #[arg(long)]
    force: bool,
}

/// A machine's config in the API.
struct Config {
    api: Api,
    path: String,
}

impl Config {
    fn of(dir: &Path, machine: &MachineArgs) -> anyhow::Result<Self> {
        Ok(Self { api: machine.at.api(dir)?, path: format!("{}/config", machine.path()) })
    }

    fn look(&self) -> anyhow::Result<Value> {
        self.api.read(&self.path)
    }

    fn keep(&self, digest: &str) -> anyhow::Result<()> {
        let path = format!("{}?digest={digest}", self.path);
        self.api.send("POST", &path, &Value::Null).map(drop)
    }
}

/// Prints it.
pub(super) fn show(dir: &Path, machine: &MachineArgs) -> anyhow::Result<()> {
    let config = Config::of(dir, machine)?.look()?;
    output::tell(&config, text(&config, "/text"))
}

/// Keeps the one that is in force.
pub(super) fn confirm(dir: &Path, machine: &MachineArgs) -> anyhow::Result<()> {
    let config = Config::of(dir, machine)?;
    let now = config.look()?;
    if let Some(undone) = now["undone"].as_str() {
        bail!("{undone}");
    }
    let (name, digest) = (&machine.machine, text(&now, "/digest"));
    config.keep(digest)?;
    output::tell(
        &json!({"machine": name, "digest": digest}),
        format!("{name} keeps config {digest}"),
    )
}

/// Tries another, and keeps it if it works.
pub(super) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let (new, name) = (read_config(&options.file)?, &options.machine.machine);
    let config = Config::of(dir, &options.machine)?;
    let before = config.look()?;
    let dry_run = if options.dry_run { "&dryRun=All" } else { "" };
    let path = format!("{}?trialSeconds={}{dry_run}", config.path, options.timeout);
    let answer = config.api.request("PUT", &path, "application/yaml", new.as_bytes())?;
    let plan = api::json(&answer).with_context(|| format!("{name} does not try it"))?;
    let changes: Vec<&str> = list(&plan, "/changes").iter().filter_map(Value::as_str).collect();
    let words = match changes.join(", ") {
        changes if changes.is_empty() => format!("{name}: nothing changes"),
        changes if options.dry_run => format!("{name} would change {changes}"),
        changes => {
            progress::note(format!("{name} tries it for {} s: {changes}", options.timeout));
            progress::during("waiting until it is seen to work", || {
                follow(&config, text(&plan, "/digest"), &before, options)
            })?;
            format!("{name} keeps it: {changes}")
        }
    };
    output::tell(&json!({"machine": name, "changes": changes, "dryRun": options.dry_run}), words)
}

/// Returns when the config stays; the error says why it has not.
fn follow(config: &Config, digest: &str, before: &Value, options: &Options) -> anyhow::Result<()> {
    let (begun, limit) = (Instant::now(), Duration::from_secs(options.timeout));
    let mut against = "the machine did not answer with it".to_owned();
    // What it says at once, it may say of the node that it had before.
    std::thread::sleep(LOOK);
    let kept = progress::until(limit.saturating_add(RETURN), LOOK, || {
        // Its node starts anew, and it may be cut off.
        let Ok(now) = config.look() else { return Ok(None) };
        if let Some(undone) = now["undone"].as_str() {
            bail!("{undone}; {against}. It answers again after {} s", begun.elapsed().as_secs());
        }
        if now["digest"] != digest {
            return Ok(None);
        }
        match losses(before, &now, options.force).join("; ") {
            losses if !losses.is_empty() => against = losses,
            _ => match config.keep(digest) {
                Ok(()) => return Ok(Some(())),
                Err(error) => against = format!("{error:#}"),
            },
        }
        Ok(None)
    })?;
    kept.with_context(|| {
        format!(
            "{against}, and has gone back by itself. If it was to get another address, say `podium machine confirm --endpoint` there in time"
        )
    })
}

/// What the machine lacks now and did not before. Its cluster it has to reach in any case.
fn losses(before: &Value, now: &Value, force: bool) -> Vec<String> {
    let lacks = now["lacks"].as_object().into_iter().flatten();
    let counts = |what: &str| what == "cluster" || (!force && before["lacks"][what].is_null());
    let lost = lacks.filter(|(what, _)| counts(what));
    lost.map(|(what, why)| format!("{what}: {}", why.as_str().unwrap_or_default())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_lacking_before_does_not_count_against_a_config() {
        let before = json!({"lacks": {"router": "none", "cluster": "it starts"}});
        let now = json!({"lacks": {"router": "none", "resolver": "silent", "cluster": "alone"}});
        assert_eq!(losses(&before, &now, false), ["cluster: alone", "resolver: silent"]);
        assert_eq!(losses(&before, &now, true), ["cluster: alone"]);
    }
}
