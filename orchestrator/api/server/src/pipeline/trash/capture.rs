//! Copies an object to the trash, in the transaction that begins its deletion or that replaces it.

use std::sync::Arc;

use podium_store::{KEY_LIMIT_BYTES, Record, View};
use podium_types::kind::resources;
use podium_types::storage::{self, is_bound_to};
use podium_types::{ObjectKey, canonical, object, trash};
use serde_json::{Value, json};

use super::{ENTRIES, EntryHeader, Member, OBJECTS, find_entry, read_retention};
use crate::authentication::{MASTERS, User};
use crate::pipeline::write::PendingWrite;
use crate::pipeline::{Pipeline, Target};
use crate::planted_bugs::trash::{Bug, active};
use crate::registry::definition_key;
use crate::status::Status;
use crate::stored::parse;
use crate::stored_objects::lookup;

const ENTRY_ID_BYTES: std::ops::RangeInclusive<usize> = 8..=36;

/// A stored object that a request is about to remove or overwrite.
pub(in crate::pipeline) struct Capture<'a> {
    pub(in crate::pipeline) pipeline: &'a Pipeline,
    pub(in crate::pipeline) user: &'a User,
    pub(in crate::pipeline) target: &'a Target<'a>,
    pub(in crate::pipeline) record: &'a Record,
    pub(in crate::pipeline) stored: &'a Value,
    pub(in crate::pipeline) view: &'a View,
}

impl Capture<'_> {
    /// Copies a deleted object to the trash, into the entry of the deletion that caused it or into a new one. Skips
    /// objects that cannot be restored, or that a controller recreates.
    pub(in crate::pipeline) fn keep_deleted(&self, write: &mut PendingWrite) {
        let resource = self.target.resource.storage_resource();
        // History is kept only as part of the deletion that takes it along.
        let is_history = trash::is_history(resource, self.stored);
        if !(is_history || trash::is_restorable(resource, self.stored))
            || !self.is_first_deletion()
            || read_retention(self.view).is_zero()
        {
            return;
        }
        let uid = object::uid(self.stored);
        let has_data = self.is_claim() || *resource == resources::SECRETS;
        let has_volume = self.is_claim() && self.stored["spec"]["volumeName"].is_string();
        let is_recreated = object::controller_of(self.stored).is_some() && !has_data;
        let has_opted_out = self.is_claim() && self.has_opted_out();
        let entry = match find_cause(self.view, self.target, self.stored) {
            Some(entry) => entry,
            None if has_opted_out => return,
            // A bound PVC always gets an entry, whoever deletes it, so that its volume's data is kept.
            None if has_volume && !active(Bug::CollectedClaimIsErased) => uid.to_owned(),
            None if self.user.is_cluster() || is_recreated || is_history => return,
            None => uid.to_owned(),
        };
        let Some(key) = self.format_key(uid, &entry) else {
            return tracing::warn!(key = %self.record.key, "the object's name is too long for the trash");
        };
        write.put(key, self.record.value.clone());
        // The object starts a new entry, whose ID is its UID.
        if entry == uid {
            write.put(format!("{ENTRIES}{entry}").into(), json!(self.build_header()).to_string());
        }
        if has_opted_out {
            return;
        }
        // A claim that goes with its owner or its namespace is part of a real deletion.
        let source = (self.is_claim() && entry == uid)
            .then(|| {
                trash::find_clone_source(self.stored, self.pipeline.now().wall, lookup(self.view))
            })
            .flatten();
        self.keep_volume(&entry, source.as_ref().map(object::uid), write);
    }

    /// Whether the claim has opted out of the trash, or else its class.
    fn has_opted_out(&self) -> bool {
        if object::annotation(self.stored, trash::RETENTION).is_some() {
            return trash::has_opted_out(self.stored);
        }
        let class = ObjectKey::new(resources::STORAGE_CLASSES, "", storage::class_of(self.stored));
        lookup(self.view)(&class).is_some_and(|class| trash::has_opted_out(&class))
    }

    /// Copies an object that a restore deletes into the trash entry with the ID `entry`. Fails if the object, or the
    /// data of a PVC's volume, cannot be kept.
    pub(in crate::pipeline) fn keep_replaced(
        &self,
        entry: &str,
        write: &mut PendingWrite,
    ) -> Result<(), Status> {
        if !self.is_first_deletion() {
            return Ok(());
        }
        let key = self.open_entry(object::uid(self.stored), entry, write)?;
        write.put(key, self.record.value.clone());
        let Some((_, volume)) = self.find_volume() else { return Ok(()) };
        let mut members = self.view.range(OBJECTS).filter_map(Member::read);
        if members.any(|member| member.entry == entry && *member.storage_key == *self.record.key) {
            return Err(self.refuse("the trash entry already has a claim with this name"));
        }
        if !trash::is_retained(&volume) && trash::find_erased_storage(&volume).is_none() {
            return Err(self.refuse("the trash cannot keep the data of its volume"));
        }
        self.keep_volume(entry, None, write);
        Ok(())
    }

    /// Keeps the version that a restore overwrites, or fails. The copy gets its own UID, because the object lives on.
    pub(in crate::pipeline) fn keep_overwritten(
        &self,
        entry: &str,
        write: &mut PendingWrite,
    ) -> Result<(), Status> {
        // Release 0.3.0 lists only entries whose ID is the UID of a member.
        let uid = if find_entry(self.view, entry).is_none() {
            entry.to_owned()
        } else {
            self.pipeline.new_uid()
        };
        let key = self.open_entry(&uid, entry, write)?;
        let mut copy = self.stored.clone();
        object::set_metadata(&mut copy, "uid", Some(uid.into()));
        object::set_resource_version(&mut copy, None);
        write.put(key, canonical::encode(&copy));
        Ok(())
    }

    /// Creates the entry of a restore if need be, and returns the object's key in it.
    fn open_entry(
        &self,
        uid: &str,
        entry: &str,
        write: &mut PendingWrite,
    ) -> Result<Arc<str>, Status> {
        if !self.user.is_in_group(MASTERS) {
            return Err(
                self.refuse(&format!("{} needs the group {MASTERS}", trash::ENTRY_PARAMETER))
            );
        }
        if !ENTRY_ID_BYTES.contains(&entry.len())
            || !entry.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
        {
            return Err(Status::bad_request(format!(
                "{} must have 8 to 36 hexadecimal digits or dashes",
                trash::ENTRY_PARAMETER
            )));
        }
        if read_retention(self.view).is_zero() {
            return Err(self.refuse("the trash is off"));
        }
        let header = EntryHeader { replaced: true, ..self.build_header() };
        let header_key = format!("{ENTRIES}{entry}");
        if self.view.get(&header_key).is_none() {
            write.put(header_key.into(), json!(header).to_string());
        }
        self.format_key(uid, entry).ok_or_else(|| self.refuse("its name is too long for the trash"))
    }

    fn refuse(&self, reason: &str) -> Status {
        Status::forbidden(&self.target.resource.names, self.target.name, reason)
    }

    fn is_claim(&self) -> bool {
        *self.target.resource.storage_resource() == resources::PERSISTENT_VOLUME_CLAIMS
    }

    fn is_first_deletion(&self) -> bool {
        let uid = object::uid(self.stored);
        !uid.is_empty()
            && object::deletion_timestamp(self.stored).is_none()
            && find_entry(self.view, uid).is_none()
    }

    fn format_key(&self, uid: &str, entry: &str) -> Option<Arc<str>> {
        let key = format!("{OBJECTS}{uid}/{entry}{}", self.record.key);
        (key.len() <= KEY_LIMIT_BYTES).then(|| key.into())
    }

    fn build_header(&self) -> EntryHeader {
        EntryHeader {
            user: self.user.name.clone(),
            time: self.pipeline.now().wall.as_second(),
            retention: read_retention(self.view).as_secs(),
            ..EntryHeader::default()
        }
    }

    fn find_volume(&self) -> Option<(&Arc<Record>, Value)> {
        let name = object::str_at(self.stored, &["spec", "volumeName"])?;
        let record = self
            .view
            .get(&ObjectKey::new(resources::PERSISTENT_VOLUMES, "", name).storage_key())?;
        let volume = parse(record);
        (self.is_claim() && is_bound_to(&volume, self.stored)).then_some((record, volume))
    }

    /// Copies a claim's PersistentVolume, and labels its storage so that the reclaim policy does not erase it. The
    /// storage is the Allotment or ReplicatedVolume behind it. `None` only means that there was nothing more to keep.
    fn keep_volume(
        &self,
        entry: &str,
        source_uid: Option<&str>,
        write: &mut PendingWrite,
    ) -> Option<()> {
        let (record, volume) = self.find_volume()?;
        write.guard_unchanged(record);
        write.put(
            format!("{OBJECTS}{}/{entry}{}", object::uid(&volume), record.key).into(),
            record.value.clone(),
        );

        let record = self.view.get(&trash::find_erased_storage(&volume)?.storage_key())?;
        let mut storage = Some(parse(record)).filter(Value::is_object)?;
        object::set_label(&mut storage, trash::VOLUME_LABEL, Some(object::uid(self.stored)));
        object::set_annotation(
            &mut storage,
            trash::VOLUME_DELETED_AT,
            Some(&self.pipeline.now().micro_time()),
        );
        object::set_annotation(&mut storage, trash::CLONE_OF, source_uid);
        write.guard_unchanged(record);
        write.put(record.key.clone(), canonical::encode(&storage));
        Some(())
    }
}

/// Returns the entry of the deletion that takes this object along: that of its namespace, its CRD or an owner.
fn find_cause(view: &View, target: &Target<'_>, stored: &Value) -> Option<String> {
    let containers = [
        ObjectKey::of_namespace(target.namespace).storage_key(),
        definition_key(target.resource.storage_resource()),
    ];
    let of_container = containers.iter().find_map(|key| {
        let record = view.get(key)?;
        memchr::memmem::find(&record.value, b"\"deletionTimestamp\":\"")?;
        find_entry(view, object::uid(&parse(record)))
    });
    of_container
        .or_else(|| object::owner_references(stored).find_map(|owner| find_entry(view, owner.uid)))
}
