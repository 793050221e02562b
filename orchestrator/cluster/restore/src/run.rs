//! The course of one restore.

use std::borrow::Cow;
use std::sync::OnceLock;

use podium_types::kind::resources;
use podium_types::{ObjectKey, Propagation};
use serde_json::Value;

use crate::execute::Executor;
use crate::item::is_terminating;
use crate::observe::observe;
use crate::remove::Remover;
use crate::reserve::{release, reserve, resume_pods};
use crate::trash::{self, Deletions, Leftover, Query};
use crate::{
    Destination, Item, Options, Progress, RestoreError, Role, Selection, Stage, State, outdated,
    plan, preflight, verify,
};

/// The most time for a deletion in progress to finish: several times a pod's default grace period.
const DELETION_SECONDS: u32 = 120;
/// A deletion without progress for this long is stuck. A namespace keeps its contents for five seconds.
const STALL_SECONDS: u32 = 8;
/// How long server errors are retried. A restored webhook or conversion server needs this time to start.
const RETRY_SECONDS: u32 = 60;
const ADDRESS_SECONDS: u32 = 5;
/// The most plans of one run. Each removal is followed by a new plan.
const PLANS_MAX: u32 = 6;

#[derive(Debug, Clone, Copy)]
pub enum Input<'a> {
    Saved(&'a Selection),
    Trash(&'a Query),
}

#[derive(Debug, Default)]
pub struct Outcome {
    /// The final states, or the plan of a dry run.
    pub items: Vec<Item>,
    /// What concerns the result beside the items.
    pub leftovers: Vec<Leftover>,
    /// The trash entry that has the replaced objects.
    pub replaced: Option<String>,
    /// The names that are still reserved. The pods that use them wait.
    pub reserved: Vec<ObjectKey>,
}

impl Outcome {
    /// Whether the requested version is in place, with all its data.
    #[must_use]
    pub fn is_success(&self) -> bool {
        self.list_obstacles().is_empty()
            && !self.items.iter().any(Item::is_unresolved)
            && !self.leftovers.iter().any(Leftover::is_failure)
    }

    /// Lists the items that need `--replace`. An object without data is among them if it was named, or if nothing could
    /// be restored.
    #[must_use]
    pub fn list_obstacles(&self) -> Vec<&Item> {
        let has_work = self.items.iter().any(|item| {
            item.is_pending()
                || item.is_unresolved()
                || matches!(item.state, State::Restored | State::Excluded)
        });
        let is_futile = !has_work && self.items.iter().any(|item| item.role == Role::Named);
        self.items
            .iter()
            .filter(|item| {
                item.has_conflict() || (is_futile && matches!(item.state, State::Exists { .. }))
            })
            .collect()
    }
}

/// Restores objects with their data: makes a plan, executes it, and with `--replace` removes the obsolete objects,
/// those of an earlier import that its source no longer has. What the user must know beside the items is reported in
/// `leftovers`. After an error, repeating the call continues the restore.
pub async fn restore(
    cluster: &impl Destination,
    input: Input<'_>,
    options: &Options,
) -> Result<Outcome, RestoreError> {
    if options.replace && !cluster.is_current() {
        return Err(RestoreError::OldCluster);
    }
    if options.replace && trash::list(cluster).await?.retention_seconds == 0 {
        return Err(RestoreError::TrashOff);
    }
    let remover = Remover { cluster, trash_entry_id: OnceLock::new() };
    let mut run = Run {
        executor: Executor { cluster, remover: &remover },
        input,
        options,
        deletions: Deletions::default(),
    };
    let mut outcome = Outcome { items: run.plan().await?, ..Outcome::default() };
    let obsolete = run.list_obsolete();
    let may_remove = |items: &[Item]| options.replace && !items.iter().any(Item::is_unresolved);
    // Obsolete workloads must not start on the new data, and an obsolete policy protects until its successor exists.
    let (obsolete_policies, other_obsolete): (Vec<_>, Vec<_>) =
        obsolete.into_iter().partition(|(key, _)| key.resource == resources::NETWORK_POLICIES);
    outcome.leftovers = run.remove_obsolete(&other_obsolete, may_remove(&outcome.items)).await?;
    if !options.dry_run {
        // A removal changes the cluster, which outdates the plan.
        let has_removed_objects = remover.trash_entry_id.get().is_some();
        if has_removed_objects {
            outcome.items = run.plan().await?;
        }
        run.execute_plan(&mut outcome).await?;
    }
    outcome
        .leftovers
        .extend(run.remove_obsolete(&obsolete_policies, may_remove(&outcome.items)).await?);
    outcome.leftovers.append(&mut run.deletions.leftovers);
    let stopped = outcome.reserved.extract_if(.., |key| key.resource == resources::PODS);
    outcome.leftovers.extend(stopped.map(Leftover::StoppedPod));
    outcome.replaced = remover.trash_entry_id.get().cloned();
    if outcome.is_success() && !options.dry_run {
        resume_pods(cluster, &outcome.items).await?;
        run.purge_restored_entries(&mut outcome).await?;
    }
    Ok(outcome)
}

/// Reserves the objects that a restore would replace, and stops the pods that use them. Their successors wait until that
/// restore has finished, or until [`crate::release_claims`]. Nothing changes unless the returned plan is a success.
pub async fn hold(
    cluster: &impl Destination,
    selection: &Selection,
    options: &Options,
) -> Result<Outcome, RestoreError> {
    let dry_run = Options { dry_run: true, ..options.clone() };
    let plan = restore(cluster, Input::Saved(selection), &dry_run).await?;
    if plan.is_success() {
        let remover = Remover { cluster, trash_entry_id: OnceLock::new() };
        remover.stop_users(&plan.items, &reserve(cluster, &plan.items).await?).await?;
    }
    Ok(plan)
}

struct Run<'a, D> {
    executor: Executor<'a, D>,
    input: Input<'a>,
    options: &'a Options,
    deletions: Deletions,
}

impl<'a, D: Destination> Run<'a, D> {
    fn list_obsolete(&self) -> Vec<(&'a ObjectKey, &'a Value)> {
        let Input::Saved(selection) = self.input else { return Vec::new() };
        let is_skipped = |key| self.options.skip.iter().any(|selector| selector.matches(key));
        selection.obsolete.iter().filter(|(key, _)| !is_skipped(key)).collect()
    }

    /// Moves obsolete objects to the trash if `is_removed` is set, and returns a remainder for each.
    async fn remove_obsolete(
        &self,
        objects: &[(&ObjectKey, &Value)],
        is_removed: bool,
    ) -> Result<Vec<Leftover>, RestoreError> {
        if is_removed && !self.options.dry_run {
            for (_, live) in objects {
                self.executor.remover.delete(live, Propagation::Background).await?;
            }
        }
        Ok(objects
            .iter()
            .map(|&(key, _)| Leftover::Obsolete { key: key.clone(), is_removed })
            .collect())
    }

    /// Purges the trash entries whose deletion the restore has undone, and reports the others that it has read as kept.
    async fn purge_restored_entries(&self, outcome: &mut Outcome) -> Result<(), RestoreError> {
        let undone_ids = verify::list_undone(&self.deletions.objects, &outcome.items);
        trash::purge(self.executor.cluster, &undone_ids).await?;
        for id in self.deletions.objects.keys() {
            if undone_ids.binary_search(&id.as_str()).is_err() {
                outcome.leftovers.push(Leftover::Kept(id.clone()));
            }
        }
        Ok(())
    }

    /// Makes a plan, and checks it as far as that is possible without a change.
    async fn plan(&mut self) -> Result<Vec<Item>, RestoreError> {
        let mut items = self.plan_after_deletions().await?;
        preflight::check_data(&self.executor, &mut items).await?;
        plan::refuse_partial_replacement(&mut items);
        self.executor.cluster.approve(&items)?;
        Ok(items)
    }

    /// Makes a plan, after waiting for as long as the deletions that concern it make progress.
    async fn plan_after_deletions(&mut self) -> Result<Vec<Item>, RestoreError> {
        let cluster = self.executor.cluster;
        let mut last_counts = None;
        let mut stalled_seconds = 0;
        let mut seconds = 0..DELETION_SECONDS;
        loop {
            let selection = match self.input {
                Input::Saved(selection) => Cow::Borrowed(selection),
                Input::Trash(query) => Cow::Owned(self.deletions.load(cluster, query).await?),
            };
            let items = plan::prepare(&selection, self.options);
            let observed = observe(cluster, &items).await?;
            let terminating = items
                .iter()
                .map(Item::new_key)
                .find(|key| observed.objects.get(key).is_some_and(is_terminating));
            // A deletion makes progress while the number of objects changes, or while a pod is terminating.
            let counts = (items.len(), observed.objects.len());
            let has_progress = last_counts.replace(counts) != Some(counts)
                || observed.list(&resources::PODS).any(|(_, pod)| is_terminating(pod));
            stalled_seconds = if has_progress { 0 } else { stalled_seconds + 1 };
            match self.deletions.waits_for.clone().or(terminating.as_ref().map(crate::format_key)) {
                Some(awaited) if stalled_seconds < STALL_SECONDS && seconds.next().is_some() => {
                    cluster.report(Progress::Waiting(&awaited));
                }
                Some(_) | None => return plan::plan(&selection, items, &observed, self.options),
            }
            cluster.sleep().await;
        }
    }

    /// Restores the data and then all other items, retries transient failures, and notes changed Service addresses.
    async fn execute_plan(&mut self, outcome: &mut Outcome) -> Result<(), RestoreError> {
        let cluster = self.executor.cluster;
        let items = &mut outcome.items;
        let planned = self.restore_data(items).await?;
        let mut seconds = 0..RETRY_SECONDS;
        let mut observed = loop {
            self.executor.execute(items, Stage::Extensions).await?;
            let observed = observe(cluster, items).await?;
            verify::verify(items, &observed);
            outdated::remove_pods(cluster, items, &observed.reservations).await?;
            outcome.reserved = release(cluster, items).await?;
            if seconds.next().is_none() || !reset_transient_failures(items, &planned) {
                break observed;
            }
            cluster.sleep().await;
        };
        let mut seconds = 0..ADDRESS_SECONDS;
        while items.iter().any(|item| verify::awaits_address(item, &observed))
            && seconds.next().is_some()
        {
            cluster.sleep().await;
            observed = observe(cluster, items).await?;
        }
        for item in items {
            verify::note_address_changes(item, &observed);
            // It still lacks its owner references.
            if item.state == State::Created {
                item.state = State::Failed(RestoreError::Blocked("its owner".to_owned()));
            }
        }
        Ok(())
    }

    /// Removes the objects in the way, with a new plan after each removal, and then restores the stages up to
    /// [`Stage::Data`]. Returns the state that the last plan gave each item, from which a failed item can be retried.
    async fn restore_data(&mut self, items: &mut Vec<Item>) -> Result<Vec<State>, RestoreError> {
        let Executor { cluster, remover } = self.executor;
        let mut remaining_plans = 1..PLANS_MAX;
        loop {
            if let Some(obstacle) = items.iter().find(|item| item.needs_removal()) {
                remaining_plans
                    .next()
                    .ok_or_else(|| RestoreError::StillDeleting(obstacle.new_key().to_string()))?;
                // The successors of the stopped pods are paused only if their namespace is. Items are sorted by stage.
                if self.options.paused && obstacle.stage() > Stage::ClusterScoped {
                    self.executor.execute(items, Stage::ClusterScoped).await?;
                }
                remover.clear(items, &reserve(cluster, items).await?).await?;
            } else {
                let planned_states = items.iter().map(|item| item.state.clone()).collect();
                self.executor.execute(items, Stage::ClusterScoped).await?;
                let reservations = reserve(cluster, items).await?;
                if cluster.is_current() {
                    remover.stop_users(items, &reservations).await?;
                }
                self.executor.execute(items, Stage::Data).await?;
                // Another actor may have created an object between the plan and the reservation.
                let has_lost_race = self.options.replace
                    && items.iter().any(|item| matches!(item.state, State::Exists { .. }));
                if !has_lost_race || remaining_plans.next().is_none() {
                    return Ok(planned_states);
                }
            }
            *items = self.plan().await?;
        }
    }
}

/// Makes the items pending again that may succeed later, and returns whether there are any.
fn reset_transient_failures(items: &mut [Item], planned: &[State]) -> bool {
    let is_transient =
        |item: &Item| matches!(&item.state, State::Failed(error) if error.is_transient());
    if !items.iter().zip(planned).any(|(item, state)| is_transient(item) && item.state != *state) {
        return false;
    }
    for (item, state) in items.iter_mut().zip(planned) {
        if is_transient(item) || matches!(item.state, State::Failed(RestoreError::Blocked(_))) {
            item.state = state.clone();
        }
    }
    true
}
