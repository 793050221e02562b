//! Startup of NetworkPolicy enforcement, which sits between the agent and the pod network.

use std::sync::Arc;

use anyhow::Context as _;
use podium_node_network::network_policy_enforcement::{
    PolicyContext, PolicyPodNetwork, drop_events,
};
use podium_node_network::pod_network::Network;
use podium_std_ext::MutexExt as _;

use super::{API_PORT, NodeContext};

impl NodeContext {
    /// Starts NetworkPolicy enforcement. Pods must attach through the returned network.
    pub(super) fn start_network_policy(
        &self,
        network: Network,
    ) -> anyhow::Result<PolicyPodNetwork<Network>> {
        let attached = self.dataplane.lock_unpoisoned().attached();
        let flow_cleaner = self.dataplane.lock_unpoisoned().flow_cleaner();
        podium_tasks::spawn(drop_events::run(
            Arc::clone(&self.state),
            self.name.clone(),
            Arc::clone(&self.client),
            Arc::clone(&self.clock),
        ));
        let context = PolicyContext {
            store: Arc::clone(&self.state),
            name: self.name.clone(),
            families: self.families.clone(),
            addresses: self.machine.addresses.clone(),
            dns: self.ranges.dns.into(),
            overlay: self.overlay.clone(),
            api_port: API_PORT,
            flow_cleaner,
            client: Arc::clone(&self.client),
            clock: Arc::clone(&self.clock),
        };
        Ok(PolicyPodNetwork::start(
            network,
            attached.context("cannot list pod network interfaces")?,
            context,
        ))
    }
}
