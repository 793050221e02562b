//! Creates the objects of a plan.

use std::collections::BTreeMap;

use podium_types::kind::resources;
use podium_types::storage::is_bound_to;
use podium_types::{ObjectKey, Propagation, object, trash};
use serde_json::{Value, json};

use crate::compare::{classify, describe_obstacle, list_dropped_fields};
use crate::destination::{get, ignore_not_found};
use crate::observe::refer_to_owner;
use crate::plan::can_own;
use crate::preflight::check_quotas;
use crate::remove::Remover;
use crate::volumes::{read_claim_ref, read_volume_name};
use crate::{
    Destination, Item, Progress, Reference, Request, RestoreError, Stage, State, VolumePlan,
    addresses, rewrite, workload,
};

/// The number of objects between two progress reports.
const BATCH_OBJECTS: usize = 128;

pub(crate) struct Executor<'a, D> {
    pub(crate) cluster: &'a D,
    pub(crate) remover: &'a Remover<'a, D>,
}

impl<D: Destination> Executor<'_, D> {
    /// Restores the pending items of all stages up to `last`, and records each result in its state. The items are
    /// sorted into waves, within which they are created concurrently. Fails only if the cluster stops responding.
    pub(crate) async fn execute(
        &self,
        items: &mut [Item],
        last: Stage,
    ) -> Result<(), RestoreError> {
        let total = items.len();
        let wave_lengths: Vec<usize> = items
            .chunk_by(|left, right| (left.stage(), left.wave) == (right.stage(), right.wave))
            .map(<[Item]>::len)
            .collect();
        let mut done = 0;
        for length in wave_lengths {
            if items[done].stage() > last {
                break;
            }
            let (earlier, later) = items.split_at_mut(done);
            block_dependents(earlier, &mut later[..length]);
            for batch in later[..length].chunks_mut(BATCH_OBJECTS) {
                self.create_batch(batch).await?;
                done += batch.len();
                self.cluster.report(Progress::Created { done, total });
            }
            // An operator should see its dependents as its own as soon as possible.
            self.link_to_owners(items, done).await?;
        }
        Ok(())
    }

    /// Handles the pending items of a batch. Those that exist are replaced or given their volume data, one by one. The
    /// others are created concurrently.
    async fn create_batch(&self, batch: &mut [Item]) -> Result<(), RestoreError> {
        let mut new: Vec<&mut Item> = Vec::new();
        for item in batch.iter_mut().filter(|item| item.is_pending()) {
            match (&item.state, item.live.clone()) {
                (State::Replace, Some(live)) => {
                    item.state = to_state(self.replace(item, &live).await)?;
                }
                (State::Created, Some(live)) if item.filled_claim_uid.is_none() => {
                    item.state = to_state(self.fill(item, &live).await)?;
                }
                (State::Created, _) => {}
                _ => new.push(item),
            }
        }
        let objects: Vec<Value> = new.iter().map(|item| self.build(item)).collect();
        let requests: Vec<Request<'_>> =
            objects.iter().map(|object| Request::Create { object, dry_run: false }).collect();
        for (item, result) in new.into_iter().zip(self.cluster.send_all(&requests).await) {
            item.state = to_state(self.follow_creation(item, result).await)?;
        }
        Ok(())
    }

    /// Whether creating the object is not enough.
    fn needs_completion(&self, item: &Item) -> bool {
        item.is_claim()
            || !self.cluster.is_current()
            || object::owner_references(&item.original).next().is_some()
    }

    /// Returns the object to create, with its mark.
    fn build(&self, item: &Item) -> Value {
        let mut object = item.object.clone();
        let mark =
            if self.needs_completion(item) { item.mark.clone() } else { item.mark.to_complete() };
        object::set_annotation(&mut object, trash::RESTORED_FROM, Some(&mark.to_string()));
        if mark.is_complete {
            object::set_metadata(
                &mut object,
                "managedFields",
                item.original["metadata"].get("managedFields").cloned(),
            );
        }
        object
    }

    /// Returns the state of an item after the request to create it. If the name was taken, continues with the object
    /// that has it.
    async fn follow_creation(
        &self,
        item: &mut Item,
        result: Result<Value, RestoreError>,
    ) -> Result<State, RestoreError> {
        if let Ok(created) = &result {
            item.dropped_fields = list_dropped_fields(item, created, self.cluster.is_current());
        }
        let live = match self.retry_without_addresses(item, result, false).await {
            Ok(created) if self.needs_completion(item) => return self.fill(item, &created).await,
            Ok(_) => return Ok(State::Restored),
            // Admission may reject a second copy before the server notices that the name is taken.
            Err(error @ RestoreError::Rejected { .. }) => {
                get(self.cluster, Reference::from_object(&item.object)).await?.ok_or(error)?
            }
            Err(error) => return Err(error),
        };
        match classify(item, &live) {
            // The existing object is a blank ServiceAccount, which only needs the saved settings.
            State::Planned => {
                let mut settings = self.build(item);
                settings["metadata"]["resourceVersion"] =
                    live["metadata"]["resourceVersion"].clone();
                self.cluster.send(Request::Patch(Reference::from_object(&live), &settings)).await?;
                Ok(if self.needs_completion(item) { State::Created } else { State::Restored })
            }
            State::Created => self.fill(item, &live).await,
            // A concurrent run has restored it, and may have released it to its pods.
            State::Restored if item.has_volume() => Ok(describe_obstacle(item, &live)),
            state => Ok(state),
        }
    }

    /// Creates a Service that was rejected as invalid again, without its cluster IPs and then without its node ports.
    /// They may be outside this cluster's ranges.
    async fn retry_without_addresses(
        &self,
        item: &Item,
        mut result: Result<Value, RestoreError>,
        dry_run: bool,
    ) -> Result<Value, RestoreError> {
        if item.key.resource == resources::SERVICES {
            let mut service = self.build(item);
            for release in [addresses::release_cluster_ips, addresses::release_node_ports] {
                if matches!(result, Err(RestoreError::Rejected { code: 422, .. })) {
                    release(&mut service);
                    result = self.cluster.send(Request::Create { object: &service, dry_run }).await;
                }
            }
        }
        result
    }

    /// Checks that admission would accept an item once its name is free.
    pub(crate) async fn check_admission(&self, item: &Item) -> Result<(), RestoreError> {
        let result =
            self.cluster.send(Request::Create { object: &self.build(item), dry_run: true }).await;
        match self.retry_without_addresses(item, result, true).await {
            Ok(_) | Err(RestoreError::Rejected { code: 409, .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Updates the object in place, so that a policy is never absent and no operator runs its cleanup. Only a built-in
    /// object with other immutable fields is deleted.
    async fn replace(&self, item: &mut Item, planned: &Value) -> Result<State, RestoreError> {
        if let Some(live) = get(self.cluster, Reference::from_object(planned)).await? {
            let mut object = item.object.clone();
            object::set_annotation(&mut object, trash::RESTORED_FROM, Some(&item.mark.to_string()));
            for field in ["uid", "resourceVersion", "finalizers", "ownerReferences"] {
                object::set_metadata(&mut object, field, live["metadata"].get(field).cloned());
            }
            match self.remover.overwrite(&object).await {
                // The update is invalid, so the object is deleted and created again below.
                Err(RestoreError::Rejected { code: 422, .. })
                    if item.stage() != Stage::Custom && !item.is_container() => {}
                result => return self.follow_update(item, result?).await,
            }
            self.check_admission(item).await?;
            check_quotas(self.cluster, &item.key.resource, &[(Some(&live), &item.object)]).await?;
            // Any other object may own claims.
            let owns_only_generated = [
                resources::SERVICES,
                resources::JOBS,
                resources::DEPLOYMENTS,
                resources::DAEMON_SETS,
                resources::PODS,
            ]
            .contains(&item.key.resource);
            let propagation =
                if owns_only_generated { Propagation::Background } else { Propagation::Orphan };
            self.remover.delete(&live, propagation).await?;
            self.remover.wait_until_gone(&live).await?;
        }
        let result =
            self.cluster.send(Request::Create { object: &self.build(item), dry_run: false }).await;
        self.follow_creation(item, result).await
    }

    /// Writes the status of an updated object if necessary, and records the fields that were not stored.
    async fn follow_update(
        &self,
        item: &mut Item,
        mut stored: Value,
    ) -> Result<State, RestoreError> {
        if item.replaces_status() && stored["status"] != item.object["status"] {
            let mut object = stored.clone();
            object["status"] = item.object["status"].clone();
            stored = ignore_not_found(self.cluster.send(Request::UpdateStatus(&object)).await)?
                .unwrap_or(stored);
        }
        item.dropped_fields = list_dropped_fields(item, &stored, item.replaces_status());
        Ok(State::Created)
    }

    /// Gives a PVC its data, by copying it or by binding the saved PersistentVolume. Does nothing for an item without a
    /// volume.
    async fn fill(&self, item: &mut Item, claim: &Value) -> Result<State, RestoreError> {
        match &item.volume {
            VolumePlan::None => {}
            VolumePlan::Copy | VolumePlan::Verify => {
                self.cluster.copy_data(item, claim, None).await?;
                let patch = json!({"metadata": {"uid": object::uid(claim), "labels": {trash::EVICTION: null}}});
                self.cluster.send(Request::Patch(Reference::from_object(claim), &patch)).await?;
            }
            VolumePlan::Rebind(volume) | VolumePlan::Create(volume) => {
                self.bind(item, claim, volume).await?;
            }
        }
        item.filled_claim_uid = item.is_claim().then(|| object::uid(claim).to_owned());
        Ok(State::Created)
    }

    /// Binds the `saved` PersistentVolume to a new claim, and creates the volume first if it is gone. The claim records
    /// the volume's name, so a repeated run uses the same one.
    async fn bind(&self, item: &Item, claim: &Value, saved: &Value) -> Result<(), RestoreError> {
        let name = read_volume_name(claim).unwrap_or_default();
        let reference = Reference::core("PersistentVolume", "", &name);
        let claim_ref = json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "namespace": object::namespace(claim), "name": object::name(claim), "uid": object::uid(claim),
        });
        if let Some(live) = get(self.cluster, reference).await? {
            if is_bound_to(&live, claim) {
                return Ok(());
            } else if let Some(holder) = read_claim_ref(&live)
                && !is_bound_to(&live, &item.original)
            {
                return Err(RestoreError::VolumeTaken(holder.name));
            } else if matches!(item.volume, VolumePlan::Rebind(_)) {
                let patch = json!({"metadata": {"resourceVersion": object::resource_version(&live)}, "spec": {"claimRef": claim_ref}});
                return self.cluster.send(Request::Patch(reference, &patch)).await.map(drop);
            }
            self.remover.wait_until_gone(&live).await?;
        }
        let mut volume = saved.clone();
        rewrite::clean_metadata(&mut volume);
        volume["metadata"]["name"] = json!(name);
        volume["spec"]["claimRef"] = claim_ref;
        self.cluster.copy_data(item, claim, Some(&mut volume)).await?;
        self.cluster.send(Request::Create { object: &volume, dry_run: false }).await.map(drop)
    }

    /// Completes the created items among the first `done` whose owners are no longer awaited: patches in their owner
    /// references with the new UIDs, and marks them as restored.
    async fn link_to_owners(&self, items: &mut [Item], done: usize) -> Result<(), RestoreError> {
        let by_uid: BTreeMap<&str, &Item> =
            items.iter().map(|item| (item.mark.uid.as_str(), item)).collect();
        let is_awaited = |uid: &str| {
            by_uid.get(uid).is_some_and(|owner| {
                matches!(
                    owner.state,
                    State::Planned | State::Replace | State::Failed(_) | State::Terminating
                )
            })
        };
        let mut owners = BTreeMap::new();
        let mut patches = Vec::new();
        for (index, item) in items[..done].iter().enumerate() {
            if item.state == State::Created
                && !object::owner_references(&item.original).any(|owner| is_awaited(owner.uid))
            {
                let references = self.resolve_owners(item, &by_uid, &mut owners).await?;
                patches.push((index, build_completion(item, references)));
            }
        }
        let requests: Vec<Request<'_>> = patches
            .iter()
            .map(|(index, patch)| {
                Request::Patch(Reference::from_object(&items[*index].object), patch)
            })
            .collect();
        for ((index, _), result) in patches.iter().zip(self.cluster.send_all(&requests).await) {
            let item = &mut items[*index];
            item.state = match result {
                // Its controller or operator has pruned it.
                Err(RestoreError::Rejected { code: 404, .. })
                    if item.is_history() || item.has_operator() =>
                {
                    State::Restored
                }
                result => to_state(result.map(|_| State::Restored))?,
            };
        }
        Ok(())
    }

    /// Returns an item's owner references with the new UIDs. `cache` has the owners that were read before.
    async fn resolve_owners<'i>(
        &self,
        item: &'i Item,
        by_uid: &BTreeMap<&str, &'i Item>,
        cache: &mut BTreeMap<Reference<'i>, Option<Value>>,
    ) -> Result<Vec<Value>, RestoreError> {
        let mut references = Vec::new();
        let saved: Vec<_> = object::owner_references(&item.original)
            .zip(object::list_at(&item.original, &["metadata", "ownerReferences"]))
            .collect();
        for (mut owner, reference) in saved {
            match by_uid.get(owner.uid) {
                Some(restored) => owner.name = object::name(&restored.object),
                // The owner of the original would treat a renamed copy as surplus.
                None if object::name(&item.object) != item.key.name => continue,
                None => {}
            }
            let name = refer_to_owner(item, &owner);
            if let std::collections::btree_map::Entry::Vacant(slot) = cache.entry(name) {
                slot.insert(get(self.cluster, name).await?);
            }
            if let Some(live) = cache[&name].as_ref().filter(|live| can_own(live, &owner)) {
                let mut reference = reference.clone();
                reference["name"] = json!(owner.name);
                reference["uid"] = json!(object::uid(live));
                references.push(reference);
            }
        }
        Ok(references)
    }
}

/// Sets the owner references, and the managed fields without which the next server-side apply would conflict.
fn build_completion(item: &Item, owners: Vec<Value>) -> Value {
    let mut metadata =
        json!({"annotations": {trash::RESTORED_FROM: item.mark.to_complete().to_string()}});
    if let Some(uid) = &item.filled_claim_uid {
        metadata["uid"] = json!(uid);
    }
    if !owners.is_empty() {
        metadata["ownerReferences"] = owners.into();
    }
    if let Some(managers) = item.original["metadata"].get("managedFields") {
        metadata["managedFields"] = managers.clone();
    }
    json!({"metadata": metadata})
}

/// Keeps workloads and the objects of operators from starting without their data.
fn block_dependents(earlier: &[Item], wave: &mut [Item]) {
    let missing: Vec<(ObjectKey, &Item)> = earlier
        .iter()
        .filter(|item| item.stage() == Stage::Data && item.is_unresolved())
        .map(|item| (item.new_key(), item))
        .collect();
    for item in wave.iter_mut().filter(|item| item.is_pending() && item.stage() >= Stage::Workloads)
    {
        if let Some((key, _)) = missing.iter().find(|(key, data)| waits_for(item, data, key)) {
            item.state = State::Failed(RestoreError::Blocked(key.to_string()));
        }
    }
}

/// Whether `item` must not be created while `data`, whose new key is `data_key`, is unresolved.
fn waits_for(item: &Item, data: &Item, data_key: &ObjectKey) -> bool {
    // The servers of extensions may be among the blocked workloads.
    if item.stage() == Stage::Extensions {
        return true;
    }
    data.key.namespace == item.key.namespace
        && (data.blocks_namespace()
            || item.stage() == Stage::Custom
            || workload::uses(&item.object, data_key))
}

/// Turns an error into the state of a failed item, unless it ends the run.
pub(crate) fn to_state(result: Result<State, RestoreError>) -> Result<State, RestoreError> {
    match result {
        Ok(_) | Err(RestoreError::Interrupted(_)) => result,
        Err(error) => Ok(State::Failed(error)),
    }
}
