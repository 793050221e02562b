//! The planner: decides from saved objects and an observation of the cluster what to create or replace, in which order.
//! Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::kind::resources;
use podium_types::object::{self, OwnerReference};
use podium_types::storage::is_bound_to;
use podium_types::{ObjectKey, pause, trash};
use serde_json::{Value, json};

use crate::item::is_terminating;
use crate::observe::Observation;
use crate::select::{find_role, format_key, is_default_role, volume_key};
use crate::volumes::{
    VolumePlanner, check_readable, find_unprotected, has_phase, is_awaited_by_claim, plan_unbound,
};
use crate::{
    Item, Mark, Options, RestoreError, Role, Selection, Source, Stage, State, VolumePlan,
    addresses, compare, helm, rename, rewrite, workload,
};

/// Limits the search for an object's depth, because owner references can form a cycle.
const OWNER_DEPTH_MAX: usize = 16;
/// The most pods that one note names.
const NAMED_PODS_MAX: usize = 5;

/// Returns an item for each object, as if the cluster were empty. The PersistentVolume of a claim is part of the
/// claim's item.
pub(crate) fn prepare(selection: &Selection, options: &Options) -> Vec<Item> {
    let saved = &selection.objects;
    let by_uid: BTreeMap<&str, &Value> =
        saved.values().map(|object| (object::uid(object), object)).collect();
    let bound_volumes: BTreeSet<ObjectKey> =
        saved.iter().filter_map(|(key, object)| volume_key(key, object)).collect();
    let mut items = Vec::new();
    for (key, original) in saved.iter().filter(|(key, _)| !bound_volumes.contains(key)) {
        let mut item = prepare_item(selection, key, original, options);
        // Dependents come before their owners, so that an operator finds them instead of making new ones. Custom
        // objects without a status come first of all, because they are the definitions that the others refer to.
        let owner_chain = std::iter::successors(Some(original), |object| {
            object::owner_references(object).find_map(|owner| by_uid.get(owner.uid).copied())
        });
        let is_custom_with_status = item.stage() == Stage::Custom && !original["status"].is_null();
        // Lower waves are created first, so a longer chain of owners gives a lower number.
        item.wave = OWNER_DEPTH_MAX * (1 + usize::from(is_custom_with_status))
            - owner_chain.take(OWNER_DEPTH_MAX).count();
        items.push(item);
    }
    if let Some((named, new_name)) = selection.requested.first().zip(options.new_name.as_deref())
        && let Some((key, policy)) = rename::build_barrier(named, new_name)
        && !saved.contains_key(&key)
    {
        let mut item = prepare_item(selection, &key, &policy, options);
        item.notes.push(rename::describe_barrier(&item, &named.name));
        items.push(item);
    }
    items
}

/// Builds the item for one saved object: stripped, and renamed or paused as the options say.
fn prepare_item(
    selection: &Selection,
    key: &ObjectKey,
    original: &Value,
    options: &Options,
) -> Item {
    let role = if selection.requested.contains(key) {
        Role::Named
    } else if selection.dependencies.contains(key) {
        Role::Dependency
    } else {
        Role::Content
    };
    let mut item = Item {
        key: key.clone(),
        original: original.clone(),
        object: rewrite::strip(&key.resource, original),
        live: None,
        mark: Mark::new(original, &options.source),
        role,
        volume: VolumePlan::None,
        state: State::Planned,
        notes: Vec::new(),
        lacks_status: false,
        was_changed_by_owner: false,
        dropped_fields: Vec::new(),
        filled_claim_uid: None,
        wave: 0,
    };
    if let Some(status) = rewrite::find_lasting_status(&key.resource, original) {
        item.object["status"] = status;
        item.object["metadata"]["generation"] = json!(object::generation(original));
    }
    if options.source == Source::Trash && helm::is_uninstalled(original) {
        match helm::mark_deployed(&item.object) {
            Some(record) => item.object = record,
            None => item
                .notes
                .push("the release needs `helm rollback` before its next upgrade".to_owned()),
        }
    }
    if let Some((named, new_name)) = selection.requested.first().zip(options.new_name.as_deref()) {
        rename::apply(
            &mut item,
            named,
            selection.objects.get(named).unwrap_or(&Value::Null),
            new_name,
        );
    }
    if options.paused {
        pause::pause(&key.resource, &mut item.object);
        if item.stage() == Stage::Extensions {
            pause::pause_webhooks(&mut item.object, |namespace| {
                selection.objects.contains_key(&ObjectKey::of_namespace(namespace))
            });
        }
    }
    item
}

/// Decides the state of each prepared item, and sorts the items into the order of creation.
pub(crate) fn plan(
    selection: &Selection,
    mut items: Vec<Item>,
    observed: &Observation,
    options: &Options,
) -> Result<Vec<Item>, RestoreError> {
    for selector in &options.skip {
        let mut skipped = items.iter_mut().filter(|item| selector.matches(&item.key)).peekable();
        if skipped.peek().is_none() && !selection.obsolete.keys().any(|key| selector.matches(key)) {
            return Err(RestoreError::UnusedSkip(selector.to_string()));
        }
        skipped.for_each(|item| item.state = State::Excluded);
    }
    let planner = Planner {
        selection,
        observed,
        options,
        saved_uids: selection.objects.values().map(object::uid).collect(),
    };
    for item in &mut items {
        item.live = observed.objects.get(&item.new_key()).cloned();
        rename::isolate_workload(item, observed);
        if item.state == State::Planned {
            planner.decide(item);
        }
    }
    follow_owners(&mut items);
    refuse_partial_replacement(&mut items);
    refuse_wider_roles(&mut items);
    if options.paused {
        check_paused(observed, &items)?;
    }
    items.sort_by_cached_key(|item| (item.stage(), item.wave));
    Ok(items)
}

struct Planner<'a> {
    selection: &'a Selection,
    observed: &'a Observation,
    options: &'a Options,
    saved_uids: BTreeSet<&'a str>,
}

impl Planner<'_> {
    /// Sets the state, the volume plan and the notes of one item.
    fn decide(&self, item: &mut Item) {
        let namespace = ObjectKey::of_namespace(object::namespace(&item.object));
        if self.observed.objects.get(&namespace).is_some_and(is_terminating) {
            if !self.selection.objects.contains_key(&ObjectKey::of_namespace(&item.key.namespace)) {
                item.state = State::Failed(RestoreError::NamespaceTerminating(namespace.name));
                return;
            }
            if !self.options.replace {
                item.state = State::Failed(RestoreError::Blocked(namespace.to_string()));
                return;
            }
            // The namespace will be replaced, and its present contents are deleted with it.
            item.live = None;
        }
        if item.role == Role::Dependency && self.is_satisfied(item) {
            let differs =
                item.live.as_ref().is_some_and(|live| compare::has_other_values(item, live));
            item.state = State::Skipped(if differs {
                "it has other values, and was not named"
            } else {
                "it exists, and was not named"
            });
            return;
        }
        if let Err(error) = self.check_readable(item) {
            item.state = State::Failed(error);
            return;
        }
        if let Some(choices) = self.selection.ambiguous.get(&item.key) {
            item.state = State::Failed(RestoreError::SeveralDeletions {
                claim: Box::new(item.key.clone()),
                choices: choices.clone(),
            });
            return;
        }
        keep_stricter_pod_security(item);
        item.state = match &item.live {
            Some(live) => compare::classify(item, live),
            None => self.check_new(item),
        };
        if matches!(item.state, State::Exists { .. })
            && item.has_operator()
            && !self.options.replace
            && let Some(mark) = item.live.as_ref().and_then(|live| item.mark.find_on(live))
        {
            item.state = if mark.is_complete { State::Restored } else { State::Created };
            item.accept_change_by_owner();
        }
        self.plan_volume(item);
        if item.key.resource == resources::PERSISTENT_VOLUMES
            && item.state == State::Terminating
            && item.live.as_ref().is_some_and(|live| has_phase(live, "Bound"))
        {
            item.state = State::Failed(RestoreError::BoundVolume);
        } else if is_shared(item) {
            item.state = State::Skipped(
                "it exists with other content, which the rest of the cluster may depend on",
            );
        }
        if let Some(other) = self.selection.companions.get(&item.key)
            && matches!(item.state, State::Exists { .. } | State::Terminating)
        {
            let (claim, other) = (item.key.name.clone(), other.name.clone());
            item.state = State::Failed(RestoreError::OtherInstant { claim, other });
        }
        if self.options.replace && has_outdated_status(item) {
            item.state = State::Replace;
        }
        if self.options.replace && matches!(item.state, State::Exists { .. } | State::Terminating) {
            self.plan_replacement(item);
        }
        if item.is_pending() && item.new_key() == item.key {
            if item.key.resource == resources::SERVICES {
                addresses::plan(item, self.observed);
            } else if item.key.resource == podium_types::gateway::GATEWAYS {
                addresses::plan_gateway(item);
            }
        }
        self.add_notes(item);
    }

    /// Checks the saved object, the one that has its name, and the volume that the saved claim may get back.
    fn check_readable(&self, item: &Item) -> Result<(), RestoreError> {
        check_readable(&self.selection.objects, &item.key, "saved")?;
        let mut existing =
            std::iter::once(item.new_key()).chain(volume_key(&item.key, &item.original));
        existing.try_for_each(|key| check_readable(&self.observed.objects, &key, "existing"))
    }

    /// Decides where the data of a PVC comes from. Does nothing for other items.
    fn plan_volume(&self, item: &mut Item) {
        if let Some(volume) = volume_key(&item.key, &item.original) {
            let saved = self
                .selection
                .objects
                .get(&volume)
                .filter(|volume| is_bound_to(volume, &item.original));
            let is_given_up = self.selection.given_up.contains(&item.key);
            VolumePlanner { observed: self.observed, options: self.options, saved, is_given_up }
                .plan(item);
        } else if item.is_claim() {
            plan_unbound(item, self.options);
        }
    }

    /// Whether an existing object can stand in for a dependency. A claim, or an object with other values, must be the
    /// one that the saved workload used.
    fn is_satisfied(&self, item: &Item) -> bool {
        let Some(live) = item.live.as_ref().filter(|live| !is_terminating(live)) else {
            return false;
        };
        let mark = Mark::read(live);
        if self.observed.reservations.contains_key(&item.key)
            || item.mark.find_on(live).is_some_and(|mark| !mark.is_complete)
        {
            return false;
        }
        let may_differ = item.is_claim()
            || compare::has_other_values(item, live)
            || compare::is_other_policy(item, live);
        let is_original = object::uid(live) == item.mark.uid;
        let is_copy_of_original = mark.is_some_and(|mark| mark.uid == item.mark.uid)
            && self.options.source != Source::Trash;
        let existed_when_saved = object::creation_timestamp(live) < self.selection.saved_at;
        !may_differ || is_original || is_copy_of_original || existed_when_saved
    }

    /// Returns the state of an item whose name is free.
    fn check_new(&self, item: &Item) -> State {
        let Item { key, original, .. } = item;
        // A deleted claim stays in use for as long as its pod runs.
        if is_terminating(original) && !item.is_claim() && item.role == Role::Content {
            State::Skipped("it was being deleted")
        } else if item.role == Role::Content && self.is_orphan(item) {
            State::Skipped("its owner no longer exists")
        } else if key.resource.group == "snapshot.storage.k8s.io"
            && key.resource.resource != "volumesnapshotclasses"
        {
            State::Failed(RestoreError::Snapshot)
        } else if key.resource == resources::PERSISTENT_VOLUMES
            && !trash::is_retained(original)
            && !is_awaited_by_claim(self.observed, original)
        {
            State::Failed(RestoreError::NoClaim)
        } else if !self.observed.is_current && trash::has_finished(&key.resource, original) {
            State::Skipped("a cluster before 0.4.0 would run it again")
        } else if self.options.paused && key.resource == resources::API_SERVICES {
            State::Skipped("API discovery would fail while its server is paused")
        } else if self.is_withdrawn_policy(item) {
            State::Skipped("it applied to the pods, but was deleted since; name it to restore it")
        } else if let Some(claim) = self.find_missing_claim(item) {
            State::Failed(RestoreError::MissingClaim(claim.name))
        } else {
            State::Planned
        }
    }

    /// Whether a NetworkPolicy was deleted after the backup, and not with its namespace. It may allow or deny traffic
    /// of other pods.
    fn is_withdrawn_policy(&self, item: &Item) -> bool {
        let namespace = self.observed.objects.get(&ObjectKey::of_namespace(&item.key.namespace));
        item.key.resource == resources::NETWORK_POLICIES
            && item.role == Role::Dependency
            && self.options.source != Source::Trash
            && namespace.is_some_and(|namespace| {
                object::creation_timestamp(namespace) < self.selection.saved_at
            })
    }

    /// Finds a claim that a StatefulSet would create anew.
    fn find_missing_claim(&self, item: &Item) -> Option<ObjectKey> {
        if item.key.resource != resources::STATEFUL_SETS
            || self.options.empty_volumes
            || self.options.source == Source::Import
        {
            return None;
        }
        let mut claims = workload::list_created_claims(&item.original).into_iter();
        // A copy cannot use the claims of its original.
        let is_copy = item.new_key() != item.key;
        claims.find(|claim| {
            !self.selection.objects.contains_key(claim)
                && (is_copy || !self.observed.objects.contains_key(claim))
        })
    }

    /// Whether an item has owners, and none of them exists or is restored. Data is never an orphan.
    fn is_orphan(&self, item: &Item) -> bool {
        let exists = |owner: OwnerReference<'_>| {
            let mut in_scope = self.observed.owners.iter().filter(|live| {
                ["", object::namespace(&item.object)].contains(&object::namespace(live))
            });
            self.saved_uids.contains(owner.uid) || in_scope.any(|live| can_own(live, &owner))
        };
        let mut owners = object::owner_references(&item.original).peekable();
        item.stage() != Stage::Data && owners.peek().is_some() && !owners.any(exists)
    }

    /// Marks an item for replacement, unless that would erase a volume that the trash cannot keep.
    fn plan_replacement(&self, item: &mut Item) {
        let key = item.new_key();
        let is_namespace = key.resource == resources::NAMESPACES;
        let is_removed = |claim: &&ObjectKey| {
            **claim == key
                || (is_namespace && item.state == State::Terminating && claim.namespace == key.name)
        };
        let mut removed_claims = self
            .observed
            .list(&resources::PERSISTENT_VOLUME_CLAIMS)
            .map(|(claim, _)| claim)
            .filter(is_removed);
        let checked = removed_claims.try_for_each(|claim| {
            check_readable(&self.observed.objects, claim, "existing")?;
            match find_unprotected(self.observed, claim) {
                Some(volume) => Err(RestoreError::WouldErase(volume.to_owned())),
                None => Ok(()),
            }
        });
        item.state = checked.map_or_else(State::Failed, |()| State::Replace);
    }

    /// Adds what the user should know about the consequences of restoring an item.
    fn add_notes(&self, item: &mut Item) {
        if item.stage() == Stage::Data && (item.state == State::Replace || item.has_conflict()) {
            let key = item.new_key();
            let pods: Vec<&str> =
                self.observed.list_users(&key).map(object::name).take(NAMED_PODS_MAX).collect();
            if !pods.is_empty() {
                item.notes.push(format!("used by pod {}", pods.join(", ")));
            }
            if self.observed.list_users(&key).any(is_running_job) {
                item.notes.push("a Job counts a stopped pod as failed".to_owned());
            }
        }
        if matches!(item.state, State::Replace | State::Exists { .. }) && !item.is_claim() {
            item.notes.extend(compare::describe_differences(item));
        }
        if item.state == State::Replace
            && helm::is_record(&item.object)
            && self.options.source == Source::Trash
        {
            item.notes.push("later revisions stay; check `helm history`".to_owned());
        }
        if matches!(item.volume, VolumePlan::Rebind(_)) && self.options.source != Source::Trash {
            item.notes
                .push("the backup does not have its files, so they stay as they are".to_owned());
        }
        if item.state == State::Planned && !item.is_history() {
            let missing = workload::list_inputs(&item.original).into_iter().filter(|key| {
                key.resource == resources::PERSISTENT_VOLUME_CLAIMS
                    && !self.selection.objects.contains_key(key)
                    && !self.observed.objects.contains_key(key)
            });
            item.notes.extend(
                missing.map(|claim| format!("its pods wait for the missing claim {}", claim.name)),
            );
        }
        if item.key.resource == resources::JOBS
            && item.state == State::Planned
            && !item.is_history()
        {
            item.notes.push("its unfinished work runs again".to_owned());
        } else if item.has_outdated_job() {
            item.notes.push("the source has finished more of its work".to_owned());
        }
        if item.key.resource != resources::STATEFUL_SETS && !item.object["status"].is_null() {
            let has_own_status =
                item.live.as_ref().is_some_and(|live| keeps_other_status(item, live));
            item.lacks_status = has_own_status || !self.observed.is_current;
            if item.lacks_status {
                item.notes.push("its status is not restored".to_owned());
            }
        }
    }
}

/// Whether `live`, the object in the way, stays with a status that is not the saved one.
fn keeps_other_status(item: &Item, live: &Value) -> bool {
    let status = &item.object["status"];
    let is_written =
        item.needs_removal() || (item.state == State::Replace && item.replaces_status());
    // The status of a restored object may have moved on since.
    let was_restored = item.mark.find_on(live).is_some()
        && !item.replaces_status()
        && (item.stage() != Stage::Custom
            || compare::list_missing("", status, &live["status"]).is_empty());
    !is_written && !was_restored && !is_terminating(live) && live["status"] != *status
}

fn is_running_job(pod: &Value) -> bool {
    object::controller_of(pod).is_some_and(|owner| owner.kind == "Job")
        && !trash::has_finished(&resources::PODS, pod)
}

/// Whether the object in the way is never replaced. Other applications may depend on a cluster-scoped object that was
/// here before.
fn is_shared(item: &Item) -> bool {
    let State::Exists { origin, .. } = &item.state else { return false };
    let is_cluster_scoped =
        item.key.namespace.is_empty() && item.key.resource != resources::NAMESPACES;
    item.key.resource == resources::PERSISTENT_VOLUMES
        || (is_cluster_scoped && item.role != Role::Named && origin.is_none())
}

/// An import does not lower the level that an administrator has set for a namespace here.
fn keep_stricter_pod_security(item: &mut Item) {
    const LABEL: &str = "pod-security.kubernetes.io/enforce";
    const LEVELS: [&str; 2] = ["baseline", "restricted"];
    let rank = |namespace: &Value| {
        LEVELS.iter().position(|level| object::label(namespace, LABEL) == Some(level))
    };
    if item.key.resource == resources::NAMESPACES
        && item.is_import()
        && let Some(present) = item.live.as_ref().and_then(rank)
        && Some(present) > rank(&item.object)
    {
        object::set_label(&mut item.object, LABEL, Some(LEVELS[present]));
        item.notes.push(format!("it keeps the Pod Security level {}", LEVELS[present]));
    }
}

/// Whether a restore has created the item's existing object, whose status must be the saved one but differs from it.
fn has_outdated_status(item: &Item) -> bool {
    item.replaces_status()
        && (item.is_in_place() || item.state == State::Created)
        && item.live.as_ref().is_some_and(|live| {
            Mark::read(live).is_some() && live["status"] != item.object["status"]
        })
}

/// Fails the bindings whose role stays in place with rules that the saved one lacks.
fn refuse_wider_roles(items: &mut [Item]) {
    let is_wider = |role: &&Item| {
        let saved = object::list_at(&role.original, &["rules"]);
        matches!(role.state, State::Exists { .. } | State::Skipped(_) | State::Failed(_))
            && role.live.as_ref().is_some_and(|live| {
                !is_default_role(live)
                    && object::list_at(live, &["rules"]).iter().any(|rule| !saved.contains(rule))
            })
    };
    let wider: BTreeSet<ObjectKey> = items.iter().filter(is_wider).map(Item::new_key).collect();
    for binding in items.iter_mut().filter(|item| item.is_pending()) {
        let role = find_role(&binding.object);
        if wider.contains(&role) {
            binding.state = State::Failed(RestoreError::OtherRole(format_key(&role)));
        }
    }
}

/// Whether an object takes the place of an owner. A new user with an old name does not inherit the old one's
/// permissions, and a new pod must not take an old one's claim along.
pub(crate) fn can_own(live: &Value, owner: &OwnerReference<'_>) -> bool {
    let needs_same_uid =
        matches!((owner.api_version, owner.kind), ("podium.dev/v1", "Person") | ("v1", "Pod"));
    live["kind"] == owner.kind
        && object::name(live) == owner.name
        && !is_terminating(live)
        && (!needs_same_uid || object::uid(live) == owner.uid)
}

/// Makes the revisions of a workload follow it: they run pods only if the workload is created too.
fn follow_owners(items: &mut [Item]) {
    let states: BTreeMap<String, State> =
        items.iter().map(|item| (item.mark.uid.clone(), item.state.clone())).collect();
    for item in items.iter_mut().filter(|item| item.is_history() && item.state == State::Planned) {
        let Some(owner) = object::controller_of(&item.original) else { continue };
        match states.get(owner.uid) {
            // The workload is created too.
            Some(State::Planned) => {}
            Some(State::Excluded | State::Skipped(_) | State::Failed(_)) => {
                item.state = State::Skipped("its owner is not restored");
            }
            // The workload exists already, or is not part of the restore.
            _ if item.key.resource == resources::REPLICA_SETS => {
                item.object["spec"]["replicas"] = json!(0);
            }
            _ => {}
        }
    }
}

/// Replaces nothing in a namespace unless all its data can be restored, because an application must not run on a mix of
/// versions.
pub(crate) fn refuse_partial_replacement(items: &mut [Item]) {
    let failed = items.iter().filter(|item| {
        (item.stage() == Stage::Data || item.is_container()) && item.is_unresolved()
    });
    let scope = |key: &ObjectKey| {
        if key.resource == resources::NAMESPACES { key.name.clone() } else { key.namespace.clone() }
    };
    let causes: BTreeMap<String, ObjectKey> =
        failed.map(|item| (scope(&item.key), item.new_key())).collect();
    for item in items.iter_mut().filter(|item| item.state == State::Replace) {
        if let Some(cause) = causes.get(&scope(&item.key)) {
            item.state = State::Failed(RestoreError::Blocked(cause.to_string()));
        }
    }
}

/// Fails if `--paused` would add workloads or their data to a namespace that exists and is not paused.
fn check_paused(observed: &Observation, items: &[Item]) -> Result<(), RestoreError> {
    let pending = items.iter().filter(|item| item.is_pending());
    let namespaces: BTreeSet<ObjectKey> = pending
        .clone()
        .filter(|item| {
            item.stage() >= Stage::Workloads
                || observed.list_users(&item.new_key()).next().is_some()
        })
        .map(|item| ObjectKey::of_namespace(object::namespace(&item.object)))
        .collect();
    for key in namespaces {
        let is_running = observed
            .objects
            .get(&key)
            .is_some_and(|namespace| object::label(namespace, pause::NAME).is_none());
        if is_running
            && !pending.clone().any(|item| item.state == State::Replace && item.new_key() == key)
        {
            return Err(RestoreError::NotPaused(key.name));
        }
    }
    Ok(())
}
