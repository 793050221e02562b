//! `podium machine config`, `apply` and `confirm`: machine config changes with automatic rollback.
//!
//! A machine reverts a new config unless it is confirmed. The CLI confirms through the cluster, and only if the machine
//! still reaches everything that it reached before.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::Args;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::{MachineArgs, read_config};
use crate::cluster::objects::{MACHINES, WithJson};
use crate::connect::{Api, api};
use crate::{duration, output, progress};

/// Time for a machine to respond again after a rollback.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(60);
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

/// A machine's report on the config that it runs.
#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ActiveConfig {
    pub(super) text: String,
    pub(super) digest: String,
    /// Whether the config still needs confirmation.
    pub(super) on_trial: bool,
    /// The reason for the last rollback.
    #[serde(rename = "undone")]
    rollback_reason: Option<String>,
    /// The cause of each failed connectivity check.
    #[serde(rename = "lacks")]
    failed_checks: BTreeMap<String, String>,
    /// Set if the config on trial admits fewer API clients than the confirmed one.
    pub(super) narrowed_api: Option<IgnoredAny>,
}

/// A machine's response to a new config.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ConfigPlan {
    /// The changed fields.
    changes: Vec<String>,
    digest: String,
}

impl<'a> Config<'a> {
    pub(super) fn new(api: &'a Api, name: &'a str) -> Self {
        Self { api, name, path: format!("{MACHINES}/{}/config", api::escaped(name)) }
    }

    pub(super) fn read(&self) -> anyhow::Result<ActiveConfig> {
        self.api.read_as(&self.path)
    }

    /// Confirms the config with this digest, through any server that accepts the request.
    fn confirm(&self, digest: &str) -> anyhow::Result<()> {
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
    let api = machine.cluster.api(dir)?;
    let config: WithJson<ActiveConfig> = api.read_as(&Config::new(&api, &machine.machine).path)?;
    output::print_result(&config.json, &config.text)
}

/// Confirms the active config.
pub(super) fn confirm(dir: &Path, machine: &MachineArgs) -> anyhow::Result<()> {
    let api = machine.cluster.api_with_local_machines(dir)?;
    let config = Config::new(&api, &machine.machine);
    let active = config.read()?;
    if let Some(reason) = &active.rollback_reason {
        bail!("{reason}");
    }
    let name = &machine.machine;
    let digest = &active.digest;
    config.confirm(digest)?;
    output::print_result(
        &json!({"machine": name, "digest": digest}),
        format!("{name} confirmed config {digest}"),
    )
}

/// Applies a config provisionally, and confirms it if it works.
pub(super) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let new = read_config(&options.file)?;
    let name = &options.machine.machine;
    let api = options.machine.cluster.api_with_local_machines(dir)?;
    let config = Config::new(&api, name);
    let previous = config.read()?;
    let dry_run = options.trial.dry_run;
    let changes = try_config(&config, &new, &previous, options.trial)?;
    let summary = match changes.join(", ") {
        changes if changes.is_empty() => format!("{name}: nothing changes"),
        changes if dry_run => format!(
            "{name} would change {changes}\n{}",
            super::patch::format_differences(&previous.text, &new).unwrap_or_else(|error| format!(
                "  cannot compare with the active config: {error}\n"
            ))
        ),
        changes => format!("{name} confirmed the config: {changes}"),
    };
    output::print_result(&json!({"machine": name, "changes": changes, "dryRun": dry_run}), summary)
}

/// Applies a config provisionally, confirms it once it works, and returns the changed fields. A dry run only validates
/// it. `previous` is the config that the machine runs now.
pub(super) fn try_config(
    config: &Config<'_>,
    new: &str,
    previous: &ActiveConfig,
    options: TrialArgs,
) -> anyhow::Result<Vec<String>> {
    let name = config.name;
    // The confirmation may travel through another machine, so it does not show that this one's firewall admits the
    // administrator.
    let mut servers_to_check =
        if options.force || options.dry_run { Vec::new() } else { config.api.split()? };
    servers_to_check.retain(responds);
    let dry_run = if options.dry_run { "&dryRun=All" } else { "" };
    let path = format!("{}?trialSeconds={}{dry_run}", config.path, options.revert_after.as_secs());
    let response = config.api.request("PUT", &path, "application/yaml", new.as_bytes())?;
    let plan = api::json(&response).with_context(|| format!("{name} rejected the config"))?;
    let ConfigPlan { changes, digest } = api::decode(&plan)?;
    if !changes.is_empty() && !options.dry_run {
        if !changes.iter().any(|field| field == "cluster.firewall") {
            servers_to_check.clear();
        }
        progress::note(format!(
            "{name} is testing the config for up to {} s: {}",
            options.revert_after.as_secs(),
            changes.join(", ")
        ));
        progress::during("verifying the new config", || {
            follow(config, &digest, previous, &servers_to_check, options)
        })?;
    }
    Ok(changes)
}

pub(super) fn responds(server: &Api) -> bool {
    server.get("/livez").is_ok()
}

/// Waits until the machine runs the config `digest`, still passes the checks that it passed with the `previous` config,
/// and all `servers` respond. Then confirms the config. If the machine rolls back instead, this fails with the reason.
pub(super) fn follow(
    config: &Config<'_>,
    digest: &str,
    previous: &ActiveConfig,
    servers: &[Api],
    options: TrialArgs,
) -> anyhow::Result<()> {
    let started = Instant::now();
    let limit = options.revert_after;
    let mut obstacle = "the machine did not respond with the new config".to_owned();
    let confirmed = progress::until(limit.saturating_add(ROLLBACK_TIMEOUT), POLL_INTERVAL, || {
        // The node is restarting, and may be unreachable.
        let Ok(active) = config.read() else { return Ok(None) };
        if let Some(reason) = &active.rollback_reason {
            bail!(
                "{reason}; {obstacle}. The machine responded again after {} s",
                started.elapsed().as_secs()
            );
        }
        // PID 1 activates the config and kills the node in one step, so only the restarted node reports the new digest.
        if active.digest != digest {
            return Ok(None);
        }
        let mut failures = list_new_failures(previous, &active, options.force);
        for server in servers.iter().filter(|server| !responds(server)) {
            failures.push(format!("{} is no longer reachable from this host", server.url()));
        }
        if !failures.is_empty() {
            obstacle = failures.join("; ");
            return Ok(None);
        }
        if let Err(error) = config.confirm(digest) {
            obstacle = format!("{error:#}");
            return Ok(None);
        }
        Ok(Some(()))
    })?;
    confirmed.with_context(|| {
        format!(
            "{obstacle}, so it has rolled back. If its address was meant to change, run `podium machine confirm \
             --endpoint` with the new address before the timeout"
        )
    })
}

/// Returns the connectivity checks that newly fail. Cluster connectivity is always required.
fn list_new_failures(before: &ActiveConfig, active: &ActiveConfig, force: bool) -> Vec<String> {
    let counts =
        |check: &str| check == "cluster" || (!force && !before.failed_checks.contains_key(check));
    let failures = active.failed_checks.iter().filter(|(check, _)| counts(check));
    failures.map(|(check, cause)| format!("{check}: {cause}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_failures_do_not_block_config_confirmation() {
        let before = json!({"lacks": {"router": "none", "cluster": "it starts"}});
        let active = json!({"lacks": {"router": "none", "resolver": "silent", "cluster": "alone"}});
        let [before, active] =
            [before, active].map(|report| api::decode::<ActiveConfig>(&report).unwrap());
        assert_eq!(
            list_new_failures(&before, &active, false),
            ["cluster: alone", "resolver: silent"]
        );
        assert_eq!(list_new_failures(&before, &active, true), ["cluster: alone"]);
    }
}
