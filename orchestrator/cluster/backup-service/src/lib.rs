//! Cluster backup and restore service (the counterpart of etcd snapshots and Velero).
//!
//! ```text
//!   BackupPlan ──► controller (leader) ──┬─► bucket        podium ──► API handler (any voter) ──┬─► archive file
//!                                        └─► copy on each worker                                └─► restore
//!   backup (store and volume snapshots) ◄── node handler (any machine) ◄── restore
//! ```
//!
//! Only voters (control-plane machines) hold the backup key and the bucket credentials, and all data passes through a
//! voter. A worker therefore cannot read, write or delete a backup; it controls only the contents of its own volumes.
//!
//! Without a BackupPlan, the service runs only four narrow watches. The format and all decision logic are in
//! `podium_backup`.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod api_handler;
mod capture;
mod clone_transfer;
mod create;
pub mod credentials;
mod distribution;
mod groups;
mod hook_lock;
mod hooks;
mod jobs;
mod metrics;
mod node_handler;
mod plan_controller;
mod progress;
mod restore;
mod snapshots;
mod volume_move;
mod worker_copy;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use podium_api::authentication::client_certificate::AdminKey;
use podium_api::machines::MachineStreams;
use podium_api::streams::{PodStreams, Reader, Writer};
use podium_api::{Pipeline, Status, User, step_executor};
use podium_backup::Key;
use podium_backup::format::ClusterIdentity;
use podium_backup::wire::{FRAME_BYTES, MachineRequest, MachineResponse};
use podium_control_plane::RaftStore;
use podium_peer::frame;
use podium_store::{StoreHandle as _, View};
use podium_types::kind::resources;
use podium_types::kinds::podium::backup_plan::{self, BackupPlan};
use podium_types::{GroupResource, ObjectKey, Step, namespace, object};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

pub use api_handler::BackupHandler;
pub use metrics::write as write_metrics;
pub use node_handler::{BackupAgent, HOLD_LIMIT};
pub use restore::unless_restoring;
pub use worker_copy::WorkerCopyStore;

/// Store key under which the backup encryption key is kept. It is outside `/registry/`, so that permission to read
/// Secrets does not expose the CA key in a backup.
const KEY: &str = "/podium/backup-key";
/// Timeout for one frame, long enough to read 1 MiB from a slow disk.
const FRAME_TIMEOUT: Duration = Duration::from_secs(60);
const RESTART_TIMEOUT: Duration = Duration::from_secs(15);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(250);

/// The backup service of a voter (control-plane machine).
pub struct Backups {
    /// This machine's name.
    pub name: String,
    pub store: Arc<RaftStore>,
    pub pipeline: Pipeline,
    pub machines: Arc<dyn MachineStreams>,
    pub pods: Arc<dyn PodStreams>,
    /// Machine config settings that the API objects depend on, by field name.
    pub settings: BTreeMap<String, String>,
    /// The admin key from the machine config.
    pub admin: AdminKey,
    /// CA certificates from the machine config, in PEM.
    pub authorities: Option<String>,
    /// A directory on STATE, for temporary files.
    pub scratch: std::path::PathBuf,
    /// Held while this voter uses volume snapshots, so that cleanup does not mistake them for orphans.
    pub snapshots: tokio::sync::RwLock<()>,
    /// Held while this voter starts a restore.
    pub restore_start_lock: tokio::sync::Mutex<()>,
}

/// A machine cannot serve a request now, but may later.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Unavailable(String);

/// Whether the request may succeed later, because a machine was unavailable or its session broke.
fn is_transient(error: &anyhow::Error) -> bool {
    error.is::<Unavailable>() || error.is::<frame::FrameError>()
}

/// A stream to one machine for a single request.
type Session = tokio::io::Join<Reader, Writer>;

impl Backups {
    async fn call(&self, step: Step) -> Result<u64, Status> {
        step_executor::execute_step(&self.pipeline, &User::system("backup"), step).await
    }

    /// Sends a request to a machine and returns the session and the first response.
    async fn send_request(
        &self,
        machine: &str,
        request: &MachineRequest,
    ) -> anyhow::Result<(Session, MachineResponse)> {
        let mut session = self.connect(machine).await?;
        frame::send(&mut session, request, FRAME_TIMEOUT).await?;
        let response = read_response(&mut session, FRAME_TIMEOUT).await?;
        Ok((session, response))
    }

    /// Waits briefly for a machine that is Ready, because its daemon restarts when it becomes a learner or a voter.
    async fn connect(&self, machine: &str) -> anyhow::Result<Session> {
        let started = Instant::now();
        let key = ObjectKey::new(resources::NODES, "", machine);
        loop {
            let result = self.connect_once(machine).await;
            let node: Value = read_object(&self.store.local(), &key).unwrap_or_default();
            let is_ready =
                |condition: &Value| condition["type"] == "Ready" && condition["status"] == "True";
            let may_return = object::list_at(&node, &["status", "conditions"]).iter().any(is_ready);
            if result.is_ok() || !may_return || started.elapsed() > RESTART_TIMEOUT {
                return result;
            }
            tokio::time::sleep(RECONNECT_INTERVAL).await;
        }
    }

    async fn connect_once(&self, machine: &str) -> anyhow::Result<Session> {
        let opened = tokio::time::timeout(FRAME_TIMEOUT, self.machines.backups(machine)).await;
        let connection = opened
            .map_err(|_| Unavailable(format!("timed out connecting to {machine}")))?
            .map_err(|status| Unavailable(status.message))?;
        Ok(tokio::io::join(connection.reader, connection.writer))
    }
}

/// Reads a response and converts a rejection into an error.
async fn read_response(
    session: &mut Session,
    timeout: Duration,
) -> anyhow::Result<MachineResponse> {
    match frame::receive(session, FRAME_BYTES, timeout).await? {
        MachineResponse::Refused(reason) => bail!("{reason:.300}"),
        MachineResponse::Busy => {
            bail!(Unavailable("a pod or another transfer still uses the volume".to_owned()))
        }
        response => Ok(response),
    }
}

fn read_key(view: &View) -> anyhow::Result<Key> {
    let record = view
        .get(KEY)
        .context("the cluster has no backup key: set one with `podium backup key FILE`")?;
    Ok(Key::parse(&record.value)?)
}

fn read_identity(view: &View) -> Option<ClusterIdentity> {
    ClusterIdentity::of(&read_object(view, &ObjectKey::of_namespace(namespace::SYSTEM))?)
}

fn plan_key() -> ObjectKey {
    ObjectKey::new(backup_plan::RESOURCE, "", backup_plan::CLUSTER)
}

fn plan_of(view: &View) -> Option<BackupPlan> {
    read_object(view, &plan_key())
}

/// Returns `None` if the object is absent. One that is present parses, because the API server has validated it.
fn read_object<T: DeserializeOwned>(view: &View, key: &ObjectKey) -> Option<T> {
    serde_json::from_slice(&view.get(&key.storage_key())?.value).ok()
}

/// Reads all objects of a resource, like [`read_object`].
fn list_objects<T: DeserializeOwned>(view: &View, resource: &GroupResource) -> Vec<T> {
    let prefix = ObjectKey::prefix(resource, None);
    view.range(&prefix).filter_map(|record| serde_json::from_slice(&record.value).ok()).collect()
}

fn status_error(status: Status) -> anyhow::Error {
    anyhow::anyhow!(status.message)
}
