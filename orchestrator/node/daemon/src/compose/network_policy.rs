//! The node's filter, between the agent and the pod network.

use std::sync::{Arc, PoisonError};

use anyhow::Context as _;
use podium_node_network::network_policy_enforcement::{Filtered, Following};
use podium_node_network::pod_network::Network;

use super::{API_PORT, Parts};

impl Parts {
    /// Starts the filter; pods join the network through what this gives.
    pub(super) fn start_filter(&self, network: Network) -> anyhow::Result<Filtered<Network>> {
        let attached = self.dataplane.lock().unwrap_or_else(PoisonError::into_inner).attached();
        let following = Following {
            store: Arc::clone(&self.state),
            name: self.name.clone(),
            families: self.families.clone(),
            addresses: self.machine.addresses.clone(),
            dns: self.ranges.dns.into(),
            overlay: self.overlay.clone(),
            api_port: API_PORT,
        };
        Ok(Filtered::start(network, attached.context("look for pods' links")?, following))
    }
}
