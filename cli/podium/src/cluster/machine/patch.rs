//! `podium machine patch`: changes the configs of several machines, one at a time.
//!
//! The CLI patches the machines that respond. Only then does it store the patch, which the leader applies to the others when they appear.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use podium_client::conditions::is_ready;
use podium_client::exit::ExitReason;
use podium_init::config::patch::{self, Patch};
use podium_types::object;
use serde_json::{Value, json};

use super::apply::{Config, TrialArgs, try_config};
use super::selection::Selection;
use crate::cluster::objects::text;
use crate::confirm::Confirmation;
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress};

const PATCHES: &str = "/apis/podium.dev/v1/machineconfigpatches";
/// Covers the leader's trial of a patch, and a rollback.
const OTHER_TRIAL_TIMEOUT: Duration = Duration::from_secs(150);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    selection: Selection,
    /// A part of a machine config, or `-` for standard input.
    #[arg(long, short)]
    file: PathBuf,
    #[command(flatten)]
    trial: TrialArgs,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    at: ClusterArgs,
}

struct Change<'a> {
    name: &'a str,
    old: String,
    new: String,
}

pub(super) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let patch_text = crate::config::read_text(&options.file)?;
    let patch = Patch::parse(&patch_text).with_context(|| options.file.display().to_string())?;
    if options.selection.machine.len() != 1 {
        let is_individual = |field: &String| {
            field == "machine.hostname"
                || (field.starts_with("machine.network.") && field.contains(".address"))
        };
        if let Some(field) = patch.list_fields().into_iter().find(is_individual) {
            anyhow::bail!("{field}: must differ between machines, so name a single machine");
        }
    }
    let api = options.at.api(dir)?;
    let nodes = options.selection.list_nodes(&api)?;
    let record = build_record(&api, &options.selection, &patch_text)?;
    let (changes, absent) =
        progress::during("checking the patch", || plan(&api, &nodes, &patch, options.trial))?;
    let mut groups = BTreeMap::<String, Vec<&str>>::new();
    for change in &changes {
        groups.entry(format_differences(&change.old, &change.new)?).or_default().push(change.name);
    }
    let diff: String = groups
        .iter()
        .map(|(differences, names)| [&names.join(", "), ":\n", differences].concat())
        .collect();
    let later = if absent.is_empty() {
        String::new()
    } else {
        format!(" These get it when they return: {}.", absent.join(", "))
    };
    let names: Vec<&str> = changes.iter().map(|change| change.name).collect();
    let result =
        json!({"machines": names, "later": absent, "diff": diff, "dryRun": options.trial.dry_run});
    let summary = format!(
        "{diff}The patch changes {} of {} machines now.{later}",
        changes.len(),
        nodes.len()
    );
    if options.trial.dry_run {
        return output::print_result(&result, summary);
    }
    progress::note(summary);
    options.confirmation.require("Apply the patch?")?;
    roll_out(&api, &changes, options.trial)?;
    if let Some(record) = record {
        api.send("POST", PATCHES, &record).context("the machines are patched, but the patch was not stored for others; run the command again")?;
    }
    output::print_result(&result, format!("Patched {} machines.{later}", changes.len()))
}

/// Returns the MachineConfigPatch to store, unless the latest one is the same. Checks that the cluster would accept it.
fn build_record(api: &Api, selection: &Selection, patch: &str) -> anyhow::Result<Option<Value>> {
    let stored =
        api.items(PATCHES).context("cannot list the config patches, which need Podium 0.3.0")?;
    let last = stored
        .iter()
        .filter_map(|patch| object::name(patch).strip_prefix("patch-")?.parse::<u32>().ok())
        .max();
    let record = json!({
        "apiVersion": "podium.dev/v1", "kind": "MachineConfigPatch",
        "metadata": {"name": format!("patch-{:06}", u64::from(last.unwrap_or_default()) + 1)},
        "spec": {"machines": selection.machine, "selector": selection.selector, "patch": patch},
    });
    let accepted = api.send("POST", &format!("{PATCHES}?dryRun=All"), &record)?;
    Ok(stored.last().is_none_or(|latest| latest["spec"] != accepted["spec"]).then_some(record))
}

/// Returns the changes, each validated by its machine, and the machines that are down.
fn plan<'a>(
    api: &Api,
    nodes: &'a [Value],
    patch: &Patch,
    mut trial: TrialArgs,
) -> anyhow::Result<(Vec<Change<'a>>, Vec<&'a str>)> {
    trial.dry_run = true;
    let mut changes = Vec::new();
    let mut absent = Vec::new();
    for node in nodes {
        let name = object::name(node);
        let config = Config::of(api, name);
        if !is_ready(node) && config.look().is_err() {
            absent.push(name);
            continue;
        }
        changes.extend(when_settled(&config, |active| {
            let old = text(active, "/text").to_owned();
            let new = patch::apply(&old, std::slice::from_ref(patch))
                .with_context(|| format!("cannot patch {name}"))?;
            let is_changed = !patch::compare(&old, &new)?.is_empty()
                && !try_config(&config, &new, active, trial)?.is_empty();
            Ok(is_changed.then_some(Change { name, old, new }))
        })?);
    }
    Ok((changes, absent))
}

/// Runs a check on a machine's config once no other is being tried. The leader may be applying an earlier patch, which restarts `node`.
fn when_settled<T>(
    config: &Config<'_>,
    check: impl Fn(&Value) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let mut obstacle = None;
    let outcome = progress::until(OTHER_TRIAL_TIMEOUT, POLL_INTERVAL, || {
        let active = match config.look() {
            Ok(active) if active["onTrial"] != true => active,
            Err(error) if ExitReason::of(&error) != ExitReason::Trouble => return Err(error),
            other => {
                obstacle = other.err();
                return Ok(None);
            }
        };
        let result = check(&active);
        let is_unchanged = || config.look().is_ok_and(|now| now["digest"] == active["digest"]);
        if result.is_err() && !is_unchanged() {
            return Ok(None);
        }
        result.map(Some)
    })?;
    outcome.ok_or_else(|| {
        obstacle
            .unwrap_or_else(|| anyhow::anyhow!("{} is still testing another config", config.name))
    })
}

fn roll_out(api: &Api, changes: &[Change<'_>], mut trial: TrialArgs) -> anyhow::Result<()> {
    for (index, change) in changes.iter().enumerate() {
        let Err(error) = replace(api, change.name, (&change.old, &change.new), trial) else {
            continue;
        };
        // The old config may have had an unreachable mirror, for example.
        trial.force = true;
        let mut outcome =
            format!("the patch failed on {}, and went to no further machine", change.name);
        for Change { name, old, new } in changes[..index].iter().rev() {
            match replace(api, name, (new, old), trial) {
                Ok(()) => write!(outcome, "; {name} is reverted")?,
                Err(error) => write!(outcome, "; {name} still has it ({error:#})")?,
            }
        }
        return Err(error.context(outcome));
    }
    Ok(())
}

fn replace(
    api: &Api,
    name: &str,
    (old, new): (&str, &str),
    trial: TrialArgs,
) -> anyhow::Result<()> {
    let config = Config::of(api, name);
    let active = config.look()?;
    anyhow::ensure!(active["text"] == old, "its config was changed by someone else");
    try_config(&config, new, &active, trial).map(drop)
}

pub(super) fn format_differences(old: &str, new: &str) -> anyhow::Result<String> {
    let mut lines = String::new();
    for difference in patch::compare(old, new)? {
        for (sign, value) in [('-', difference.old), ('+', difference.new)] {
            if let Some(value) = value {
                writeln!(lines, "  {sign} {}: {value}", difference.field)?;
            }
        }
    }
    Ok(lines)
}
