//! Removes entries from the trash: when they expire, when the store needs their space, and on request.

use podium_store::{Operation, Transaction, TransactionId, View};
use podium_types::kind::resources;
use podium_types::{ObjectKey, object, trash};

use super::{Entry, find_entry, list_entries, measure_all, read_retention};
use crate::authentication::User;
use crate::pipeline::{DeleteOptions, Pipeline};
use crate::status::Status;
use crate::stored::parse;

const DELETES_PER_TRANSACTION: usize = 512;

impl Pipeline {
    /// Removes expired entries, shrinks the trash to its limit, and erases the volumes of removed entries. The leader calls it periodically.
    pub async fn sweep_trash(&self) -> Result<(), Status> {
        let view = self.store.local();
        let entries = list_entries(&view);
        if !entries.is_empty() {
            let retention = i64::try_from(read_retention(&view).as_secs()).unwrap_or(i64::MAX);
            let cutoff = self.now().wall.as_second().saturating_sub(retention);
            let is_expired = |entry: &Entry<'_>| {
                retention == 0
                    || entry.header.is_none()
                    || entry.read_header().is_some_and(|header| header.time <= cutoff)
            };
            let (expired, current): (Vec<_>, Vec<_>) = entries.into_iter().partition(is_expired);
            self.remove_entries(&expired).await?;

            let quota = self.store_quota();
            let live_bytes = Self::measure_live_bytes(&view);
            // The store's alarm starts at nine tenths of the quota.
            let limit = (quota / 4).min(quota.saturating_sub(quota / 8).saturating_sub(live_bytes));
            let excess = current.iter().map(Entry::bytes).sum::<u64>().saturating_sub(limit);
            self.remove_entries(&select_evicted(current, excess, quota)).await?;
        }
        self.erase_volumes(&self.store.local()).await
    }

    /// Removes one entry or all, and returns their number. The caller authorizes the request.
    pub async fn purge_trash(&self, id: Option<&str>) -> Result<usize, Status> {
        let view = self.view().await?;
        let mut entries = list_entries(&view);
        entries.retain(|entry| id.is_none_or(|id| entry.id == id));
        self.remove_entries(&entries).await?;
        self.erase_volumes(&self.view().await?).await?;
        Ok(entries.len())
    }

    /// Removes entries so that the operations fit below `limit`. Returns false, and removes none, if they would not fit anyway.
    pub(in crate::pipeline) async fn make_room(
        &self,
        view: &View,
        operations: &[Operation],
        limit: u64,
    ) -> Result<bool, Status> {
        let trash_bytes = measure_all(view);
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
        self.remove_entries(&select_evicted(list_entries(view), excess, quota)).await?;
        Ok(true)
    }

    async fn remove_entries(&self, entries: &[Entry<'_>]) -> Result<(), Status> {
        let deletes: Vec<Operation> = entries
            .iter()
            .flat_map(Entry::records)
            .map(|record| Operation::Delete { key: record.key.clone() })
            .collect();
        for batch in deletes.chunks(DELETES_PER_TRANSACTION) {
            let transaction = Transaction {
                id: TransactionId(self.ids.random()),
                guards: Vec::new(),
                operations: batch.to_vec(),
            };
            self.store.submit(transaction).await.map_err(|error| Status::from_store(&error))?;
        }
        Ok(())
    }

    async fn erase_volumes(&self, view: &View) -> Result<(), Status> {
        for (key, revision) in find_abandoned_volumes(view) {
            let options =
                DeleteOptions { resource_version: Some(revision), ..DeleteOptions::default() };
            match self.delete(&User::system("trash"), &self.target(&key)?, &options).await {
                Err(status) if ![404, 409].contains(&status.code) => return Err(status),
                // The next sweep looks at a changed volume again.
                Ok(_) | Err(_) => {}
            }
        }
        Ok(())
    }
}

/// Selects the oldest entries that add up to `bytes`. Entries of a single object go first while they take more than a 32nd of the quota,
/// so that routine deletions do not push out a namespace or a volume.
fn select_evicted(entries: Vec<Entry<'_>>, mut bytes: u64, quota: u64) -> Vec<Entry<'_>> {
    let is_single = |entry: &Entry<'_>| entry.members.len() == 1;
    let mut single_bytes: u64 =
        entries.iter().filter(|entry| is_single(entry)).map(Entry::bytes).sum();
    let (first, rest): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| {
        let goes_first = is_single(entry) && single_bytes > quota / 32;
        if goes_first {
            single_bytes = single_bytes.saturating_sub(entry.bytes());
        }
        goes_first
    });
    let is_needed = |entry: &Entry<'_>| {
        let is_needed = bytes > 0;
        bytes = bytes.saturating_sub(entry.bytes());
        is_needed
    };
    first.into_iter().chain(rest).take_while(is_needed).collect()
}

/// Returns the key and resourceVersion of each volume that was kept for a claim that has left the trash without being restored.
fn find_abandoned_volumes(view: &View) -> Vec<(ObjectKey, String)> {
    let prefixes = [resources::ALLOTMENTS, resources::REPLICATED_VOLUMES]
        .map(|resource| ObjectKey::prefix(&resource, None));
    let records = prefixes.iter().flat_map(|prefix| view.range(prefix));
    let abandoned = records.filter_map(|record| {
        memchr::memmem::find(&record.value, trash::VOLUME_LABEL.as_bytes())?;
        let storage = parse(record);
        let claim_uid = object::label(&storage, trash::VOLUME_LABEL)?;
        let key = ObjectKey::parse(&record.key)?;
        let volume = ObjectKey::new(resources::PERSISTENT_VOLUMES, "", &key.name);
        let is_wanted =
            find_entry(view, claim_uid).is_some() || view.get(&volume.storage_key()).is_some();
        (!is_wanted && object::deletion_timestamp(&storage).is_none())
            .then(|| (key, record.mod_revision.to_string()))
    });
    abandoned.collect()
}
