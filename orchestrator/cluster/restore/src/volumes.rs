//! Plans where the data of a claim comes from, and whether an existing claim has it. Does no I/O.

use podium_types::kind::resources;
use podium_types::storage::{self, is_bound_to};
use podium_types::{ObjectKey, object, trash};
use podium_views::{ClaimSpec, ObjectReference, PersistentVolumeSpec, PhaseStatus, decode_lossy};
use serde_json::{Value, json};

use crate::compare::describe_obstacle;
use crate::item::is_terminating;
use crate::observe::Observation;
use crate::origin::RESTORED_EMPTY;
use crate::planted_bugs::{self, Bug};
use crate::select::{format_key, volume_key};
use crate::{
    Item, Mark, Objects, Options, Origin, RestoreError, Source, State, VolumePlan, rewrite,
};

const KEEPS_FILES: &str = "its volume keeps the files that it has here";

pub(crate) struct VolumePlanner<'a> {
    pub(crate) observed: &'a Observation,
    pub(crate) options: &'a Options,
    /// The claim's saved PersistentVolume.
    pub(crate) saved: Option<&'a Value>,
    /// Whether an empty volume may replace the claim's present one.
    pub(crate) is_given_up: bool,
}

impl VolumePlanner<'_> {
    /// Sets the volume plan and the state of a PVC that had a volume. If a PVC of that name exists, decides whether it
    /// already has the data, continues an earlier restore, or is in the way.
    pub(crate) fn plan(&self, item: &mut Item) {
        let data_source = self.find_data(item);
        let lost_on = self.find_machine_of_lost_data();
        let Some(live) = item.live.clone().filter(|live| !is_terminating(live)) else {
            // The claim is restored, so that the trash does not erase a disk that comes back.
            item.notes.extend(lost_on.map(|name| format!("its volume on {name} is lost")));
            return self.apply(item, data_source);
        };
        let was_restored_empty = object::annotation(&live, RESTORED_EMPTY).is_some();
        let is_from_restore = matches!(item.state, State::Created | State::Restored);
        match &data_source {
            Err(_) if self.is_given_up && !is_from_restore => {}
            // There is no data to restore, and none is required.
            Err(_) | Ok(VolumePlan::None) if self.options.empty_volumes || data_source.is_ok() => {
                if is_from_restore {
                    item.notes.push(KEEPS_FILES.to_owned());
                } else {
                    item.state = State::Skipped("it exists, and no data was requested for it");
                }
                return;
            }
            Err(RestoreError::NoData | RestoreError::ExternalData(_)) => {
                item.state = State::Failed(RestoreError::NoOtherData);
                return;
            }
            // The existing PVC is still bound to the original volume, whose data a backup cannot replace here.
            Ok(VolumePlan::Rebind(volume)) if is_bound_to(volume, &live) && !is_from_restore => {
                item.state = if self.options.source == Source::Trash {
                    State::Unchanged
                } else {
                    State::Failed(RestoreError::NoOtherData)
                };
                return;
            }
            _ => {}
        }
        if let Some(name) = lost_on.filter(|_| !is_from_restore) {
            item.state = State::Failed(RestoreError::LostData(name.to_owned()));
            return;
        }
        self.apply(item, data_source);
        if matches!(item.state, State::Failed(_)) {
            return;
        }
        let can_continue = self.can_continue(item, &live, is_from_restore);
        item.state = if is_from_restore && can_continue && !was_restored_empty {
            State::Created
        } else if planted_bugs::active(Bug::ExistingClaimIsAccepted) {
            State::Skipped("it exists")
        } else {
            describe_obstacle(item, &live)
        };
    }

    /// Returns the machine of a local volume in the trash, if it has left the cluster or no longer has the volume.
    fn find_machine_of_lost_data(&self) -> Option<&str> {
        let saved = self.saved.filter(|_| self.options.source == Source::Trash)?;
        let storage = self.observed.objects.get(&trash::find_storage(saved)?)?;
        let name = storage["spec"]["nodeName"].as_str()?;
        (has_phase(storage, "Lost") || self.observed.absent_nodes.contains(name)).then_some(name)
    }

    /// Whether the restore can go on with `live`, the claim that has the item's name. If pods may have used the volume
    /// of an earlier copy, changes the plan so that its files are only verified. `is_from_restore` means that an
    /// earlier run created `live` from this item.
    fn can_continue(&self, item: &mut Item, live: &Value, is_from_restore: bool) -> bool {
        if planted_bugs::active(Bug::OriginIsIgnored) {
            return true;
        }
        // The reservation has kept all pods away from a claim that was created under it.
        let reservation = self.observed.reservations.get(&item.new_key());
        let is_unused = reservation.is_some_and(|replaced_uid| replaced_uid != object::uid(live));
        let original_volume = read_volume_name(&item.original);
        let has_original_volume = read_volume_name(live) == original_volume;
        let wants_original_volume = read_volume_name(&item.object) == original_volume;
        match item.volume {
            VolumePlan::Copy
                if is_from_restore
                    && !is_unused
                    && (!self.options.replace || has_original_volume) =>
            {
                item.volume = VolumePlan::Verify;
                true
            }
            VolumePlan::Copy => is_unused,
            _ if wants_original_volume => has_original_volume,
            _ => is_unused && !has_original_volume,
        }
    }

    /// Adapts the claim to the source of its data, or fails the item if it has none.
    fn apply(&self, item: &mut Item, data: Result<VolumePlan, RestoreError>) {
        let claim = &mut item.object;
        match &data {
            Ok(VolumePlan::Create(volume) | VolumePlan::Rebind(volume)) => {
                claim["spec"]["volumeName"] =
                    json!(self.find_handle().map_or(object::name(volume), String::as_str));
                // A claim does not bind to a smaller volume, as it would have to if its expansion had not finished.
                if storage::requested(claim) > storage::capacity(volume) {
                    claim["spec"]["resources"]["requests"]["storage"] =
                        volume["spec"]["capacity"]["storage"].clone();
                    item.notes
                        .push("it has the size from before its unfinished expansion".to_owned());
                }
            }
            Ok(VolumePlan::Copy) => {
                object::set_label(claim, trash::EVICTION, Some("off"));
                if !self.has_static_volume(item) {
                    request_new_volume(&mut item.object);
                }
            }
            Ok(VolumePlan::None | VolumePlan::Verify) => {}
            Err(_) if self.options.empty_volumes => {
                request_new_volume(claim);
                object::set_annotation(claim, RESTORED_EMPTY, Some("true"));
                item.notes.push("its volume is new and empty".to_owned());
            }
            Err(error) => item.state = State::Failed(error.clone()),
        }
        item.volume = data.unwrap_or(VolumePlan::None);
    }

    /// Decides where the data of a claim comes from: a copy, its existing volume, or a volume that is created again.
    /// For an import with `empty_volumes`, [`RestoreError::NoData`] makes the caller request a new, empty volume.
    fn find_data(&self, item: &Item) -> Result<VolumePlan, RestoreError> {
        if is_unfinished_copy(&item.original) && object::name(&item.object) == item.key.name {
            return Err(RestoreError::UnfinishedCopy);
        }
        if self.options.source == Source::Import {
            return match (self.options.empty_volumes, self.has_static_volume(item)) {
                (false, _) => Ok(VolumePlan::Copy),
                (true, true) => Ok(VolumePlan::None),
                (true, false) => Err(RestoreError::NoData),
            };
        }
        let Some(saved) = self.saved else {
            // The claim of an unfinished restore names a volume that will never appear.
            let was_waiting =
                has_phase(&item.original, "Pending") && Mark::read(&item.original).is_none();
            return if was_waiting { Ok(VolumePlan::None) } else { Err(RestoreError::NoData) };
        };
        // The backup has the volume's data.
        if self.find_handle().is_some() {
            return Ok(VolumePlan::Create(saved.clone()));
        }
        let is_trash = self.options.source == Source::Trash;
        if !is_trash && (item.new_key() != item.key || !trash::is_retained(saved)) {
            return Err(RestoreError::NoData);
        }
        if let Some(volume) =
            self.observed.objects.get(&object::key_of(resources::PERSISTENT_VOLUMES, saved))
            && self.can_rebind(item, volume)?
        {
            return Ok(VolumePlan::Rebind(volume.clone()));
        }
        match trash::find_storage(saved) {
            Some(storage) if is_trash => self.check_storage(item, &storage)?,
            None if is_trash && trash::is_retained(saved) => {}
            // The cluster that made the backup may still use external storage.
            None if !is_trash => {
                return Err(RestoreError::ExternalData(object::name(saved).to_owned()));
            }
            Some(_) | None => return Err(RestoreError::NoData),
        }
        Ok(VolumePlan::Create(saved.clone()))
    }

    /// Whether the item's claim can be bound to its existing PersistentVolume. Fails if another claim has that volume.
    fn can_rebind(&self, item: &Item, volume: &Value) -> Result<bool, RestoreError> {
        if item.live.as_ref().is_some_and(|live| is_bound_to(volume, live) && !is_terminating(live))
        {
            return Ok(true);
        }
        if let Some(claim_ref) = read_claim_ref(volume) {
            let holder = claim_ref.to_claim_key();
            let is_held =
                self.observed.objects.get(&holder).is_some_and(|claim| is_bound_to(volume, claim));
            let is_released =
                is_bound_to(volume, &item.original) && (!is_held || holder == item.new_key());
            if !is_released {
                return Err(RestoreError::VolumeTaken(format!(
                    "{}/{}",
                    holder.namespace, holder.name
                )));
            }
        }
        Ok(trash::is_retained(volume) && !is_terminating(volume))
    }

    /// Checks that the Allotment or ReplicatedVolume with this key still has the data of the item's deletion.
    fn check_storage(&self, item: &Item, key: &ObjectKey) -> Result<(), RestoreError> {
        let storage = self
            .observed
            .objects
            .get(key)
            .filter(|storage| !is_terminating(storage))
            .ok_or(RestoreError::NoData)?;
        if object::label(storage, trash::VOLUME_LABEL).is_some_and(|claim| claim != item.mark.uid) {
            return Err(RestoreError::DeletedAgain(
                storage["spec"]["claim"].as_str().unwrap_or_default().to_owned(),
            ));
        }
        Ok(())
    }

    /// Returns the name of the volume that receives the data from a backup.
    fn find_handle(&self) -> Option<&String> {
        let (Source::Backup { handles, .. } | Source::Move { handles }) = &self.options.source
        else {
            return None;
        };
        handles.get(&trash::find_storage(self.saved?)?.name)
    }

    /// Whether an administrator has created the PersistentVolume of an imported claim.
    fn has_static_volume(&self, item: &Item) -> bool {
        let volume =
            volume_key(&item.key, &item.original).and_then(|key| self.observed.objects.get(&key));
        volume.is_some_and(|volume| object::annotation(volume, storage::PROVISIONED_BY).is_none())
    }
}

/// Completes the plan of a claim that had no volume. A volume that it has by now may have the files of an import's
/// rehearsal, or those of the application.
pub(crate) fn plan_unbound(item: &mut Item, options: &Options) {
    let is_bound = |live: &&Value| !is_terminating(live) && volume_key(&item.key, live).is_some();
    let Some(live) = item.live.as_ref().filter(is_bound) else { return };
    let origin = Mark::read(live).map(|mark| mark.origin);
    if options.source == Source::Import
        && !options.empty_volumes
        && matches!(origin, Some(Origin::Import { .. }))
    {
        item.state = State::Exists { origin, has_other_data: true };
    } else if matches!(options.source, Source::Backup { .. })
        && !options.empty_volumes
        && origin.is_none()
    {
        // The application would run on other data than the backup's.
        item.state = State::Failed(RestoreError::NoOtherData);
    } else if item.is_in_place() {
        item.notes.push(KEEPS_FILES.to_owned());
    }
}

pub(crate) fn read_volume_name(claim: &Value) -> Option<String> {
    decode_lossy::<ClaimSpec>(&claim["spec"]).volume_name
}

pub(crate) fn read_claim_ref(volume: &Value) -> Option<ObjectReference> {
    decode_lossy::<PersistentVolumeSpec>(&volume["spec"]).claim_ref
}

pub(crate) fn has_phase(volume_or_claim: &Value, phase: &str) -> bool {
    decode_lossy::<PhaseStatus>(&volume_or_claim["status"]).phase == phase
}

/// Checks that the object with this key fits its view, as do the PersistentVolume of a claim and its storage. Only then
/// may a plan rely on what it reads from them.
pub(crate) fn check_readable(
    objects: &Objects,
    key: &ObjectKey,
    version: &str,
) -> Result<(), RestoreError> {
    let Some(object) = objects.get(key) else { return Ok(()) };
    podium_views::check(&key.resource, object).map_err(|field| RestoreError::Unreadable {
        object: format!("the {version} {}", format_key(key)),
        field,
    })?;
    let storage =
        (key.resource == resources::PERSISTENT_VOLUMES).then(|| trash::find_storage(object));
    let backing = volume_key(key, object).or(storage.flatten());
    backing.map_or(Ok(()), |backing| check_readable(objects, &backing, version))
}

/// An import removes the label once the files are verified.
fn is_unfinished_copy(claim: &Value) -> bool {
    object::label(claim, trash::EVICTION).is_some()
        && Mark::read(claim)
            .is_some_and(|mark| !mark.is_complete && matches!(mark.origin, Origin::Import { .. }))
}

fn request_new_volume(claim: &mut Value) {
    rewrite::remove_fields(
        claim,
        "/spec",
        &["volumeName", "selector", "dataSource", "dataSourceRef"],
    );
    if claim["spec"]["storageClassName"] == "" {
        rewrite::remove_fields(claim, "/spec", &["storageClassName"]);
    }
}

/// Whether a deleted PersistentVolume still has its claim and its data. That is so if its finalizers were removed.
pub(crate) fn is_awaited_by_claim(observed: &Observation, volume: &Value) -> bool {
    let find = |key: &ObjectKey| observed.objects.get(key).filter(|live| !is_terminating(live));
    let claim = read_claim_ref(volume).and_then(|reference| find(&reference.to_claim_key()));
    claim.is_some_and(|claim| is_bound_to(volume, claim))
        && trash::find_storage(volume).is_none_or(|storage| find(&storage).is_some())
}

/// Returns the name of a claim's PersistentVolume if the claim's removal would erase its data, because neither the
/// reclaim policy nor the trash keeps it.
pub(crate) fn find_unprotected<'a>(observed: &'a Observation, key: &ObjectKey) -> Option<&'a str> {
    let claim = observed.objects.get(key)?;
    let volume = observed.objects.get(&volume_key(key, claim)?)?;
    if !is_bound_to(volume, claim)
        || trash::is_retained(volume)
        || trash_keeps_data(observed, claim, volume)
    {
        return None;
    }
    Some(object::name(volume))
}

/// Whether the trash keeps a volume's data when its claim is removed.
fn trash_keeps_data(observed: &Observation, claim: &Value, volume: &Value) -> bool {
    // The trash keeps only storage that Podium has provisioned on the machines' disks.
    let Some(storage_key) = trash::find_erased_storage(volume) else { return false };
    if !is_terminating(claim) {
        return true;
    }
    // The trash labels the storage when the claim's deletion begins. Storage without the label is not kept: the trash
    // may have been off at that time.
    let storage = observed.objects.get(&storage_key);
    storage.is_none_or(|storage| object::label(storage, trash::VOLUME_LABEL).is_some())
}
