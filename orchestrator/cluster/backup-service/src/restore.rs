//! Server side of a restore from backup, run by the cluster that is being overwritten. The CLI reads the backup and
//! plans the restore; this module validates the requests and writes the data.
//!
//! ```text
//!   (no marker) ──► Clearing ──► Filling ──► Done          the marker is one store key and guards every step
//! ```
//!
//! Each step is idempotent and can be sent to any voter. Controllers are paused until the restore is done, because they
//! would treat the partial state as complete and garbage-collect objects.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use futures::StreamExt as _;
use podium_api::host_traits::{IdSource as _, SystemIds};
use podium_api::machines::ImageBody;
use podium_api::revocations::check_expulsions_complete;
use podium_backup::format::Records;
use podium_backup::restore::{KeyScope, belongs, shows_use};
use podium_backup::wire::{
    DiskStatus, FileVersion, MachineRequest, MachineResponse, Phase, RestoreProgress,
    RestoreRequest, VolumeDelivery,
};
use podium_store::{
    Guard, OPERATION_LIMIT, Operation, Outcome, Revision, StoreHandle, Transaction, TransactionId,
    View,
};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::kinds::podium::backup_plan::RESTORE_KEY;
use podium_types::version_gate::Version;
use podium_uplink::informer::Informer;
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;

use super::{Backups, credentials, list_objects, read_response};

/// Timeout for a machine to sync a volume to disk after receiving its last chunk.
pub(super) const SYNC_TIMEOUT: Duration = Duration::from_secs(1800);

/// Runs `work` while no restore is in progress, and restarts it after a restore.
pub async fn unless_restoring<Work: Future>(store: Arc<dyn StoreHandle>, work: impl Fn() -> Work) {
    let mut changes = Informer::new(Arc::clone(&store), RESTORE_KEY.to_owned());
    changes.next().await;
    loop {
        let is_restoring =
            read_marker(&store.local()).is_some_and(|marker| marker.progress.phase != Phase::Done);
        // Poll the watch first, so that the work never sees writes that follow the restore marker.
        tokio::select! {
            biased;
            _ = changes.next() => {}
            _ = work(), if !is_restoring => return,
        }
    }
}

/// The stored progress of a restore.
pub(super) struct Marker {
    pub(super) progress: RestoreProgress,
    /// Requires the marker to be unchanged.
    guard: Guard,
}

pub(super) fn read_marker(view: &View) -> Option<Marker> {
    let record = view.get(RESTORE_KEY)?;
    let guard = Guard::At(record.key.clone(), record.mod_revision);
    // A marker that cannot be parsed still blocks a new restore, whose first write requires the key to be absent.
    Some(Marker { progress: serde_json::from_slice(&record.value).ok()?, guard })
}

/// Whether every machine can continue an interrupted transfer. That came with the release that has copy-on-write
/// snapshots.
pub(super) fn can_resume(view: &View) -> bool {
    let machines: Vec<Value> = list_objects(view, &resources::MACHINES);
    machines
        .iter()
        .filter_map(|machine| machine["status"]["version"].as_str())
        .all(Version::has_copy_on_write)
}

impl Backups {
    pub(super) async fn probe(
        &self,
        machine: &str,
        files: Vec<FileVersion>,
    ) -> anyhow::Result<DiskStatus> {
        let count = files.len();
        match self.send_request(machine, &MachineRequest::Probe(files)).await? {
            (_, MachineResponse::Status(status)) if status.files.len() == count => Ok(status),
            _ => bail!("unexpected response from {machine}"),
        }
    }

    /// Starts a restore by clearing the cluster, unless it was already cleared for this backup. Each round of the loop
    /// makes one guarded write: it creates the restore marker, deletes a batch of records, or, when none is left,
    /// raises the store's revision to the requested one and enters the `Filling` phase.
    pub(super) async fn begin(&self, request: RestoreRequest) -> anyhow::Result<RestoreProgress> {
        let _exclusive = self.restore_start_lock.lock().await;
        loop {
            let view = self.store.read().await?;
            let Some(Marker { progress, guard }) = read_marker(&view) else {
                self.check_target(&view, &request)?;
                let (backup, places) = (request.backup.clone(), request.places.clone());
                let marker =
                    put_marker(&RestoreProgress { backup, places, phase: Phase::Clearing })?;
                self.write(Guard::Absent(RESTORE_KEY.into()), vec![marker]).await?;
                continue;
            };
            check_same_backup(&progress, &request)?;
            if progress.phase != Phase::Clearing {
                return Ok(progress);
            }
            let to_clear = view.range("").filter(|record| credentials::is_cleared(&record.key));
            let mut operations: Vec<_> = to_clear
                .take(OPERATION_LIMIT)
                .map(|record| Operation::Delete { key: Arc::clone(&record.key) })
                .collect();
            if operations.is_empty() {
                self.store
                    .leap(Revision(request.revision), TransactionId(SystemIds.random()))
                    .await?;
                operations
                    .push(put_marker(&RestoreProgress { phase: Phase::Filling, ..progress })?);
            }
            self.write(guard, operations).await?;
        }
    }

    /// Fails if [`Self::begin`] would.
    pub(super) async fn check_restore(&self, request: &RestoreRequest) -> anyhow::Result<()> {
        let view = self.store.read().await?;
        match read_marker(&view) {
            Some(marker) => check_same_backup(&marker.progress, request),
            None => self.check_target(&view, request),
        }
    }

    /// Fails unless this cluster can be the target of the restore: it is unused, has the backup's settings, runs one
    /// version, and keeps its administrators' access.
    fn check_target(&self, view: &View, request: &RestoreRequest) -> anyhow::Result<()> {
        if let Some(record) = view.range("/registry/").find(|record| shows_use(&record.key)) {
            let object = record.key.trim_start_matches("/registry/");
            bail!(
                "the cluster is in use: it has {object}. Restore onto blank machines, without cluster.manifests"
            );
        }
        for (field, wanted) in &request.settings {
            let found = self.settings.get(field).map_or("nothing", String::as_str);
            ensure!(
                found == wanted,
                "the backup needs {field}: {wanted}, but these machines have {found}"
            );
        }
        let machines: Vec<Value> = list_objects(view, &resources::MACHINES);
        let mut versions =
            machines.iter().filter_map(|machine| machine["status"]["version"].as_str());
        let first_version = versions.next();
        ensure!(
            versions.all(|version| Some(version) == first_version),
            "the machines run different versions of Podium"
        );
        credentials::merge_identity(view, &self.admin, request.identity.clone())?;
        Ok(())
    }

    /// Forwards a volume of the restore that is in progress.
    pub(super) async fn deliver(
        &self,
        delivery: VolumeDelivery,
        body: ImageBody,
    ) -> anyhow::Result<()> {
        require_filling(&self.store.read().await?, &delivery.backup)?;
        self.forward(delivery, body).await
    }

    /// Forwards a volume to its target machine, unless the machine already has it.
    pub(super) async fn forward(
        &self,
        delivery: VolumeDelivery,
        mut body: ImageBody,
    ) -> anyhow::Result<()> {
        let VolumeDelivery { machine, file, resume, .. } = delivery;
        let request = match resume {
            Some(resume) => MachineRequest::Resume(file, resume),
            None => MachineRequest::Take(file),
        };
        let (mut session, response) = self.send_request(&machine, &request).await?;
        if response == MachineResponse::Go {
            while let Some(part) = body.next().await {
                // If the machine stops reading, its response gives the reason.
                if session.write_all(&part?).await.is_err() {
                    break;
                }
            }
            let _ = session.flush().await;
            ensure!(
                read_response(&mut session, SYNC_TIMEOUT).await? == MachineResponse::Done,
                "machine {machine} did not confirm that it stored the restored volume"
            );
        }
        Ok(())
    }

    /// Writes a batch of restored objects.
    pub(super) async fn write_restored_batch(
        &self,
        backup: &str,
        mut records: Records,
    ) -> anyhow::Result<()> {
        let view = self.store.read().await?;
        let Marker { guard, .. } = require_filling(&view, backup)?;
        credentials::drop_removed_users(&view, &mut records);
        self.write(guard, build_puts(records, KeyScope::Objects)?).await
    }

    /// Completes the restore with the backup's identity, except for the [`credentials`] that the target keeps.
    pub(super) async fn complete_restore(
        &self,
        backup: &str,
        identity: Records,
    ) -> anyhow::Result<()> {
        let view = self.store.read().await?;
        let Marker { progress, guard } = require_filling(&view, backup)?;
        check_expulsions_complete(&*self.store, &view)?;
        let identity = credentials::merge_identity(&view, &self.admin, identity)?;
        // A rotation at the same time must not be overwritten.
        let unchanged = |key: &str| {
            view.get(key).map_or_else(
                || Guard::Absent(key.into()),
                |record| Guard::At(key.into(), record.mod_revision),
            )
        };
        let guards = identity.iter().map(|(key, _)| unchanged(key)).chain([guard]).collect();
        let is_obsolete = |key: &str| {
            belongs(key) == KeyScope::Identity
                && identity.iter().all(|(restored, _)| restored != key)
        };
        let obsolete = view.range("/podium/").filter(|record| is_obsolete(&record.key));
        let mut operations: Vec<_> =
            obsolete.map(|record| Operation::Delete { key: record.key.clone() }).collect();
        operations.extend(build_puts(identity, KeyScope::Identity)?);
        operations.push(put_marker(&RestoreProgress { phase: Phase::Done, ..progress })?);
        self.write_guarded(guards, operations).await?;
        tracing::warn!(backup, "restore completed; the cluster now has the backup's identity");
        Ok(())
    }

    pub(super) async fn write(
        &self,
        guard: Guard,
        operations: Vec<Operation>,
    ) -> anyhow::Result<()> {
        self.write_guarded(vec![guard], operations).await
    }

    async fn write_guarded(
        &self,
        guards: Vec<Guard>,
        operations: Vec<Operation>,
    ) -> anyhow::Result<()> {
        let id = TransactionId(SystemIds.random());
        match self.store.submit(Transaction { id, guards, operations }).await? {
            Outcome::Committed { .. } => Ok(()),
            Outcome::Refused { .. } => {
                bail!("the write conflicts with a concurrent backup or restore operation")
            }
        }
    }
}

fn check_same_backup(progress: &RestoreProgress, request: &RestoreRequest) -> anyhow::Result<()> {
    let other = &progress.backup;
    ensure!(
        *other == request.backup,
        "the cluster is in use: it is already the restore target of backup {other}. Reset its machines or use blank ones"
    );
    Ok(())
}

/// Returns the marker if a restore of this backup is in the phase Filling.
fn require_filling(view: &View, backup: &str) -> anyhow::Result<Marker> {
    match read_marker(view) {
        Some(marker)
            if marker.progress.backup == backup && marker.progress.phase == Phase::Filling =>
        {
            Ok(marker)
        }
        Some(_) | None => bail!("no restore of backup {backup} is in progress"),
    }
}

fn put_marker(progress: &RestoreProgress) -> anyhow::Result<Operation> {
    Ok(Operation::Put { key: RESTORE_KEY.into(), value: serde_json::to_vec(progress)?.into() })
}

fn build_puts(records: Records, scope: KeyScope) -> anyhow::Result<Vec<Operation>> {
    // The CLI chooses the patches that are added to the target's own.
    let patches = ObjectKey::prefix(&resources::MACHINE_CONFIG_PATCHES, None);
    let is_allowed = |key: &str| {
        belongs(key) == scope || (scope == KeyScope::Objects && key.starts_with(&patches))
    };
    if let Some((key, _)) = records.iter().find(|(key, _)| !is_allowed(key)) {
        bail!(
            "cannot restore {key}: it is not in the category {scope:?}; use the `podium` version that the machines run"
        );
    }
    Ok(records.into_iter().map(|(key, value)| Operation::Put { key: key.into(), value }).collect())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::FutureExt as _;
    use podium_store::EphemeralStore;

    use super::*;

    #[tokio::test]
    async fn controllers_pause_during_restore_and_restart_afterwards() {
        let (store, begun) = (Arc::new(EphemeralStore::default()), AtomicUsize::new(0));
        let write = async |number, operation| {
            let (id, operations) = (TransactionId(number), vec![operation]);
            store
                .submit(Transaction { id, guards: Vec::new(), operations })
                .await
                .expect("written");
        };
        write(9, Operation::Put { key: "/a".into(), value: "".into() }).await;
        let work = || async {
            begun.fetch_add(1, Ordering::Relaxed);
            std::future::pending::<()>().await;
        };
        let mut gate = Box::pin(unless_restoring(store.clone(), work));
        assert!(gate.as_mut().now_or_never().is_none());
        for (number, phase, times) in
            [(1, Phase::Clearing, 1), (2, Phase::Filling, 1), (3, Phase::Done, 2)]
        {
            let restoring = RestoreProgress { backup: "b".into(), places: [].into(), phase };
            write(number, put_marker(&restoring).expect("JSON")).await;
            assert!(gate.as_mut().now_or_never().is_none());
            assert_eq!(begun.load(Ordering::Relaxed), times, "{phase:?}");
        }
    }
}
