//! The trash: copies of deleted objects, outside `/registry/` and therefore invisible to the Kubernetes API.
//!
//! An *entry* is one deletion that a user requested, with everything that it took along. Its ID is the UID of the
//! deleted object. All that one restore replaces is an entry too, with an ID that the client chooses.
//!
//! ```text
//!   /trash/entries/ID                        who deleted it, and when
//!   /trash/objects/UID/ID/registry/…         an object, as it was stored before its deletion began
//! ```
//!
//! An object is copied by the transaction that begins its deletion ([`capture`]), so power loss cannot separate the
//! two. An entry is removed header first ([`eviction`]), so one with a header is complete unless the header says
//! otherwise. One that holds a volume is removed only by its [`expiry`] or by a purge. Restoring is the client's job,
//! and uses ordinary requests.

mod capture;
mod eviction;
mod expiry;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use podium_store::{Record, View};
use podium_types::kind::resources;
use podium_types::{ObjectKey, namespace, object, trash};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Pipeline;
use crate::registry::definition_key;
use crate::status::Status;
use crate::stored::parse;
use crate::stored_objects::lookup;

pub(super) use capture::Capture;
pub use expiry::TrashTimers;

const ROOT: &str = "/trash/";
const ENTRIES: &str = "/trash/entries/";
const OBJECTS: &str = "/trash/objects/";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct EntryHeader {
    user: String,
    /// Unix time in seconds.
    time: i64,
    /// The longest retention since the deletion, in seconds. It is 0 in an entry of 0.3.0.
    #[serde(default)]
    retention: u64,
    /// The seconds for which leaders have kept the entry's volumes since their release.
    #[serde(default)]
    kept: u64,
    /// Whether objects were removed, because the store needed their space.
    #[serde(default)]
    partial: bool,
    /// Whether a restore has replaced the objects.
    #[serde(default)]
    replaced: bool,
}

/// An object in the trash.
struct Member<'a> {
    uid: &'a str,
    entry: &'a str,
    /// The key that the object had in the store.
    storage_key: &'a str,
    record: &'a Arc<Record>,
}

impl<'a> Member<'a> {
    fn read(record: &'a Arc<Record>) -> Option<Self> {
        let (uid, rest) = record.key.strip_prefix(OBJECTS)?.split_once('/')?;
        let (entry, storage_key) = rest.split_at(rest.find('/')?);
        Some(Self { uid, entry, storage_key, record })
    }

    /// Whether restoring the entry's volumes may need this object.
    fn is_essential(&self) -> bool {
        // The prefix also matches claims.
        self.uid == self.entry || self.storage_key.starts_with("/registry/core/persistentvolume")
    }
}

struct Entry<'a> {
    id: &'a str,
    /// `None` if the entry's removal was interrupted.
    header: Option<&'a Arc<Record>>,
    members: Vec<Member<'a>>,
    /// Whether a volume's data is kept for one of its claims.
    has_volume: bool,
    /// Whether that claim was a temporary clone.
    is_temporary: bool,
}

impl Entry<'_> {
    fn records(&self) -> impl Iterator<Item = &Arc<Record>> {
        self.header.into_iter().chain(self.members.iter().map(|member| member.record))
    }

    /// The records that give way to writes.
    fn list_evictable(&self) -> Vec<&Arc<Record>> {
        if !self.has_volume {
            return self.records().collect();
        }
        self.members
            .iter()
            .filter(|member| !member.is_essential())
            .map(|member| member.record)
            .collect()
    }

    fn evictable_bytes(&self) -> u64 {
        self.list_evictable().into_iter().map(measure).sum()
    }

    fn read_header(&self) -> Option<EntryHeader> {
        serde_json::from_slice(&self.header?.value).ok()
    }

    /// Returns the entry as it appears in the list of the trash.
    fn describe(&self) -> Value {
        let header = self.read_header();
        let root =
            self.members.iter().find(|member| member.uid == self.id).or(self.members.first());
        json!({
            "id": self.id,
            "deletedBy": header.as_ref().map(|header| &header.user),
            "deletedAt": header.as_ref().and_then(|header| Timestamp::from_second(header.time).ok()),
            "partial": header.as_ref().is_some_and(|header| header.partial),
            "replaced": header.as_ref().is_some_and(|header| header.replaced),
            "temporary": self.is_temporary,
            "key": root.map(|member| member.storage_key),
            "objects": self.members.iter().map(|member| member.storage_key).collect::<Value>(),
        })
    }

    /// Returns the entry's objects by store key.
    fn read_objects(&self) -> Value {
        self.members.iter().map(|member| (member.storage_key, parse(member.record))).collect()
    }
}

fn measure(record: &Arc<Record>) -> u64 {
    (record.key.len() + record.value.len()) as u64
}

/// Returns the space in the store that the trash gives up for a write.
pub(super) fn measure_evictable(view: &View) -> u64 {
    let has_claim =
        view.range(OBJECTS).any(|record| record.key.contains("/persistentvolumeclaims/"));
    if !has_claim {
        return view.range(ROOT).map(measure).sum();
    }
    list_entries(view).iter().map(Entry::evictable_bytes).sum()
}

/// An Allotment or ReplicatedVolume that is kept for a deleted claim.
struct KeptVolume {
    key: ObjectKey,
    revision: String,
    claim_uid: String,
    object: Value,
}

fn list_kept_volumes(view: &View) -> Vec<KeptVolume> {
    let prefixes = [resources::ALLOTMENTS, resources::REPLICATED_VOLUMES]
        .map(|resource| ObjectKey::prefix(&resource, None));
    let records = prefixes.iter().flat_map(|prefix| view.range(prefix));
    let labelled = records.filter_map(|record| read_kept_volume(record));
    labelled.filter(|volume| object::deletion_timestamp(&volume.object).is_none()).collect()
}

/// Parses an Allotment or ReplicatedVolume if it is labelled with a deleted claim.
fn read_kept_volume(record: &Record) -> Option<KeptVolume> {
    // The search avoids parsing unlabelled objects.
    memchr::memmem::find(&record.value, trash::VOLUME_LABEL.as_bytes())?;
    let object = parse(record);
    let claim_uid = object::label(&object, trash::VOLUME_LABEL)?.to_owned();
    Some(KeptVolume {
        key: ObjectKey::parse(&record.key)?,
        revision: record.mod_revision.to_string(),
        claim_uid,
        object,
    })
}

/// Returns the entries, oldest first. An entry is one deletion in the trash, and its members are the objects that it
/// took along.
fn list_entries(view: &View) -> Vec<Entry<'_>> {
    let mut members = BTreeMap::<&str, Vec<Member<'_>>>::new();
    for member in view.range(OBJECTS).filter_map(Member::read) {
        members.entry(member.entry).or_default().push(member);
    }
    let volumes = list_kept_volumes(view);
    let with_volume: BTreeSet<String> =
        volumes.iter().filter_map(|volume| find_entry(view, &volume.claim_uid)).collect();
    let clones = volumes
        .iter()
        .filter(|volume| object::annotation(&volume.object, trash::CLONE_OF).is_some());
    let temporary: BTreeSet<&str> = clones.map(|volume| volume.claim_uid.as_str()).collect();
    let build_entry = |(id, members)| Entry {
        id,
        header: view.get(&format!("{ENTRIES}{id}")),
        members,
        has_volume: with_volume.contains(id),
        is_temporary: temporary.contains(id),
    };
    let mut entries: Vec<Entry<'_>> = members.into_iter().map(build_entry).collect();
    entries.sort_by_key(|entry| entry.header.map(|header| header.create_revision));
    entries
}

/// Returns the ID of the entry that has the object with this UID.
fn find_entry(view: &View, uid: &str) -> Option<String> {
    let prefix = format!("{OBJECTS}{uid}/");
    let member = view.range(&prefix).find_map(Member::read)?;
    Some(member.entry.to_owned())
}

/// Returns the retention, which is zero if the trash is off.
fn read_retention(view: &View) -> Duration {
    let system = lookup(view)(&ObjectKey::of_namespace(namespace::SYSTEM)).unwrap_or_default();
    object::annotation(&system, trash::RETENTION)
        .and_then(trash::parse_retention)
        .unwrap_or_default()
}

impl Pipeline {
    /// Lists the entries, newest first, with the keys of their objects. The caller authorizes the request.
    pub async fn list_trash(&self) -> Result<Value, Status> {
        let view = self.view().await?;
        let entries: Value = list_entries(&view)
            .iter()
            .rev()
            .filter(|entry| entry.header.is_some())
            .map(Entry::describe)
            .collect();
        Ok(json!({"retentionSeconds": read_retention(&view).as_secs(), "entries": entries}))
    }

    /// Returns an entry's `objects` by store key. While the deletion is in progress, `waitsFor` names a remaining
    /// object instead.
    pub async fn read_trash(&self, id: &str) -> Result<Value, Status> {
        let mut contents = self.read_trash_contents(&[id]).await?;
        Ok(match contents["waitsFor"].take() {
            Value::Null => json!({"objects": contents["entries"][id].take()}),
            remaining => json!({"waitsFor": remaining}),
        })
    }

    /// Returns the objects that these `entries` have so far. `waitsFor` names an object whose deletion has not
    /// finished, and `missing` one that has yet to reach the trash.
    pub async fn read_trash_contents(&self, ids: &[&str]) -> Result<Value, Status> {
        let view = self.view().await?;
        let mut ids: BTreeSet<&str> = ids.iter().copied().collect();
        let mut entries = list_entries(&view);
        entries.retain(|entry| entry.header.is_some() && ids.remove(entry.id));
        if let Some(id) = ids.first() {
            return Err(Status::path_not_found(format!("the trash has no entry {id:?}")));
        }
        let missing = find_undeleted_content(&view, &entries)
            .or_else(|| find_uncollected_dependent(&view, &entries))
            .map(|key| key.to_string());
        let terminating = entries
            .iter()
            .find_map(|entry| find_terminating(&view, entry))
            .map(|key| key.to_string());
        let mut contents = json!({"waitsFor": terminating.or(missing.clone()), "missing": missing});
        contents["entries"] =
            entries.iter().map(|entry| (entry.id, entry.read_objects())).collect();
        Ok(contents)
    }
}

/// Finds an object that the deletion of its namespace or CRD has yet to reach. An entry is one deletion in the trash,
/// and its members are the objects that it took along.
fn find_undeleted_content(view: &View, entries: &[Entry<'_>]) -> Option<ObjectKey> {
    let members = entries.iter().flat_map(|entry| &entry.members);
    // The root of an entry is the object whose deletion was requested. Select those that still exist.
    let roots = members.filter(|member| {
        member.uid == member.entry
            && view
                .get(member.storage_key)
                .is_some_and(|live| object::uid(&parse(live)) == member.uid)
    });
    let terminating: BTreeSet<&str> = roots.map(|member| member.storage_key).collect();
    if terminating.is_empty() {
        return None;
    }
    view.range("/registry/").find_map(|record| {
        let key = ObjectKey::parse(&record.key)?;
        let containers =
            [ObjectKey::of_namespace(&key.namespace).storage_key(), definition_key(&key.resource)];
        let is_content =
            containers.iter().any(|container| terminating.contains(container.as_str()));
        (is_content && object::deletion_timestamp(&parse(record)).is_none()).then_some(key)
    })
}

fn find_terminating(view: &View, entry: &Entry<'_>) -> Option<ObjectKey> {
    entry.members.iter().find_map(|member| {
        let live = parse(view.get(member.storage_key)?);
        let key = ObjectKey::parse(member.storage_key)?;
        let is_reclaimed = key.resource == resources::PERSISTENT_VOLUMES
            && trash::find_erased_storage(&live).is_some();
        let is_terminating = is_reclaimed || object::deletion_timestamp(&live).is_some();
        (object::uid(&live) == member.uid && is_terminating).then_some(key)
    })
}

/// Finds an object that the garbage collector has yet to process. Such an object has an owner in one of these trash
/// entries, and is not yet terminating.
fn find_uncollected_dependent(view: &View, entries: &[Entry<'_>]) -> Option<ObjectKey> {
    let members = entries.iter().flat_map(|entry| &entry.members);
    // A retained PersistentVolume is copied with its claim, but not deleted.
    let deleted = members
        .filter(|member| !member.storage_key.starts_with("/registry/core/persistentvolumes/"));
    let uids: BTreeSet<&str> = deleted.map(|member| member.uid).collect();
    let finder = memchr::memmem::Finder::new("\"ownerReferences\"");
    let dependent = view
        .range("/registry/")
        .filter(|record| finder.find(&record.value).is_some())
        .find(|record| {
            let object = parse(record);
            object::deletion_timestamp(&object).is_none()
                && object::owner_references(&object).any(|owner| uids.contains(owner.uid))
        })?;
    ObjectKey::parse(&dependent.key)
}

#[cfg(test)]
mod tests {
    #[test]
    fn trash_entry_format_matches_its_fixtures() {
        podium_formats::Format::new("trash-entry", 3).json::<super::EntryHeader>("header").check();
    }
}
