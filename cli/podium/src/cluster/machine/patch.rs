//! `podium machine patch`: changes the configs of several machines, one at a time.
//!
//! The CLI shows the differences, stores a MachineConfigPatch, and watches the leader apply it.

mod record;
mod rollout;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use podium_client::exit::ExitReason;
use podium_init::config::patch::{self, Patch};
use serde_json::json;

use super::apply::{ActiveConfig, Config, TrialArgs, try_config};
use super::selection::Selection;
use crate::cluster::objects::{Node, WithJson};
use crate::confirm::Confirmation;
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress};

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
    cluster: ClusterArgs,
}

struct Change<'a> {
    name: &'a str,
    old: String,
    /// The machine's report before the change.
    before: ActiveConfig,
    fields: Vec<String>,
    new: String,
}

/// Shows what the patch changes. Unless this is a dry run, it then asks, stores the patch and watches the rollout.
pub(super) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let patch_text = crate::config::read_text(&options.file)?;
    let file_name = || options.file.display().to_string();
    let patch = Patch::parse(&patch_text).with_context(file_name)?;
    patch.check().and_then(|()| patch::check_values(&patch_text)).with_context(file_name)?;
    if options.selection.machine.len() != 1
        && let Some(field) = patch.list_fields().into_iter().find(|field| is_per_machine(field))
    {
        anyhow::bail!("{field}: must differ between machines, so name a single machine");
    }
    let api = options.cluster.api_with_local_machines(dir)?;
    let nodes = options.selection.list_nodes(&api)?;
    let (changes, offline_machines) =
        progress::during("checking the patch", || plan(&api, &nodes, &patch, options.trial))?;
    let diff = format_changes(&changes)?;
    let offline_note = if offline_machines.is_empty() {
        String::new()
    } else {
        format!(" These get it when they return: {}.", offline_machines.join(", "))
    };
    let names: Vec<&str> = changes.iter().map(|change| change.name).collect();
    let result = json!({"machines": names, "later": offline_machines, "diff": diff, "dryRun": options.trial.dry_run});
    let summary = format!(
        "{diff}The patch changes {} of {} machines now.{offline_note}",
        changes.len(),
        nodes.len()
    );
    if options.trial.dry_run {
        return output::print_result(&result, summary);
    }
    progress::note(summary);
    options.confirmation.require("Apply the patch?")?;
    if let Some(stored) = record::store(
        &api,
        &options.selection,
        options.trial,
        &patch,
        &patch_text,
        !changes.is_empty(),
    )? {
        rollout::watch(&api, &stored, &changes, options.trial)?;
    }
    output::print_result(&result, format!("Patched {} machines.{offline_note}", changes.len()))
}

/// Whether two machines cannot have the same value in this field.
fn is_per_machine(field: &str) -> bool {
    field == "machine.hostname"
        || (field.starts_with("machine.network.") && field.contains(".address"))
}

/// Formats each distinct set of differences once, under the names of its machines.
fn format_changes(changes: &[Change<'_>]) -> anyhow::Result<String> {
    let mut groups = BTreeMap::<String, Vec<&str>>::new();
    for change in changes {
        groups.entry(format_differences(&change.old, &change.new)?).or_default().push(change.name);
    }
    Ok(groups
        .iter()
        .map(|(differences, names)| [&names.join(", "), ":\n", differences].concat())
        .collect())
}

/// Applies a patch to all machines. Returns those that get it later.
pub(in crate::cluster) fn roll_out(api: &Api, text: &str) -> anyhow::Result<Vec<String>> {
    let selection = Selection { all: true, machine: Vec::new(), selector: None };
    let trial = TrialArgs { dry_run: false, revert_after: Duration::from_secs(120), force: true };
    let patch = Patch::parse(text)?;
    let nodes = selection.list_nodes(api)?;
    let (changes, absent) = plan(api, &nodes, &patch, trial)?;
    if let Some(stored) = record::store(api, &selection, trial, &patch, text, true)? {
        rollout::watch(api, &stored, &changes, trial)?;
    }
    Ok(absent.into_iter().map(str::to_owned).collect())
}

/// Works out what the patch changes on each of `nodes`. Returns the changes, each validated by its machine in a dry
/// run, and the names of the machines that are down.
fn plan<'a>(
    api: &'a Api,
    nodes: &'a [WithJson<Node>],
    patch: &Patch,
    mut trial: TrialArgs,
) -> anyhow::Result<(Vec<Change<'a>>, Vec<&'a str>)> {
    if let Some(obstacle) = record::find_failed(api, nodes)? {
        anyhow::bail!("the patch was not stored: {obstacle}");
    }
    trial.dry_run = true;
    let mut changes = Vec::new();
    let mut offline_machines = Vec::new();
    for node in nodes {
        let name = node.name();
        let config = Config::new(api, name);
        if !node.is_ready() && config.read().is_err() {
            offline_machines.push(name);
            continue;
        }
        changes.extend(when_settled(&config, |active| plan_change(&config, active, patch, trial))?);
    }
    Ok((changes, offline_machines))
}

/// Has one machine validate its patched config. Returns `None` if the patch changes nothing there.
fn plan_change<'a>(
    config: &Config<'a>,
    active: &ActiveConfig,
    patch: &Patch,
    dry_run: TrialArgs,
) -> anyhow::Result<Option<Change<'a>>> {
    let name = config.name;
    let old = active.text.clone();
    let new = patch::apply(&old, std::slice::from_ref(patch))
        .with_context(|| format!("cannot patch {name}"))?;
    if patch::compare(&old, &new)?.is_empty() {
        return Ok(None);
    }
    let fields = try_config(config, &new, active, dry_run)?;
    Ok((!fields.is_empty()).then(|| Change { name, old, before: active.clone(), fields, new }))
}

/// Waits until a machine is not testing a provisional config, and then runs `check` on its active config. A check that
/// fails while the config changes is repeated: the leader may be applying an earlier patch, which restarts `node`.
fn when_settled<T>(
    config: &Config<'_>,
    check: impl Fn(&ActiveConfig) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let mut read_error = None;
    let outcome = progress::until(OTHER_TRIAL_TIMEOUT, POLL_INTERVAL, || {
        let active = match config.read() {
            Ok(active) if !active.on_trial => active,
            Err(error) if ExitReason::of(&error) != ExitReason::Trouble => return Err(error),
            other => {
                read_error = other.err();
                return Ok(None);
            }
        };
        let result = check(&active);
        let is_unchanged = || config.read().is_ok_and(|current| current.digest == active.digest);
        if result.is_err() && !is_unchanged() {
            return Ok(None);
        }
        result.map(Some)
    })?;
    outcome.ok_or_else(|| {
        read_error
            .unwrap_or_else(|| anyhow::anyhow!("{} is still testing another config", config.name))
    })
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
