//! Captures a [group](super::groups) of volumes for a backup, with copy-on-write snapshots that last as long as one
//! session.
//!
//! Snapshot files take their place on a machine of an older release, and for a replicated volume that its primary
//! cannot read locally.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use podium_backup::format::VolumeKind;
use podium_backup::wire::{MachineRequest, MachineResponse};
use podium_store::{StoreHandle as _, View};
use podium_types::kind::resources;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use podium_types::version_gate::Version;
use podium_types::{Machine, ObjectKey};
use tokio::time::{Instant, sleep};

use super::groups::{is_capture_valid, list_capturing_nodes};
use super::snapshots::{SnapshotFile, Source, scale_timeout};
use super::{Backups, FRAME_TIMEOUT, Session, read_object, read_response};

/// The delays between attempts. A capture fails while a volume is being opened, closed or taken over, which takes
/// seconds.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(8)];

pub(super) enum Captured {
    /// The machine sends the volumes in this session, in the group's order.
    Session { node: String, session: Session },
    /// One snapshot file per volume, in the group's order.
    Files(Vec<SnapshotFile>),
}

impl Backups {
    /// Captures a group of volumes at one instant, with retries. Where that is not supported, writes a snapshot file of
    /// each volume in turn.
    pub(super) async fn capture(&self, group: &[Source]) -> anyhow::Result<Captured> {
        let mut result = self.try_capture(group).await;
        for delay in RETRY_DELAYS {
            let Err(error) = &result else { break };
            tracing::info!("cannot capture volumes for a backup, will retry: {error:#}");
            sleep(delay).await;
            result = self.try_capture(group).await;
        }
        if let Some(captured) = result? {
            return Ok(captured);
        }
        let mut files = Vec::new();
        for source in group {
            files.push(self.snapshot(source).await?);
        }
        Ok(Captured::Files(files))
    }

    /// Captures the volumes at one instant on a machine that has them all, and returns the session from which their
    /// data can be read. Returns `None` if the group needs snapshot files instead.
    async fn try_capture(&self, group: &[Source]) -> anyhow::Result<Option<Captured>> {
        if group.iter().any(|source| source.volume.sort == VolumeKind::Snapshot) {
            return Ok(None);
        }
        let before = self.store.read().await?;
        let Some(node) = self.choose_node(&before, group).await else {
            ensure!(
                group.len() == 1,
                "cannot capture the pod's volumes at one instant, because its machine is unreachable or lacks an in-sync replica of one; \
                 if that lasts and all of them are replicated, delete the pod so that it moves"
            );
            return Ok(None);
        };
        if !has_copy_on_write(&before, &node) {
            tracing::warn!(
                machine = node,
                "this machine's release takes the snapshots of a pod's volumes one after another"
            );
            return Ok(None);
        }
        let session = self.request_capture(&node, group).await;
        let session = session.with_context(|| format!("cannot take a snapshot on {node}"))?;
        let after = self.store.read().await?;
        for source in group.iter().filter(|source| source.volume.sort == VolumeKind::Replicated) {
            let is_valid = is_capture_valid(
                &read_volume(&before, source)?,
                &read_volume(&after, source)?,
                &node,
            );
            ensure!(
                is_valid,
                "{} changed its primary, or its replica on {node} failed, during the snapshot",
                source.claim
            );
        }
        Ok(Some(Captured::Session { node, session }))
    }

    /// Finds a reachable machine that can capture all volumes of the group.
    pub(super) async fn choose_node(&self, view: &View, group: &[Source]) -> Option<String> {
        for node in list_common_nodes(view, group) {
            if self.connect(&node).await.is_ok() {
                return Some(node);
            }
        }
        None
    }

    /// Asks a node to capture the volumes, and waits until it has. It sends `Go` as a heartbeat meanwhile. Returns the
    /// session, on which the data follows.
    async fn request_capture(&self, node: &str, group: &[Source]) -> anyhow::Result<Session> {
        let handles = group.iter().map(|source| source.volume.handle.clone()).collect();
        // A native machine copies the volumes.
        let limit = scale_timeout(
            group.iter().map(|source| source.volume.bytes).fold(0, u64::saturating_add),
        );
        let started = Instant::now();
        let (mut session, mut response) =
            self.send_request(node, &MachineRequest::Capture(handles)).await?;
        loop {
            match response {
                MachineResponse::Done => return Ok(session),
                MachineResponse::Go => ensure!(started.elapsed() < limit, "timed out"),
                _ => bail!("unexpected response"),
            }
            response = read_response(&mut session, FRAME_TIMEOUT).await?;
        }
    }
}

/// The machines that can capture all volumes of a group.
pub(super) fn list_common_nodes(view: &View, group: &[Source]) -> BTreeSet<String> {
    let list_nodes = |source: &Source| -> BTreeSet<String> {
        if source.volume.sort != VolumeKind::Replicated {
            return [source.volume.node.clone()].into();
        }
        // A deleted volume has no replicas.
        let volume = read_volume(view, source).unwrap_or_default();
        list_capturing_nodes(&volume).into_iter().map(str::to_owned).collect()
    };
    group.iter().map(list_nodes).reduce(|common, nodes| &common & &nodes).unwrap_or_default()
}

fn read_volume(view: &View, source: &Source) -> anyhow::Result<ReplicatedVolume> {
    let key = ObjectKey::new(resources::REPLICATED_VOLUMES, "", source.volume.handle.as_str());
    read_object(view, &key).context("the ReplicatedVolume no longer exists")
}

fn has_copy_on_write(view: &View, node: &str) -> bool {
    let machine: Option<Machine> =
        read_object(view, &ObjectKey::new(resources::MACHINES, "", node));
    let version = machine.and_then(|machine| machine.status?.version);
    version.as_deref().is_none_or(Version::has_copy_on_write)
}
