//! Sends a snapshot to the machine on which a clone of it is provisioned. The leader does that for each Allotment with
//! a [remote source](REMOTE_PREFIX), and the receiving node reports the Allotment as Ready once the file is complete.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt as _;
use futures::future::{AbortHandle, abortable};
use futures::stream::FuturesUnordered;
use podium_backup::wire::{File, VolumeMove};
use podium_store::StoreHandle as _;
use podium_types::kind::resources::ALLOTMENTS;
use podium_types::kinds::podium::allotment::{Allotment, REMOTE_PREFIX};
use podium_types::{ObjectKey, Step};
use podium_uplink::informer::Informer;
use serde_json::json;

use super::{Backups, read_object, volume_move};

/// The start of the names of these Allotments.
const PREFIX: &str = "copy-";
const RETRY_DELAY: Duration = Duration::from_secs(5);
const TRANSFERS_MAX: usize = 4;

impl Backups {
    /// Runs one transfer for each waiting Allotment, and ends it when that no longer waits. Never returns.
    pub(super) async fn transfer_clones(self: &Arc<Self>) {
        let prefix = ObjectKey::new(ALLOTMENTS, "", PREFIX).storage_key();
        let mut changes = Informer::new(self.store.clone(), prefix.clone());
        let mut running = BTreeMap::<String, AbortHandle>::new();
        let slots = tokio::sync::Semaphore::new(TRANSFERS_MAX);
        let mut transfers = FuturesUnordered::new();
        loop {
            tokio::select! {
                _ = changes.next() => {}
                Some(_) = transfers.next() => {}
            }
            let waiting = self.list_waiting(&prefix);
            for (_, transfer) in running.extract_if(.., |uid, _| !waiting.contains_key(uid)) {
                transfer.abort();
            }
            for (uid, allotment) in waiting {
                running.entry(uid).or_insert_with(|| {
                    let (transfer, handle) = abortable(self.transfer(allotment, &slots));
                    transfers.push(transfer);
                    handle
                });
            }
        }
    }

    /// Returns the Allotments that wait for their data, by UID.
    fn list_waiting(&self, prefix: &str) -> BTreeMap<String, Allotment> {
        let view = self.store.local();
        // The API server has validated them.
        let allotments =
            view.range(prefix).filter_map(|record| serde_json::from_slice(&record.value).ok());
        let is_waiting = |Allotment { metadata, spec, status }: &Allotment| {
            spec.source.starts_with(REMOTE_PREFIX)
                && !status.was_created()
                && metadata.deletion_timestamp.is_none()
        };
        let with_uid = |allotment: Allotment| Some((allotment.metadata.uid.clone()?, allotment));
        allotments.filter(is_waiting).filter_map(with_uid).collect()
    }

    /// Repeats the transfer until it succeeds, and reports each new failure in the Allotment's status.
    async fn transfer(self: &Arc<Self>, allotment: Allotment, slots: &tokio::sync::Semaphore) {
        let name = allotment.metadata.name.clone().unwrap_or_default();
        let mut reported = String::new();
        loop {
            let slot = slots.acquire().await;
            let Err(error) = self.transfer_once(&name, &allotment).await else { return };
            drop(slot);
            let message = format!("{error:#}");
            let key = ObjectKey::new(ALLOTMENTS, "", name.as_str());
            // Only the message is written, so that a late report cannot undo the node's phase.
            let patch = json!({"metadata": {"uid": allotment.metadata.uid}, "status": {"message": message}});
            if message != reported
                && self.call(Step::Patch { key, subresource: Some("status"), patch }).await.is_ok()
            {
                reported = message;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn transfer_once(
        self: &Arc<Self>,
        name: &str,
        allotment: &Allotment,
    ) -> anyhow::Result<()> {
        let spec = &allotment.spec;
        let source = spec.source.trim_start_matches(REMOTE_PREFIX).to_owned();
        let snapshot: Allotment =
            read_object(&self.store.local(), &ObjectKey::new(ALLOTMENTS, "", source.as_str()))
                .context("the snapshot no longer exists")?;
        let (bytes, block, disk) = (snapshot.status.bytes, spec.block, spec.disk.clone());
        let file = File { name: name.to_owned(), bytes, block, snapshot: true, disk };
        let request = VolumeMove { source, machine: spec.node_name.clone(), file, replica: false };
        let result = volume_move::copy_snapshot(self, request).await;
        result
            .with_context(|| format!("cannot fetch the snapshot from {}", snapshot.spec.node_name))
    }
}
