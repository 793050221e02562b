//! Captures a [group](super::groups) of volumes for a backup, with copy-on-write snapshots that last as long as one
//! session.
//!
//! The members of a workload may be on several machines. Each holds its writes until all do, so that there is an
//! instant that all snapshots show.
//!
//! Snapshot files take their place on a machine of an older release, and for a replicated volume that its primary
//! cannot read locally.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures::future::try_join_all;
use podium_backup::format::VolumeKind;
use podium_backup::wire::{CaptureCommand, MachineRequest, MachineResponse};
use podium_peer::frame;
use podium_store::{StoreHandle as _, View};
use podium_types::kind::resources;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use podium_types::version_gate::Version;
use podium_types::{Machine, ObjectKey};
use tokio::time::{Instant, sleep};

use super::groups::{is_capture_valid, list_capturing_nodes, split_members};
use super::snapshots::{SnapshotFile, Source, scale_timeout};
use super::{Backups, FRAME_TIMEOUT, Session, read_object, read_response};

/// The delays between attempts. A capture fails while a volume is being opened, closed or taken over, which takes
/// seconds.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(8)];

pub(super) enum Captured {
    /// One for each machine.
    Sessions(Vec<MachineCapture>),
    /// One snapshot file per volume, in the group's order.
    Files(Vec<SnapshotFile>),
}

/// The volumes that one machine has captured.
pub(super) struct MachineCapture {
    pub(super) node: String,
    /// Their positions in the group, in the order in which the machine sends them.
    pub(super) positions: Vec<usize>,
    pub(super) session: Session,
}

impl MachineCapture {
    /// Waits for a response, before which the machine sends `Go` as a heartbeat.
    async fn wait_for(&mut self, expected: MachineResponse, limit: Duration) -> anyhow::Result<()> {
        let started = Instant::now();
        let wait = async {
            loop {
                match read_response(&mut self.session, FRAME_TIMEOUT).await? {
                    response if response == expected => return Ok(()),
                    MachineResponse::Go => ensure!(started.elapsed() < limit, "timed out"),
                    _ => bail!("unexpected response"),
                }
            }
        };
        let result: anyhow::Result<()> = wait.await;
        result.with_context(|| format!("cannot take a snapshot on {}", self.node))
    }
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

    /// Captures the volumes at one instant, each member's on a machine that has them all, and returns the sessions from
    /// which their data can be read. Returns `None` if the group needs snapshot files instead.
    async fn try_capture(&self, group: &[Source]) -> anyhow::Result<Option<Captured>> {
        if group.iter().any(|source| source.volume.sort == VolumeKind::Snapshot) {
            return Ok(None);
        }
        let before = self.store.read().await?;
        let Some(positions) = self.choose_nodes(&before, group).await else {
            ensure!(
                group.len() == 1,
                "cannot capture the pod's volumes at one instant, because its machine is unreachable or lacks an in-sync replica of one; \
                 if that lasts and all of them are replicated, delete the pod so that it moves"
            );
            return Ok(None);
        };
        let is_supported = if positions.len() > 1 {
            Version::has_cross_machine_copies
        } else {
            Version::has_copy_on_write
        };
        if let Some(node) = positions.keys().find(|node| !has_version(&before, node, is_supported))
        {
            ensure!(
                split_members(group).count() == 1,
                "the release of {node} cannot capture the volumes of several pods at one instant"
            );
            tracing::warn!(
                machine = node,
                "this machine's release takes the snapshots of a pod's volumes one after another"
            );
            return Ok(None);
        }
        let captures = self.request_captures(positions, group).await?;
        let after = self.store.read().await?;
        for MachineCapture { node, positions, .. } in &captures {
            let sources = positions.iter().map(|position| &group[*position]);
            for source in sources.filter(|source| source.volume.sort == VolumeKind::Replicated) {
                let is_valid = is_capture_valid(
                    &read_volume(&before, source)?,
                    &read_volume(&after, source)?,
                    node,
                );
                ensure!(
                    is_valid,
                    "{} changed its primary, or its replica on {node} failed, during the snapshot",
                    source.claim
                );
            }
        }
        Ok(Some(Captured::Sessions(captures)))
    }

    /// Chooses a machine for each member, and returns the positions in `group` of each machine's volumes.
    pub(super) async fn choose_nodes(
        &self,
        view: &View,
        group: &[Source],
    ) -> Option<BTreeMap<String, Vec<usize>>> {
        let mut positions = BTreeMap::<_, Vec<usize>>::new();
        let mut unassigned = 0..group.len();
        for member in split_members(group) {
            let node = self.choose_node(view, member).await?;
            positions.entry(node).or_default().extend(unassigned.by_ref().take(member.len()));
        }
        Some(positions)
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

    /// Asks the machines to capture their volumes, and waits until all have. Dropping the sessions ends any hold.
    async fn request_captures(
        &self,
        positions: BTreeMap<String, Vec<usize>>,
        group: &[Source],
    ) -> anyhow::Result<Vec<MachineCapture>> {
        let is_joint = positions.len() > 1;
        let mut captures = Vec::new();
        for (node, positions) in positions {
            let handles = positions.iter().map(|position| group[*position].volume.handle.clone());
            let request = match is_joint {
                true => MachineRequest::CaptureTogether(handles.collect()),
                false => MachineRequest::Capture(handles.collect()),
            };
            let session = self.connect(&node).await;
            let mut session =
                session.with_context(|| format!("cannot take a snapshot on {node}"))?;
            frame::send(&mut session, &request, FRAME_TIMEOUT).await?;
            captures.push(MachineCapture { node, positions, session });
        }
        // A native machine copies the volumes.
        let limit = scale_timeout(
            group.iter().map(|source| source.volume.bytes).fold(0, u64::saturating_add),
        );
        let steps = [
            (MachineResponse::Prepared, CaptureCommand::Hold),
            (MachineResponse::Held, CaptureCommand::Release),
        ];
        for (response, command) in steps.into_iter().filter(|_| is_joint) {
            let waits =
                captures.iter_mut().map(|capture| capture.wait_for(response.clone(), limit));
            try_join_all(waits).await?;
            let commands = captures.iter_mut();
            try_join_all(
                commands.map(|capture| frame::send(&mut capture.session, &command, FRAME_TIMEOUT)),
            )
            .await?;
        }
        try_join_all(
            captures.iter_mut().map(|capture| capture.wait_for(MachineResponse::Done, limit)),
        )
        .await?;
        Ok(captures)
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

fn has_version(view: &View, node: &str, is_supported: fn(&str) -> bool) -> bool {
    let machine: Option<Machine> =
        read_object(view, &ObjectKey::new(resources::MACHINES, "", node));
    let version = machine.and_then(|machine| machine.status?.version);
    version.as_deref().is_none_or(is_supported)
}
