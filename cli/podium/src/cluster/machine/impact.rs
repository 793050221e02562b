//! What the cluster loses while a machine is off, or when its disk is wiped.

use anyhow::Context as _;
use podium_types::kinds::podium::allotment::Allotment;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use podium_types::{object, trash};
use serde_json::Value;

use crate::cluster::objects::list_nodes;
use crate::cluster::voters::find_quorum_loss;
use crate::connect::Api;

#[derive(Debug, Default)]
pub(crate) struct Impact {
    /// The number of voters, if they have no quorum without the machine.
    pub(super) quorum: Option<usize>,
    /// The claims whose other replicas are all stale or unavailable.
    pub(super) last_replicas: Vec<String>,
    /// The claims whose volumes are not replicated.
    pub(super) only_copies: Vec<String>,
    /// The claims that have snapshots on the machine.
    pub(super) snapshots: Vec<String>,
}

impl Impact {
    /// Finds out whether the quorum or any volume depends on the machine.
    pub(super) fn assess(api: &Api, name: &str) -> anyhow::Result<Self> {
        let mut impact = Self { quorum: find_quorum_loss(api, name)?, ..Self::default() };
        let is_live = |storage: &Value| {
            object::label(storage, trash::VOLUME_LABEL).is_none()
                && object::deletion_timestamp(storage).is_none()
        };
        for allotment in api.items("/apis/podium.dev/v1/allotments")?.into_iter().filter(is_live) {
            let Allotment { spec, status, .. } =
                serde_json::from_value(allotment).context("cannot parse an Allotment")?;
            if spec.node_name == name && spec.is_on_node() && status.was_created() {
                let claims =
                    if spec.snapshot { &mut impact.snapshots } else { &mut impact.only_copies };
                claims.push(spec.claim);
            }
        }
        let nodes = list_nodes(api)?;
        let stays_available = |other: &str| {
            other != name && nodes.iter().any(|node| node.name() == other && node.is_ready())
        };
        for volume in
            api.items("/apis/podium.dev/v1/replicatedvolumes")?.into_iter().filter(is_live)
        {
            let volume: ReplicatedVolume =
                serde_json::from_value(volume).context("cannot parse a ReplicatedVolume")?;
            if volume.in_sync().any(|replica| replica.node_name == name)
                && !volume.in_sync().any(|replica| stays_available(&replica.node_name))
            {
                let claims = if volume.spec.replicas > 1 {
                    &mut impact.last_replicas
                } else {
                    &mut impact.only_copies
                };
                claims.push(volume.spec.claim);
            }
        }
        Ok(impact)
    }

    /// Returns one warning for each thing that would be lost without the machine `name`.
    pub(super) fn describe(&self, name: &str) -> Vec<String> {
        let mut losses = Vec::new();
        if self.quorum.is_some() {
            losses.push(format!("the cluster has no quorum without {name}"));
        }
        for (copy, claims) in [
            ("last in-sync replica", &self.last_replicas),
            ("only copy", &self.only_copies),
            ("snapshots", &self.snapshots),
        ] {
            if !claims.is_empty() {
                losses
                    .push(format!("{name} has the {copy} of these volumes: {}", claims.join(", ")));
            }
        }
        losses
    }
}

/// Describes the impact of losing a machine, or says that it is unknown.
pub(crate) fn list_losses(api: &Api, name: &str) -> Vec<String> {
    match Impact::assess(api, name) {
        Ok(impact) => impact.describe(name),
        Err(error) => vec![format!("the effect on quorum and volumes is unknown: {error:#}")],
    }
}
