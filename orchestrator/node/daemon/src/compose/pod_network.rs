//! How the node's pods are reached: its data path, the ways to other nodes, and its own addresses as they change.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use anyhow::Context as _;
use podium_agent::Agent;
use podium_dataplane::overlay::{OverlayConfig, OverlayMode};
use podium_dataplane::{Dataplane, DataplaneConfig};
use podium_node_network::overlay::{self, OverlayContext};
use tokio::sync::watch;

use super::NodeContext;
use super::cidrs::Ranges;

/// What pods' links start from, less what the overlay adds; they follow the machine's link when it is looked at.
const ETHERNET_MTU_BYTES: u32 = 1500;

pub(super) fn open_dataplane(ranges: Ranges, overlay: &OverlayMode) -> anyhow::Result<Dataplane> {
    let overhead = overlay.overhead_bytes(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    let config = DataplaneConfig {
        families: vec![ranges.ipv4()],
        mtu_bytes: ETHERNET_MTU_BYTES.saturating_sub(overhead),
    };
    Dataplane::open(config).context("prepare the data path")
}

/// What pods are told of the machine's addresses: the first of each family.
pub(super) fn for_pods(all: &[IpAddr]) -> Vec<IpAddr> {
    let first = |ipv4: bool| all.iter().copied().find(|address| address.is_ipv4() == ipv4);
    [true, false].into_iter().filter_map(first).collect()
}

impl NodeContext {
    /// Keeps the ways to other nodes' pods, and tells this node's pods where it is. The receiver says whether the kernel has what that takes.
    pub(super) fn start_paths(&self, agent: Agent) -> watch::Receiver<bool> {
        let mut addresses = self.machine.addresses.clone();
        tokio::spawn(async move {
            loop {
                let now = for_pods(&addresses.borrow_and_update());
                // Between two leases the last address is the best answer.
                if !now.is_empty() {
                    agent.move_to(now);
                }
                if addresses.changed().await.is_err() {
                    return;
                }
            }
        });
        let (works, working) = watch::channel(false);
        tokio::spawn(overlay::run(OverlayContext {
            store: Arc::clone(&self.state),
            name: self.name.clone(),
            config: OverlayConfig {
                mode: self.overlay.clone(),
                node_pods: self.ranges.node_pods,
                cluster_pods: self.ranges.cluster_pods,
            },
            dataplane: Arc::clone(&self.dataplane),
            addresses: self.machine.addresses.clone(),
            families: self.families.clone(),
            machines: Arc::clone(&self.cluster.peers),
            works,
        }));
        working
    }
}
