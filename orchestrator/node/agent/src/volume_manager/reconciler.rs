//! Per-volume reconciler. Executes the steps from the volume's [`VolumeState`] sequentially until the volume is torn
//! down.

mod expansion;
mod maintenance;
mod mount;

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use podium_types::ObjectKey;
use serde_json::Value;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::driver::{DriverError, VolumeDriver};
use super::record::{MountProgress, Record, VolumeId};
use super::state::{BlockReason, NextAction, Outcome, Step, VolumeState};
use super::storage_api::{self, StorageError};
use super::{Entry, VolumeManager, vol_data};

pub(super) struct VolumeReconciler {
    manager: Arc<VolumeManager>,
    id: VolumeId,
    /// The last record that this task wrote to disk.
    written: Option<Record>,
    /// The staging and target paths that this task has added to the record, and that the driver has never set up. A
    /// final error takes such a path out of the record again. As in the kubelet, a path that was recovered from disk
    /// always gets its teardown call.
    unconfirmed_paths: BTreeSet<PathBuf>,
    /// True if the driver cannot expand the volume while it is in use. Only the next mount tries again.
    is_expansion_deferred: bool,
}

impl From<DriverError> for BlockReason {
    fn from(error: DriverError) -> Self {
        Self::Failed(error.message)
    }
}

impl From<StorageError> for BlockReason {
    fn from(error: StorageError) -> Self {
        Self::Failed(error.to_string())
    }
}

impl VolumeReconciler {
    pub(super) fn new(manager: Arc<VolumeManager>, id: VolumeId) -> Self {
        Self {
            manager,
            id,
            written: None,
            unconfirmed_paths: BTreeSet::new(),
            is_expansion_deferred: false,
        }
    }

    /// Executes the volume's steps as they become due, until it is torn down and no pod requests it.
    pub(super) async fn run(mut self, wake: Arc<Notify>) {
        loop {
            let step = match self.with_state(|state| state.next(Instant::now())) {
                NextAction::Do(step) => step,
                NextAction::Sleep(Some(until)) => {
                    let _due = tokio::time::timeout_at(until, wake.notified()).await;
                    continue;
                }
                NextAction::Sleep(None) => {
                    wake.notified().await;
                    continue;
                }
            };
            let outcome = self.execute(&step).await;
            if let Err(block_reason) = &outcome {
                tracing::info!(
                    volume = self.id.handle,
                    ?step,
                    obstacle = ?block_reason,
                    "volume operation is blocked; will retry"
                );
            }
            if step == Step::Close && outcome.is_ok() && self.retire() {
                return;
            }
            self.with_state(|state| state.finish(step, outcome, Instant::now()));
            // Wake the pods that wait for a step.
            self.manager.progress.send_modify(|_| {});
        }
    }

    /// Executes one step, and returns the delay after which to repeat it, if any. Publishing and maintenance are
    /// skipped if the pod has released the volume.
    async fn execute(&mut self, step: &Step) -> Outcome {
        let find_requester = |uid| self.with_state(|state| state.requesters.get(uid).cloned());
        match step {
            Step::Unpublish(uid) => self.unpublish(uid).await.map(|()| None),
            Step::Close => self.close().await.map(|()| None),
            Step::Publish(uid) => match find_requester(uid) {
                Some(requester) => self.publish(&requester).await.map(|()| None),
                None => Ok(None),
            },
            Step::Maintain(uid) => match find_requester(uid) {
                Some(requester) => self.maintain(&requester).await,
                None => Ok(None),
            },
        }
    }

    async fn unpublish(&mut self, uid: &str) -> Result<(), BlockReason> {
        let record = self.record();
        let Some(target) = record.users.get(uid).map(|user| user.target.clone()) else {
            return Ok(());
        };
        let driver = self.driver()?;
        let root = self.manager.root.clone();
        self.unconfirmed_paths.remove(&target);
        self.update_progress(|progress| progress.published.retain(|published| published != uid))
            .await?;
        self.run_on_thread(move || {
            driver.unpublish(&record.location(), &target)?;
            remove_mount_point(&target, &root)
        })
        .await?;
        self.update_record(|record| drop(record.users.remove(uid))).await
    }

    /// Tears down a volume that no pod uses: unstages it, removes it from the Node's `volumesInUse`, and deletes its
    /// record.
    async fn close(&mut self) -> Result<(), BlockReason> {
        let record = self.record();
        if record.staged {
            let driver = self.driver()?;
            let location = record.location();
            let root = self.manager.root.clone();
            self.update_progress(|progress| progress.staged = false).await?;
            self.run_on_thread(move || {
                driver.unstage(&location)?;
                remove_mount_point(&location.staging, &root)
            })
            .await?;
            self.with_state(|state| state.record.staged = false);
        }
        if let Some(name) = &record.listed_as {
            storage_api::set_in_use(&*self.manager.env.storage, &self.manager.node, name, false)
                .await?;
        }
        self.written = None;
        let records = self.manager.records.clone();
        Ok(self.run_on_thread(move || records.delete(&record.id)).await?)
    }

    /// Removes the volume from the volume manager, unless a pod requested it during teardown.
    fn retire(&self) -> bool {
        let mut table = self.manager.table();
        let is_unused =
            table.volumes.get(&self.id).is_none_or(|entry| entry.volume_state.is_unused());
        if is_unused {
            table.volumes.remove(&self.id);
        }
        is_unused
    }

    fn driver(&self) -> Result<Arc<dyn VolumeDriver>, BlockReason> {
        let name = &self.id.driver;
        self.manager.driver(name).ok_or_else(|| {
            BlockReason::Failed(format!(
                "driver name {name} not found in the list of registered CSI drivers"
            ))
        })
    }

    /// Reads an object from the node's cache, and reconciles again when it changes.
    fn get(&self, key: &ObjectKey) -> Option<Value> {
        self.follow(key);
        self.manager.env.storage.view(key)
    }

    /// Subscribes to an object. Call before reading it, so that no change is missed.
    fn follow(&self, key: &ObjectKey) {
        self.entry(|entry| entry.dependencies.insert(key.clone()));
    }

    /// Updates the record and waits until it is on disk.
    async fn update_record(&mut self, change: impl FnOnce(&mut Record)) -> Result<(), BlockReason> {
        self.with_state(|state| change(&mut state.record));
        let record = self.record();
        if self.written.as_ref() != Some(&record) {
            let (records, copy) = (self.manager.records.clone(), record.clone());
            self.written = None;
            self.run_on_thread(move || records.write(copy)).await?;
            self.written = Some(record);
        }
        Ok(())
    }

    /// Updates the mount progress. It is written to disk before it takes effect, so that no pod starts on state that a
    /// process restart would lose.
    async fn update_progress(
        &self,
        change: impl FnOnce(&mut MountProgress),
    ) -> Result<(), BlockReason> {
        let mut progress = self.with_state(|state| state.done.clone());
        change(&mut progress);
        let (records, id, copy) = (self.manager.records.clone(), self.id.clone(), progress.clone());
        self.run_on_thread(move || records.write_progress(&id, &copy)).await?;
        self.with_state(|state| state.done = progress);
        Ok(())
    }

    /// Runs work on a dedicated thread, because it may block indefinitely.
    async fn run_on_thread(
        &self,
        work: impl FnOnce() -> Result<(), DriverError> + Send + 'static,
    ) -> Result<(), DriverError> {
        let (sender, receiver) = oneshot::channel();
        self.manager.on_thread(move || drop(sender.send(work())))?;
        receiver.await.map_err(|_| DriverError::new("the volume driver panicked".to_owned()))?
    }

    fn record(&self) -> Record {
        self.with_state(|state| state.record.clone())
    }

    fn with_state<T>(&self, access: impl FnOnce(&mut VolumeState) -> T) -> T {
        self.entry(|entry| access(&mut entry.volume_state))
    }

    fn entry<T>(&self, access: impl FnOnce(&mut Entry) -> T) -> T {
        access(self.manager.table().volumes.get_mut(&self.id).expect("only its keeper removes it"))
    }
}

impl VolumeManager {
    /// Spawns a detached thread for a driver call.
    pub(super) fn on_thread(
        &self,
        work: impl FnOnce() + Send + 'static,
    ) -> Result<(), DriverError> {
        let runtime = self.runtime.clone();
        let started = std::thread::Builder::new().name("volume".to_owned()).spawn(move || {
            let _context = runtime.enter();
            // A panic drops the sender of the result, which the caller sees as a failed call.
            let _logged = podium_types::panic_containment::contain("volume-driver", work);
        });
        started
            .map(drop)
            .map_err(|error| DriverError::new(format!("cannot start a thread: {error}")))
    }
}

/// Removes a staging or target path and the directories created for it. A remaining mount or remaining data is an
/// error.
fn remove_mount_point(path: &Path, root: &Path) -> Result<(), DriverError> {
    match remove_if_empty(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {
            return Err(DriverError::new(format!(
                "cannot remove {}: it holds data that was written to the node and not to the volume; \
                 move or delete the data, and check the driver's mountPropagation",
                path.display()
            )));
        }
        removed => removed.map_err(DriverError::from_io("remove", path))?,
    }
    vol_data::remove(path);
    if vol_data::is_block_staging(path) {
        // All block volumes share the parent.
        return Ok(());
    }
    let plugins = root.join("plugins");
    // Outside pod directories, remove only the parent: higher levels are shared with volumes being set up.
    let levels = if path.starts_with(plugins) { 1 } else { 4 };
    for folder in
        path.ancestors().skip(1).take(levels).take_while(|folder| *folder != root.join("pods"))
    {
        let _holds_more = fs::remove_dir(folder);
    }
    Ok(())
}

/// Removes a path if it is empty. As in the kubelet, removal is never recursive: if a driver's mount did not propagate,
/// the pod's data is in the underlying directory.
fn remove_if_empty(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path)? {
        metadata if metadata.is_dir() => fs::remove_dir(path),
        metadata if metadata.is_file() && metadata.len() > 0 => {
            Err(ErrorKind::DirectoryNotEmpty.into())
        }
        _ => fs::remove_file(path),
    }
}
