//! `podium machine config`, `apply` and `confirm`: machine config changes with automatic rollback.
//!
//! A machine reverts a new config unless it is confirmed. The CLI confirms through the cluster, and only if the machine still reaches
//! everything that it reached before.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::Args;
use serde_json::{Value, json};

use super::{MachineArgs, read_config};
use crate::cluster::objects::{MACHINES, list, text};
use crate::connect::{Api, api};
use crate::{duration, output, progress};

/// Time for a machine to respond again after a rollback.
const RETURN: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Options of `podium machine apply`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    machine: MachineArgs,
    /// New machine config file.
    #[arg(long, short)]
    file: PathBuf,
    #[command(flatten)]
    trial: TrialArgs,
}

#[derive(Debug, Clone, Copy, Args)]
pub(super) struct TrialArgs {
    /// Validate the config and show the changes without applying them.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Time after which the machine reverts an unconfirmed config. Defaults to 40s.
    #[arg(
        long,
        alias = "timeout",
        value_name = "DURATION",
        default_value = "40",
        hide_default_value = true
    )]
    #[arg(value_parser = duration::parse_with_default_unit(duration::SECOND, 0..=u64::MAX))]
    pub(super) revert_after: Duration,
    /// Keep the config even if a router, DNS server, registry mirror or API server becomes unreachable.
    #[arg(long)]
    pub(super) force: bool,
}

/// Client for a Machine's config subresource.
pub(super) struct Config<'a> {
    api: &'a Api,
    pub(super) name: &'a str,
    path: String,
}

impl<'a> Config<'a> {
    pub(super) fn of(api: &'a Api, name: &'a str) -> Self {
        Self { api, name, path: format!("{MACHINES}/{}/config", api::escaped(name)) }
    }

    pub(super) fn look(&self) -> anyhow::Result<Value> {
        self.api.read(&self.path)
    }

    fn keep(&self, digest: &str) -> anyhow::Result<()> {
        let path = format!("{}?digest={digest}", self.path);
        let send = |server: &Api| server.send("POST", &path, &Value::Null);
        let Err(error) = send(self.api) else { return Ok(()) };
        // A worker hides the client's address, so only a voter can confirm a narrower API rule.
        let others = self.api.split()?;
        let is_confirmed =
            others.iter().any(|server| server.url() != self.api.url() && send(server).is_ok());
        if is_confirmed { Ok(()) } else { Err(error) }
    }
}

/// Prints the machine's config.
pub(super) fn show(dir: &Path, machine: &MachineArgs) -> anyhow::Result<()> {
    let config = Config::of(&machine.at.api(dir)?, &machine.machine).look()?;
    output::print_result(&config, text(&config, "/text"))
}

/// Confirms the active config.
pub(super) fn confirm(dir: &Path, machine: &MachineArgs) -> anyhow::Result<()> {
    let api = machine.at.api_with_local_machines(dir)?;
    let config = Config::of(&api, &machine.machine);
    let now = config.look()?;
    if let Some(undone) = now["undone"].as_str() {
        bail!("{undone}");
    }
    let (name, digest) = (&machine.machine, text(&now, "/digest"));
    config.keep(digest)?;
    output::print_result(
        &json!({"machine": name, "digest": digest}),
        format!("{name} confirmed config {digest}"),
    )
}

/// Applies a config provisionally, and confirms it if it works.
pub(super) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let (new, name) = (read_config(&options.file)?, &options.machine.machine);
    let api = options.machine.at.api_with_local_machines(dir)?;
    let config = Config::of(&api, name);
    let before = config.look()?;
    let dry_run = options.trial.dry_run;
    let changes = try_config(&config, &new, &before, options.trial)?;
    let words = match changes.join(", ") {
        changes if changes.is_empty() => format!("{name}: nothing changes"),
        changes if dry_run => format!(
            "{name} would change {changes}\n{}",
            super::patch::format_differences(text(&before, "/text"), &new).unwrap_or_else(
                |error| format!("  cannot compare with the active config: {error}\n")
            )
        ),
        changes => format!("{name} confirmed the config: {changes}"),
    };
    output::print_result(&json!({"machine": name, "changes": changes, "dryRun": dry_run}), words)
}

/// Applies and confirms a config, and returns the changed fields. `before` is the response of [`Config::look`].
pub(super) fn try_config(
    config: &Config<'_>,
    new: &str,
    before: &Value,
    options: TrialArgs,
) -> anyhow::Result<Vec<String>> {
    let name = config.name;
    // The confirmation may travel through another machine, so it does not show that this one's firewall admits the administrator.
    let mut servers =
        if options.force || options.dry_run { Vec::new() } else { config.api.split()? };
    servers.retain(responds);
    let dry_run = if options.dry_run { "&dryRun=All" } else { "" };
    let path = format!("{}?trialSeconds={}{dry_run}", config.path, options.revert_after.as_secs());
    let answer = config.api.request("PUT", &path, "application/yaml", new.as_bytes())?;
    let plan = api::json(&answer).with_context(|| format!("{name} rejected the config"))?;
    let changes: Vec<&str> = list(&plan, "/changes").iter().filter_map(Value::as_str).collect();
    if !changes.is_empty() && !options.dry_run {
        if !changes.contains(&"cluster.firewall") {
            servers.clear();
        }
        progress::note(format!(
            "{name} is testing the config for up to {} s: {}",
            options.revert_after.as_secs(),
            changes.join(", ")
        ));
        progress::during("verifying the new config", || {
            follow(config, text(&plan, "/digest"), before, &servers, options)
        })?;
    }
    Ok(changes.into_iter().map(str::to_owned).collect())
}

pub(super) fn responds(server: &Api) -> bool {
    server.get("/livez").is_ok()
}

/// Waits until the config is confirmed, or returns the reason for the rollback.
pub(super) fn follow(
    config: &Config<'_>,
    digest: &str,
    before: &Value,
    servers: &[Api],
    options: TrialArgs,
) -> anyhow::Result<()> {
    let (begun, limit) = (Instant::now(), options.revert_after);
    let mut against = "the machine did not respond with the new config".to_owned();
    let kept = progress::until(limit.saturating_add(RETURN), POLL_INTERVAL, || {
        // The node is restarting, and may be unreachable.
        let Ok(now) = config.look() else { return Ok(None) };
        if let Some(undone) = now["undone"].as_str() {
            bail!(
                "{undone}; {against}. The machine responded again after {} s",
                begun.elapsed().as_secs()
            );
        }
        // PID 1 activates the config and kills the node in one step, so only the restarted node reports the new digest.
        if now["digest"] != digest {
            return Ok(None);
        }
        let mut losses = losses(before, &now, options.force);
        losses.extend(
            servers
                .iter()
                .filter(|server| !responds(server))
                .map(|server| format!("{} is no longer reachable from this host", server.url())),
        );
        match losses.join("; ") {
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
            "{against}, so it has rolled back. If its address was meant to change, run `podium machine confirm \
             --endpoint` with the new address before the timeout"
        )
    })
}

/// Returns the connectivity checks that newly fail. Cluster connectivity is always required.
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
    fn earlier_failures_do_not_block_config_confirmation() {
        let before = json!({"lacks": {"router": "none", "cluster": "it starts"}});
        let now = json!({"lacks": {"router": "none", "resolver": "silent", "cluster": "alone"}});
        assert_eq!(losses(&before, &now, false), ["cluster: alone", "resolver: silent"]);
        assert_eq!(losses(&before, &now, true), ["cluster: alone"]);
    }
}
