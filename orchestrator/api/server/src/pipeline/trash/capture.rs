//! Copies an object to the trash in the transaction that begins its deletion.

use podium_store::{KEY_LIMIT_BYTES, Record, View};
use podium_types::kind::resources;
use podium_types::storage::{PROVISIONED_BY, is_bound_to};
use podium_types::{ObjectKey, canonical, object, trash};
use serde_json::{Value, json};

use super::{ENTRIES, EntryHeader, OBJECTS, find_entry, read_retention};
use crate::authentication::User;
use crate::pipeline::write::PendingWrite;
use crate::pipeline::{Pipeline, Target};
use crate::registry::definition_key;
use crate::stored::parse;

impl Pipeline {
    pub(in crate::pipeline) fn copy_to_trash(
        &self,
        user: &User,
        target: &Target<'_>,
        (record, stored): (&Record, &Value),
        view: &View,
        write: &mut PendingWrite,
    ) {
        let resource = target.resource.stored_as();
        let uid = object::uid(stored);
        let is_first_request = !uid.is_empty() && object::deletion_timestamp(stored).is_none();
        if !is_first_request
            || !trash::is_restorable(resource, stored)
            || read_retention(view).is_zero()
            || find_entry(view, uid).is_some()
        {
            return;
        }
        let has_data = [resources::PERSISTENT_VOLUME_CLAIMS, resources::SECRETS].contains(resource);
        let is_recreated = object::controller_of(stored).is_some() && !has_data;
        let entry = match find_cause(view, target, stored) {
            Some(entry) => entry,
            None if *resource == resources::PERSISTENT_VOLUME_CLAIMS
                && stored["spec"]["volumeName"].is_string() =>
            {
                uid.to_owned()
            }
            None if user.is_cluster() || is_recreated => return,
            None => uid.to_owned(),
        };
        let key = format!("{OBJECTS}{uid}/{entry}{}", record.key);
        if key.len() > KEY_LIMIT_BYTES {
            return tracing::warn!(key = %record.key, "the object's name is too long for the trash");
        }
        write.put(key.into(), record.value.clone());
        if entry == uid {
            let header = EntryHeader {
                user: user.name.clone(),
                time: self.now().wall.as_second(),
                retention: read_retention(view).as_secs(),
                ..EntryHeader::default()
            };
            write.put(format!("{ENTRIES}{entry}").into(), json!(header).to_string());
        }
        if *resource == resources::PERSISTENT_VOLUME_CLAIMS {
            self.keep_volume(stored, &entry, view, write);
        }
    }

    /// Copies a claim's PersistentVolume, and labels its storage so that the reclaim policy does not erase it.
    fn keep_volume(
        &self,
        claim: &Value,
        entry: &str,
        view: &View,
        write: &mut PendingWrite,
    ) -> Option<()> {
        let name = object::str_at(claim, &["spec", "volumeName"])?;
        let record =
            view.get(&ObjectKey::new(resources::PERSISTENT_VOLUMES, "", name).storage_key())?;
        let volume = Some(parse(record)).filter(|volume| is_bound_to(volume, claim))?;
        write.guard_unchanged(record);
        write.put(
            format!("{OBJECTS}{}/{entry}{}", object::uid(&volume), record.key).into(),
            record.value.clone(),
        );

        let record = view.get(&find_erased_storage(&volume)?.storage_key())?;
        let mut storage = Some(parse(record)).filter(Value::is_object)?;
        object::set_label(&mut storage, trash::VOLUME_LABEL, Some(object::uid(claim)));
        object::set_annotation(
            &mut storage,
            trash::VOLUME_DELETED_AT,
            Some(&self.now().micro_time()),
        );
        write.guard_unchanged(record);
        write.put(record.key.clone(), canonical::encode(&storage));
        Some(())
    }
}

/// Returns the storage on the machines' disks that the reclaim policy of a PersistentVolume erases.
pub(super) fn find_erased_storage(volume: &Value) -> Option<ObjectKey> {
    let is_erased = volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
        && object::annotation(volume, PROVISIONED_BY).is_some();
    trash::find_storage(volume).filter(|storage| is_erased && storage.name == object::name(volume))
}

/// Returns the entry of the deletion that takes this object along: that of its namespace, its CRD or an owner.
fn find_cause(view: &View, target: &Target<'_>, stored: &Value) -> Option<String> {
    let containers = [
        ObjectKey::of_namespace(target.namespace).storage_key(),
        definition_key(target.resource.stored_as()),
    ];
    let of_container = containers.iter().find_map(|key| {
        let record = view.get(key)?;
        memchr::memmem::find(&record.value, b"\"deletionTimestamp\":\"")?;
        find_entry(view, object::uid(&parse(record)))
    });
    of_container
        .or_else(|| object::owner_references(stored).find_map(|owner| find_entry(view, owner.uid)))
}
