//! Backups of this cluster, and a restore into it.
//!
//! ```text
//!   BackupPlan ──► plan (the leader) ──┬─► bucket          podium ──► desk (any voter) ──┬─► one file
//!                                      └─► each worker's spare                           └─► restore
//!   take: the store, and the snapshots that it orders ◄── holder (any machine) ◄── restore
//! ```
//!
//! Only voters have the key and the bucket's credentials, and all bytes pass one of them. So a worker can neither read a backup, nor
//! write or remove one; all that it has a say in is the contents of its own volumes.
//!
//! Without a plan, nothing runs here but two watches of one key each. Deliberately elsewhere: the format and all decisions (`podium_backup`).

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod api_handler;
mod create;
mod distribution;
mod metrics;
mod node_handler;
mod plan_controller;
mod restore;
mod snapshots;
mod worker_copy;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use podium_api::authentication::client_certificate::AdminKey;
use podium_api::machines::MachineStreams;
use podium_api::streams::{Reader, Writer};
use podium_api::{Pipeline, Status, User, step_executor};
use podium_backup::Key;
use podium_backup::wire::{FRAME_BYTES, MachineRequest, MachineResponse};
use podium_control_plane::RaftStore;
use podium_peer::frame;
use podium_store::View;
use podium_types::kinds::podium::backup_plan::{self, BackupPlan};
use podium_types::{GroupResource, ObjectKey, Step};
use serde::de::DeserializeOwned;

pub use api_handler::BackupHandler;
pub use metrics::write as write_metrics;
pub use node_handler::BackupAgent;
pub use restore::unless_restoring;
pub use worker_copy::WorkerCopyStore;

/// Where the key is kept: outside of `/registry/`, so that who may read Secrets cannot read the authority's key in a backup.
const KEY: &str = "/podium/backup-key";
/// For one frame: a MiB from a slow disk.
const PATIENCE: Duration = Duration::from_secs(60);

/// What a voter has to do with backups.
pub struct Backups {
    /// This machine's name.
    pub name: String,
    pub store: Arc<RaftStore>,
    pub pipeline: Pipeline,
    pub machines: Arc<dyn MachineStreams>,
    /// What of the machine config the objects rest on, by the names of its fields.
    pub settings: BTreeMap<String, String>,
    /// That of the config.
    pub admin: AdminKey,
    /// Those of the config, in PEM.
    pub authorities: Option<String>,
    /// Held while this voter has snapshots, so that it knows which were left behind.
    pub snapshots: tokio::sync::Mutex<()>,
    /// Held while it begins a restore.
    pub beginning: tokio::sync::Mutex<()>,
}

/// With a machine, about one thing.
type Session = tokio::io::Join<Reader, Writer>;

impl Backups {
    async fn call(&self, step: Step) -> Result<u64, Status> {
        step_executor::make(&self.pipeline, &User::system("backup"), step).await
    }

    /// Asks a machine, and gives its first answer.
    async fn ask(
        &self,
        machine: &str,
        ask: &MachineRequest,
    ) -> anyhow::Result<(Session, MachineResponse)> {
        let mut session = self.reach(machine).await?;
        frame::say(&mut session, ask, PATIENCE).await?;
        let answer = hear(&mut session, PATIENCE).await?;
        Ok((session, answer))
    }

    async fn reach(&self, machine: &str) -> anyhow::Result<Session> {
        let opened = tokio::time::timeout(PATIENCE, self.machines.backups(machine)).await;
        let connection = opened.with_context(|| format!("{machine} is silent"))?.map_err(told)?;
        Ok(tokio::io::join(connection.reader, connection.writer))
    }
}

/// A refusal is an error.
async fn hear(session: &mut Session, patience: Duration) -> anyhow::Result<MachineResponse> {
    match frame::hear(session, FRAME_BYTES, patience).await? {
        MachineResponse::Refused(why) => bail!("{why:.300}"),
        answer => Ok(answer),
    }
}

fn key(view: &View) -> anyhow::Result<Key> {
    let record = view
        .get(KEY)
        .context("the cluster has no key for backups: `podium backup key` gives it one")?;
    Ok(Key::parse(&record.value)?)
}

fn plan_key() -> ObjectKey {
    ObjectKey::new(backup_plan::RESOURCE, "", backup_plan::CLUSTER)
}

fn plan_of(view: &View) -> Option<BackupPlan> {
    object(view, &plan_key())
}

fn object<T: DeserializeOwned>(view: &View, key: &ObjectKey) -> Option<T> {
    serde_json::from_slice(&view.get(&key.storage_key())?.value).ok()
}

fn all<T: DeserializeOwned>(view: &View, resource: &GroupResource) -> Vec<T> {
    let prefix = ObjectKey::prefix(resource, None);
    view.range(&prefix).filter_map(|record| serde_json::from_slice(&record.value).ok()).collect()
}

fn told(status: Status) -> anyhow::Error {
    anyhow::anyhow!(status.message)
}
