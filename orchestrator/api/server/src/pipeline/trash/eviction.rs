//! Removes entries from the trash: when they expire, when the store needs their space, and on request.

use std::collections::BTreeSet;
use std::sync::Arc;

use podium_store::{Guard, Operation, Outcome, Record, Transaction, TransactionId, View};
use podium_types::kind::resources;
use podium_types::{EventRecord, ObjectKey, Regarding, Severity, object};
use serde_json::json;

use super::expiry::{TrashTimers, Verdict};
use super::{
    ENTRIES, Entry, EntryHeader, KeptVolume, find_entry, list_entries, list_kept_volumes,
    measure_evictable, read_retention,
};
use crate::authentication::User;
use crate::pipeline::{DeleteOptions, Pipeline, WriteOptions};
use crate::status::Status;

const DELETES_PER_TRANSACTION: usize = 512;

impl Pipeline {
    /// Removes expired entries, shrinks the trash to its limit, and erases the volumes of removed entries. The leader
    /// calls it periodically.
    pub async fn sweep_trash(&self, timers: &mut TrashTimers) -> Result<(), Status> {
        let view = self.store.local();
        let entries = list_entries(&view);
        timers.retain(&entries);
        if !entries.is_empty() {
            let retention = read_retention(&view).as_secs();
            let mut expired = Vec::new();
            for entry in entries {
                match timers.check_expiry(&view, &entry, retention, self.now()) {
                    Verdict::Keep => {}
                    // After a conflict, the next sweep tries again.
                    Verdict::Update(header) => drop(self.write_header(&entry, &header).await?),
                    Verdict::Remove => expired.push(entry),
                }
            }
            self.remove_entries(&expired).await?;
            self.shrink_trash(&self.store.local()).await?;
        }
        self.erase_volumes(&self.store.local()).await
    }

    /// Evicts entries until the store is below seven eighths of its quota, and the entries without volumes take at most
    /// a quarter.
    async fn shrink_trash(&self, view: &View) -> Result<(), Status> {
        let quota = self.store_quota();
        let entries = list_entries(view);
        let plain_bytes: u64 =
            entries.iter().filter(|entry| !entry.has_volume).map(Entry::evictable_bytes).sum();
        // The store's alarm starts at nine tenths of the quota.
        let store_excess = (view.bytes() as u64).saturating_sub(quota.saturating_sub(quota / 8));
        let trash_excess = plain_bytes.saturating_sub(quota / 4);
        self.evict(select_evicted(entries, store_excess.max(trash_excess), quota)).await
    }

    /// Removes the entries with these comma-separated IDs, or all, and returns their number. The caller authorizes the
    /// request.
    pub async fn purge_trash(&self, ids: Option<&str>) -> Result<usize, Status> {
        let view = self.view().await?;
        let mut entries = list_entries(&view);
        if let Some(ids) = ids {
            let ids: BTreeSet<&str> = ids.split(',').collect();
            entries.retain(|entry| ids.contains(entry.id));
        }
        self.remove_entries(&entries).await?;
        self.erase_volumes(&self.view().await?).await?;
        Ok(entries.len())
    }

    /// Removes entries so that the operations fit below `limit`. Returns false, and removes none, if they would not fit
    /// anyway.
    pub(in crate::pipeline) async fn make_room(
        &self,
        view: &View,
        operations: &[Operation],
        limit: u64,
    ) -> Result<bool, Status> {
        let trash_bytes = measure_evictable(view);
        if !view.has_room_for(operations, limit.saturating_add(trash_bytes)) {
            return Ok(false);
        }
        let quota = self.store_quota();
        // Freeing more than one write needs saves the following writes from scanning the trash.
        let step = (quota / 256).max(1);
        let mut excess = step;
        while !view.has_room_for(operations, limit.saturating_add(excess)) {
            excess = excess.saturating_add(step);
        }
        self.evict(select_evicted(list_entries(view), excess, quota)).await?;
        Ok(true)
    }

    /// Frees the space of these entries. One with a volume is marked as partial, and keeps what restoring the volume
    /// needs.
    async fn evict(&self, entries: Vec<Entry<'_>>) -> Result<(), Status> {
        let mut records = Vec::new();
        for entry in &entries {
            if entry.has_volume {
                let header =
                    EntryHeader { partial: true, ..entry.read_header().unwrap_or_default() };
                if !matches!(self.write_header(entry, &header).await?, Outcome::Committed { .. }) {
                    continue;
                }
                tracing::warn!(
                    entry = entry.id,
                    "the store is nearly full, so the trash keeps only the volumes of this deletion"
                );
            }
            records.extend(entry.list_evictable());
        }
        self.remove_records(&records).await
    }

    /// Replaces an entry's header, provided that the entry's first record is unchanged. That record is the old header,
    /// or else one of the entry's objects.
    async fn write_header(
        &self,
        entry: &Entry<'_>,
        header: &EntryHeader,
    ) -> Result<Outcome, Status> {
        let key: Arc<str> = format!("{ENTRIES}{}", entry.id).into();
        // An entry without a header may be in the middle of a purge.
        let guards = entry
            .records()
            .take(1)
            .map(|record| Guard::At(record.key.clone(), record.mod_revision))
            .collect();
        self.submit_to_trash(
            guards,
            vec![Operation::Put { key, value: json!(header).to_string().into() }],
        )
        .await
    }

    /// Removes entries from the trash, each with its header first. Its PVCs follow at once, so that the next sweep
    /// finishes an interrupted removal.
    async fn remove_entries(&self, entries: &[Entry<'_>]) -> Result<(), Status> {
        let mut records = Vec::new();
        for entry in entries {
            let (essential, others): (Vec<_>, Vec<_>) =
                entry.members.iter().partition(|member| member.is_essential());
            records.extend(entry.header);
            records.extend(essential.into_iter().chain(others).map(|member| member.record));
        }
        self.remove_records(&records).await
    }

    async fn remove_records(&self, records: &[&Arc<Record>]) -> Result<(), Status> {
        for batch in records.chunks(DELETES_PER_TRANSACTION) {
            let deletions =
                batch.iter().map(|record| Operation::Delete { key: record.key.clone() }).collect();
            self.submit_to_trash(Vec::new(), deletions).await?;
        }
        Ok(())
    }

    async fn submit_to_trash(
        &self,
        guards: Vec<Guard>,
        operations: Vec<Operation>,
    ) -> Result<Outcome, Status> {
        let transaction = Transaction { id: TransactionId(self.ids.random()), guards, operations };
        self.store.submit(transaction).await.map_err(|error| Status::from_store(&error))
    }

    /// Deletes the kept volumes whose claims have left the trash without being restored.
    async fn erase_volumes(&self, view: &View) -> Result<(), Status> {
        let mut volumes = list_kept_volumes(view);
        volumes.retain(|volume| is_abandoned(view, volume));
        for volume in volumes {
            let options = DeleteOptions {
                resource_version: Some(volume.revision.clone()),
                ..DeleteOptions::default()
            };
            match self.delete(&User::system("trash"), &self.target(&volume.key)?, &options).await {
                Ok(_) => {
                    if let Err(status) = Box::pin(self.report_erasure(volume)).await {
                        tracing::warn!(
                            message = status.message,
                            "cannot report the erasure of a volume"
                        );
                    }
                }
                // The next sweep looks at a changed volume again.
                Err(status) if [404, 409].contains(&status.code) => {}
                Err(status) => return Err(status),
            }
        }
        Ok(())
    }

    /// Creates the Event that announces the erasure of a deleted claim's data.
    async fn report_erasure(
        &self,
        KeptVolume { key, object: storage, .. }: KeptVolume,
    ) -> Result<(), Status> {
        let read = |path: &[&str]| object::str_at(&storage, path).unwrap_or_default().to_owned();
        let event = EventRecord {
            regarding: Regarding {
                key,
                api_version: read(&["apiVersion"]),
                kind: read(&["kind"]),
                uid: read(&["metadata", "uid"]),
                resource_version: String::new(),
                field_path: String::new(),
            },
            severity: Severity::Normal,
            reason: "TrashErased".to_owned(),
            message: format!(
                "Erasing the data of the deleted claim {}, which has expired or was purged",
                read(&["spec", "claim"])
            ),
            action: "Erasing",
            component: "trash",
        };
        if let podium_types::Step::Create { resource, object } = event.record(None, self.now()) {
            let key = object::key_of(resource, &object);
            self.create(
                &User::system("trash"),
                &self.target(&key)?,
                object.into(),
                &WriteOptions::default(),
            )
            .await?;
        }
        Ok(())
    }
}

/// Selects the oldest entries that add up to `bytes`. Entries of a single object go first while they take more than a
/// 32nd of the quota, so that routine deletions do not push out a namespace. Entries with a volume go last.
fn select_evicted(mut entries: Vec<Entry<'_>>, mut bytes: u64, quota: u64) -> Vec<Entry<'_>> {
    entries.retain(|entry| !entry.has_volume || entry.evictable_bytes() > 0);
    entries.sort_by_key(|entry| entry.has_volume);
    let is_single = |entry: &Entry<'_>| entry.members.len() == 1;
    let mut single_bytes: u64 =
        entries.iter().filter(|entry| is_single(entry)).map(Entry::evictable_bytes).sum();
    let (first, rest): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| {
        let goes_first = is_single(entry) && single_bytes > quota / 32;
        if goes_first {
            single_bytes = single_bytes.saturating_sub(entry.evictable_bytes());
        }
        goes_first
    });
    let is_needed = |entry: &Entry<'_>| {
        let is_needed = bytes > 0;
        bytes = bytes.saturating_sub(entry.evictable_bytes());
        is_needed
    };
    first.into_iter().chain(rest).take_while(is_needed).collect()
}

/// Whether the volume's claim has left the trash without being restored.
fn is_abandoned(view: &View, volume: &KeptVolume) -> bool {
    let persistent_volume = ObjectKey::new(resources::PERSISTENT_VOLUMES, "", &volume.key.name);
    find_entry(view, &volume.claim_uid).is_none()
        && view.get(&persistent_volume.storage_key()).is_none()
}
