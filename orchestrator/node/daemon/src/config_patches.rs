//! The leader applies MachineConfigPatches to the machines that lack them, one machine at a time, and records later
//! drift.
//!
//! ```text
//!   pending ──► granted by budget ──► config tried ──► confirmed ──► applied
//!                                          └──► reverted by the machine ──► failed, which stops that patch for all machines
//! ```

mod source;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use podium_api::machines::{MachineCommand, MachineStreams};
use podium_api::{Pipeline, Status, User, step_executor};
use podium_init::config::patch::{self, Patch};
use podium_init::config::{ConfigError, Problem};
use podium_store::View;
use podium_types::kind::resources;
use podium_types::kinds::podium::machine::is_expelled;
use podium_types::kinds::podium::machine_config_patch::{
    FORCE, PROGRESS, PatchProgress, PatchTrial, REVERT_SECONDS, selects,
};
use podium_types::kinds::podium::machine_operation::{
    DISRUPTION, Disruption, DisruptionStep, MachineAction,
};
use podium_types::{GroupResource, ObjectKey, Step, object};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

pub(crate) use source::PatchValidator;

const RESYNC_INTERVAL: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// Enough for the node to restart and, if it was the leader, for its successor to continue.
const TRIAL_SECONDS: u32 = 60;
const TRIAL_SECONDS_MAX: u32 = 600;
/// The time after a trial by which the machine has reverted the config and responds again.
const REVERT_TIMEOUT: Duration = Duration::from_secs(90);

pub(crate) struct PatchController {
    /// This machine.
    pub(crate) name: String,
    pub(crate) pipeline: Pipeline,
    pub(crate) machines: Arc<dyn MachineStreams>,
}

/// A machine that needs attention, with the patches that select it.
struct Work {
    machine: Value,
    progress: PatchProgress,
    patches: Vec<Value>,
}

impl Work {
    fn list_pending(&self) -> impl DoubleEndedIterator<Item = &Value> {
        self.patches
            .iter()
            .filter(|patch| !self.progress.applied.iter().any(|uid| uid == object::uid(patch)))
    }

    fn is_forced(&self) -> bool {
        self.list_pending().next().is_some()
            && self.list_pending().all(|patch| object::annotation(patch, FORCE) == Some("true"))
    }

    fn choose_trial_seconds(&self) -> u32 {
        self.list_pending()
            .next_back()
            .and_then(|patch| object::annotation(patch, REVERT_SECONDS))
            .and_then(|text| text.parse().ok())
            .unwrap_or(TRIAL_SECONDS)
            .min(TRIAL_SECONDS_MAX)
    }

    fn find_step(&self) -> Option<DisruptionStep> {
        Disruption::read(&self.machine)
            .filter(|work| work.action == MachineAction::Patch)
            .map(|work| work.step)
    }
}

impl PatchController {
    pub(crate) async fn run(self) {
        let store = self.pipeline.store();
        loop {
            let leader_state = store.standing();
            tokio::select! {
                () = self.lead(), if leader_state.leads => {}
                _ = store.standing_other_than(leader_state) => {}
            }
        }
    }

    /// Reconciles the machines whenever a patch changes, and periodically. Stops each pass at a machine that is busy.
    async fn lead(&self) {
        let mut changes = podium_uplink::informer::Informer::new(
            Arc::clone(self.pipeline.store()),
            ObjectKey::prefix(&resources::MACHINE_CONFIG_PATCHES, None),
        );
        let mut interval = RESYNC_INTERVAL;
        loop {
            // Wait for a change or for the interval to pass.
            let _ = timeout(interval, changes.next()).await;
            interval = RESYNC_INTERVAL;
            let mut all_work = find_work(&self.pipeline.store().local()).unwrap_or_else(|error| {
                tracing::error!(%error, "cannot read the machines and their config patches");
                Vec::new()
            });
            // Unfinished work comes first, and then the machines whose change risks least.
            all_work.sort_by_cached_key(|work| {
                let is_on_trial = work.progress.trial.is_some();
                let is_granted = work.find_step() == Some(DisruptionStep::Granted);
                let is_voter = work.machine["status"]["voter"] == true;
                let is_leader = object::name(&work.machine) == self.name;
                (!is_on_trial, !is_granted, is_voter, is_leader)
            });
            for mut work in all_work {
                if let Err(error) = self.reconcile(&mut work).await {
                    tracing::warn!(
                        machine = object::name(&work.machine),
                        "cannot reconcile config patches; retrying: {error:#}"
                    );
                }
                if work.progress.trial.is_some()
                    || work.progress.failure.is_some()
                    || work.find_step().is_some()
                {
                    interval = POLL_INTERVAL;
                    break;
                }
            }
        }
    }

    /// Starts a config trial on the machine if one is due and no other disruption is under way, then records its
    /// outcome.
    async fn reconcile(&self, work: &mut Work) -> anyhow::Result<()> {
        let may_disrupt = Disruption::read(&work.machine).is_none()
            || work.find_step() == Some(DisruptionStep::Granted);
        if work.progress.trial.is_none() && may_disrupt {
            self.begin(work).await?;
        }
        let Some(trial) = work.progress.trial.clone() else { return Ok(()) };
        let mut progress = PatchProgress { trial: None, ..work.progress.clone() };
        match self.confirm(work, &trial).await {
            TrialOutcome::Confirmed => {
                progress.applied.clone_from(&progress.checked);
                // A machine that returns to its previous config must be checked too.
                progress.digest.clear();
            }
            TrialOutcome::NotStarted => progress.checked.clear(),
            TrialOutcome::Failed(reason) => progress.failure = Some(reason),
        }
        self.save(work, progress).await
    }

    /// Checks the machine's config, and starts a trial if a pending patch changes it.
    async fn begin(&self, work: &mut Work) -> anyhow::Result<()> {
        let active_config = self.send(work, MachineCommand::ShowConfig).await?;
        if active_config["onTrial"] == true {
            return Ok(());
        }
        let digest =
            active_config["digest"].as_str().context("the machine sent no digest")?.to_owned();
        let mut progress =
            PatchProgress { digest, checked: list_uids(&work.patches), ..PatchProgress::default() };
        progress.applied = work
            .progress
            .applied
            .iter()
            .filter(|uid| progress.checked.contains(uid))
            .cloned()
            .collect();
        let active_text = active_config["text"].as_str().context("the machine sent no config")?;
        let text = match plan(active_text, &work.patches, &mut progress) {
            Ok(Some(text)) => text,
            Ok(None) => return self.save(work, progress).await,
            Err(error) => {
                // The reasons may quote secrets.
                let fields: Vec<&str> =
                    error.problems.iter().map(|problem| problem.field.as_str()).collect();
                progress.failure =
                    Some(format!("the patched config is invalid at [{}]", fields.join(", ")));
                return self.save(work, progress).await;
            }
        };
        let seconds = work.choose_trial_seconds();
        let try_config =
            |dry_run| MachineCommand::TryConfig { text: text.clone(), seconds, dry_run };
        let accepted = match self.send(work, try_config(true)).await {
            Err(status) if status.code == 400 => {
                return self
                    .save(work, PatchProgress { failure: Some(status.message), ..progress })
                    .await;
            }
            accepted => accepted?,
        };
        if object::list_at(&accepted, &["changes"]).is_empty() {
            return self
                .save(work, PatchProgress { applied: progress.checked.clone(), ..progress })
                .await;
        }
        // Request a share of the disruption budget. A later pass continues once it is granted.
        if work.find_step().is_none() {
            return self
                .annotate(work, json!({DISRUPTION: json!(Disruption::default()).to_string()}))
                .await;
        }
        let digest = accepted["digest"].as_str().context("the machine sent no digest")?.to_owned();
        progress.trial = Some(PatchTrial {
            digest,
            failed_before: list_failed_checks(&active_config).collect(),
        });
        self.save(work, progress).await?;
        self.send(work, try_config(false)).await?;
        Ok(())
    }

    /// Polls a machine during its config trial, and keeps the config once the machine is still connected with it.
    async fn confirm(&self, work: &Work, trial: &PatchTrial) -> TrialOutcome {
        let started = Instant::now();
        let mut failure_reason = "the machine did not respond with the patched config".to_owned();
        let trial_time = Duration::from_secs(work.choose_trial_seconds().into());
        while started.elapsed() < REVERT_TIMEOUT.saturating_add(trial_time) {
            sleep(POLL_INTERVAL).await;
            if podium_api::revocations::is_name_expelled(
                &self.pipeline.store().local(),
                object::name(&work.machine),
            ) {
                return TrialOutcome::NotStarted;
            }
            let Ok(active_config) = self.send(work, MachineCommand::ShowConfig).await else {
                continue;
            };
            let is_on_trial = active_config["onTrial"] == true;
            // The machine runs another config: that of another trial, or its old one.
            if active_config["digest"] != trial.digest {
                match active_config["undone"].as_str() {
                    _ if is_on_trial => continue,
                    Some(reason) => {
                        return TrialOutcome::Failed(format!("{failure_reason}; {reason}"));
                    }
                    None => return TrialOutcome::NotStarted,
                }
            }
            // Losing the cluster always blocks. Another check blocks only if it passed before, unless the patch is
            // forced.
            let blocking_check = list_failed_checks(&active_config).find(|check| {
                check == "cluster" || (!work.is_forced() && !trial.failed_before.contains(check))
            });
            if is_on_trial && let Some(check) = blocking_check {
                failure_reason = describe_failed_check(&active_config, &check);
            } else if let Err(error) =
                podium_api::lockout::check(&self.pipeline.store().local(), &active_config, None)
            {
                failure_reason = error.to_string();
            } else if self
                .send(work, MachineCommand::KeepConfig { digest: trial.digest.clone() })
                .await
                .is_ok()
            {
                return TrialOutcome::Confirmed;
            }
        }
        TrialOutcome::Failed(failure_reason)
    }

    async fn send(&self, work: &Work, command: MachineCommand) -> Result<Value, Status> {
        let response =
            timeout(COMMAND_TIMEOUT, self.machines.order(object::name(&work.machine), command))
                .await;
        response.map_err(|_| Status::timeout("the machine did not respond"))?
    }

    async fn save(&self, work: &mut Work, progress: PatchProgress) -> anyhow::Result<()> {
        let mut annotations = json!({PROGRESS: json!(progress).to_string()});
        if progress.trial.is_none() && work.find_step().is_some() {
            annotations[DISRUPTION] = Value::Null;
        }
        self.annotate(work, annotations).await?;
        work.progress = progress;
        Ok(())
    }

    /// Patches the Machine's annotations. Fails if its share of the disruption budget has changed since it was read.
    async fn annotate(&self, work: &mut Work, annotations: Value) -> anyhow::Result<()> {
        let view = self.pipeline.store().read().await?;
        let record = view
            .get(&object::key_of(resources::MACHINES, &work.machine).storage_key())
            .context("the Machine is gone")?;
        anyhow::ensure!(
            Disruption::read(&serde_json::from_slice(&record.value)?)
                == Disruption::read(&work.machine),
            "the machine has other work now"
        );
        let version = record.mod_revision.to_string();
        let patch = json!({"metadata": {"uid": object::uid(&work.machine), "resourceVersion": version, "annotations": annotations}});
        let step = Step::Patch {
            key: object::key_of(resources::MACHINES, &work.machine),
            subresource: None,
            patch,
        };
        step_executor::execute_step(&self.pipeline, &User::system("config-patches"), step).await?;
        if let Some(value) = annotations.get(DISRUPTION) {
            object::set_annotation(&mut work.machine, DISRUPTION, value.as_str());
        }
        Ok(())
    }
}

enum TrialOutcome {
    Confirmed,
    /// The previous leader recorded the trial, but did not send the config.
    NotStarted,
    Failed(String),
}

/// Returns the machines whose config or patches changed since their last check.
fn find_work(view: &View) -> serde_json::Result<Vec<Work>> {
    let mut patches = list_objects(view, &resources::MACHINE_CONFIG_PATCHES)?;
    for patch in &mut patches {
        patch["spec"]["patch"] = json!(source::read_text(view, patch));
    }
    let mut all_work = Vec::new();
    let prefix = ObjectKey::prefix(&resources::MACHINES, None);
    // The last patch may have been deleted during its trial.
    let is_any_machine_disrupted = || {
        view.range(&prefix)
            .any(|record| str::from_utf8(&record.value).is_ok_and(|text| text.contains(DISRUPTION)))
    };
    if patches.is_empty() && !is_any_machine_disrupted() {
        return Ok(all_work);
    }
    let mut failed_uids = Vec::new();
    for machine in list_objects(view, &resources::MACHINES)? {
        if is_expelled(&machine) {
            continue;
        }
        let node =
            view.get(&ObjectKey::new(resources::NODES, "", object::name(&machine)).storage_key());
        // `podium why` reports unreadable progress.
        let (Some(node), Ok(progress)) = (node, PatchProgress::read(&machine)) else { continue };
        let node: Value = serde_json::from_slice(&node.value)?;
        let patches: Vec<Value> =
            patches.iter().filter(|patch| selects(patch, &node)).cloned().collect();
        if progress.failure.is_some() {
            failed_uids.extend(
                progress.checked.iter().filter(|uid| !progress.applied.contains(uid)).cloned(),
            );
            // Another patch must not repeat the failed trial.
            let present_uids = list_uids(&patches);
            if progress
                .checked
                .iter()
                .all(|uid| progress.applied.contains(uid) || present_uids.contains(uid))
            {
                continue;
            }
        }
        let is_ready = object::list_at(&node, &["status", "conditions"])
            .iter()
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
        // A machine that has just reverted a patch may still report the digest of the trial.
        let has_new_config = progress.failure.is_none()
            && !patches.is_empty()
            && machine["status"]["configDigest"] != progress.digest;
        if progress.trial.is_some()
            || (is_ready && (has_new_config || progress.checked != list_uids(&patches)))
        {
            all_work.push(Work { machine, progress, patches });
        }
    }
    // A patch that has failed on one machine is stopped on all others.
    all_work.retain(|Work { progress, patches, .. }| {
        let is_stopped = list_uids(patches)
            .iter()
            .any(|uid| failed_uids.contains(uid) && !progress.applied.contains(uid));
        progress.trial.is_some() || progress.failure.is_some() || !is_stopped
    });
    Ok(all_work)
}

/// Returns the config that the pending patches lead to. If they change nothing, returns `None` and updates `progress`:
/// all patches count as applied, and `drift` lists the fields that have since been changed away from them. `objects`
/// are in the order of `progress.checked`.
fn plan(
    config: &str,
    objects: &[Value],
    progress: &mut PatchProgress,
) -> Result<Option<String>, ConfigError> {
    let patches = objects
        .iter()
        .map(|object| parse_patch(object, progress))
        .collect::<Result<Vec<_>, _>>()?;
    let is_pending = |index: usize| !progress.applied.contains(&progress.checked[index]);
    if (0..patches.len()).any(is_pending) {
        let patched = patch::apply_pending(config, &patches, is_pending)?;
        if !patch::compare(config, &patched)?.is_empty() {
            return Ok(Some(patched));
        }
    }
    progress.applied.clone_from(&progress.checked);
    progress.drift = match patch::apply(config, &patches) {
        Ok(patched) => patch::compare(config, &patched)?
            .into_iter()
            .map(|difference| difference.field)
            .collect(),
        Err(error) => error.problems.into_iter().map(|problem| problem.field).collect(),
    };
    Ok(None)
}

/// Parses a patch. One whose Secret is gone counts as empty if the machine already has it.
fn parse_patch(patch: &Value, progress: &PatchProgress) -> Result<Patch, Problem> {
    match patch["spec"]["patch"].as_str() {
        Some(text) => Patch::parse(text),
        None if progress.applied.iter().any(|uid| uid == object::uid(patch)) => {
            Patch::new(json!({}))
        }
        None => Err(Problem {
            field: "spec.secretName".to_owned(),
            line: None,
            reason: "the Secret is missing or has changed".to_owned(),
        }),
    }
}

fn list_objects(view: &View, resource: &GroupResource) -> serde_json::Result<Vec<Value>> {
    view.range(&ObjectKey::prefix(resource, None))
        .map(|record| serde_json::from_slice(&record.value))
        .collect()
}

fn list_uids(patches: &[Value]) -> Vec<String> {
    patches.iter().map(|patch| object::uid(patch).to_owned()).collect()
}

fn list_failed_checks(config: &Value) -> impl Iterator<Item = String> {
    config["lacks"].as_object().into_iter().flat_map(|checks| checks.keys().cloned())
}

fn describe_failed_check(config: &Value, check: &str) -> String {
    let cause = config["lacks"][check].as_str().unwrap_or("no cause was reported");
    format!("the machine cannot reach its {check} ({cause})")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_check_is_described_with_its_cause() {
        let config = json!({"lacks": {"mirror https://m": "unknown issuer"}});
        assert_eq!(
            describe_failed_check(&config, "mirror https://m"),
            "the machine cannot reach its mirror https://m (unknown issuer)"
        );
    }
}
