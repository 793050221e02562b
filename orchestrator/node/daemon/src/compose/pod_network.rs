//! Pod network startup: the data path, the overlay, and tracking of the node's addresses.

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

/// The initial pod MTU, before overlay overhead is subtracted. It is adjusted later to match the machine's interface.
const ETHERNET_MTU_BYTES: u32 = 1500;

pub(super) fn open_dataplane(ranges: Ranges, overlay: &OverlayMode) -> anyhow::Result<Dataplane> {
    let overhead = overlay.overhead_bytes(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    let config = DataplaneConfig {
        families: vec![ranges.ipv4()],
        mtu_bytes: ETHERNET_MTU_BYTES.saturating_sub(overhead),
    };
    Dataplane::open(config).context("cannot set up the data path")
}

/// The host IPs reported to pods: the first address of each family.
pub(super) fn host_ips(all: &[IpAddr]) -> Vec<IpAddr> {
    let first = |ipv4: bool| all.iter().copied().find(|address| address.is_ipv4() == ipv4);
    [true, false].into_iter().filter_map(first).collect()
}

impl NodeContext {
    /// Starts the overlay and keeps the pods' host IPs current. The receiver reports whether the overlay is set up in
    /// the kernel.
    pub(super) fn start_overlay(&self, agent: Agent) -> watch::Receiver<bool> {
        let mut addresses = self.machine.addresses.clone();
        podium_tasks::spawn(async move {
            loop {
                let host_addresses = host_ips(&addresses.borrow_and_update());
                // Keep the last address between DHCP leases.
                if !host_addresses.is_empty() {
                    agent.move_to(host_addresses);
                }
                if addresses.changed().await.is_err() {
                    return;
                }
            }
        });
        let (is_ready_tx, is_ready) = watch::channel(false);
        podium_tasks::spawn(overlay::run(OverlayContext {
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
            is_supported: is_ready_tx,
        }));
        is_ready
    }
}
