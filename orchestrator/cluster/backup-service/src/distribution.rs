//! Copies a backup of the cluster state to worker nodes, so that it survives the loss of all control-plane machines.
//! The leader encrypts the state once, and sends each worker only the entries that the worker lacks.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use podium_backup::Writer;
use podium_backup::format::Trigger;
use podium_backup::schedule::JobOutcome;
use podium_backup::wire::{Digest, MachineRequest, MachineResponse, WorkerCopy};
use podium_peer::frame;
use podium_store::{StoreHandle as _, View};
use podium_types::kind::resources;
use podium_types::{Machine, ObjectKey, VoterEligibility};
use tokio::sync::mpsc;

use super::{Backups, FRAME_TIMEOUT, read_key, read_response};

/// Number of workers that receive the backup concurrently. 10,000 workers take a few minutes, and load the leader no
/// more than 20 do.
const CONCURRENCY: usize = 16;
/// Timeout for sending the backup to one worker. A slow worker occupies only one of the concurrent transfers.
const WORKER_TIMEOUT: Duration = Duration::from_secs(600);

impl Backups {
    /// Builds an encrypted backup of the cluster state in memory, without volumes, and sends a copy to every worker.
    pub(super) async fn supply_workers(&self) -> anyhow::Result<JobOutcome> {
        let view = self.store.read().await?;
        let key = read_key(&view)?;
        let workers = list_workers(&view);
        if workers.is_empty() {
            return Ok(JobOutcome::Done("the cluster has no workers".to_owned()));
        }
        let (sink, mut sealed) = mpsc::channel::<Vec<u8>>(1);
        let write = async {
            // Dropping the sender ends the stream of entries.
            let sink = sink;
            let mut writer = Writer::new(&key, &sink);
            let root = self.take_state(&mut writer, view, Trigger::Scheduled).await?;
            writer.finish(&root).await?;
            anyhow::Ok(root.name())
        };
        let collect = async {
            let (mut entries, mut digests) = (Vec::new(), Vec::new());
            while let Some(entry) = sealed.recv().await {
                digests.push(Digest::of(&entry));
                entries.push(Bytes::from(entry));
            }
            (entries, digests)
        };
        let (name, (entries, digests)) = tokio::join!(write, collect);
        let name = name?;
        let count = workers.len();
        let request = MachineRequest::Keep(WorkerCopy {
            ticket: Digest::of(&key.download_token()),
            entries: digests,
        });
        let transfers =
            stream::iter(workers).map(|worker| self.try_supply(worker, &request, &entries));
        let failed: Vec<String> =
            transfers.buffer_unordered(CONCURRENCY).filter_map(std::future::ready).collect().await;
        let message =
            format!("{} of {count} workers have a copy of backup {name}", count - failed.len());
        Ok(match failed.first() {
            None => JobOutcome::Done(message),
            Some(first) => JobOutcome::Partly(format!("{message}; {first}")),
        })
    }

    /// Sends the backup to one worker. Returns a description of the failure, if there is one.
    async fn try_supply(
        &self,
        worker: String,
        request: &MachineRequest,
        entries: &[Bytes],
    ) -> Option<String> {
        let result =
            tokio::time::timeout(WORKER_TIMEOUT, self.supply(&worker, request, entries)).await;
        let error = result.context("timed out sending the backup to the worker").flatten().err()?;
        Some(format!("{worker}: {error:#}"))
    }

    /// Announces a backup to one worker, and sends the entries that the worker lacks.
    async fn supply(
        &self,
        worker: &str,
        request: &MachineRequest,
        entries: &[Bytes],
    ) -> anyhow::Result<()> {
        let (mut session, MachineResponse::Wanted(wanted)) =
            self.send_request(worker, request).await?
        else {
            bail!("the worker did not list its missing backup entries");
        };
        ensure!(
            wanted.len() <= entries.len(),
            "the worker requested more entries than the backup has"
        );
        for index in wanted {
            let entry = entries
                .get(index as usize)
                .context("the worker requested a nonexistent backup entry")?;
            frame::send(&mut session, entry, FRAME_TIMEOUT).await?;
        }
        ensure!(
            read_response(&mut session, FRAME_TIMEOUT).await? == MachineResponse::Done,
            "the worker did not confirm storing the backup"
        );
        Ok(())
    }
}

/// Returns the names of the non-voting machines that have a Node.
fn list_workers(view: &View) -> Vec<String> {
    let is_node = |name: &String| {
        view.get(&ObjectKey::new(resources::NODES, "", name.clone()).storage_key()).is_some()
    };
    let is_worker = |machine: &Machine| {
        !machine.is_voter() && machine.spec.voting != Some(VoterEligibility::Expelled)
    };
    let prefix = ObjectKey::prefix(&resources::MACHINES, None);
    // The API server has validated each Machine, so none is skipped.
    let machines = view
        .range(&prefix)
        .filter_map(|record| serde_json::from_slice::<Machine>(&record.value).ok());
    machines.filter(is_worker).filter_map(|machine| machine.metadata.name).filter(is_node).collect()
}
