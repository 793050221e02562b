//! Blank machines on this one's network, if its config says so.

use std::sync::Arc;

use podium_membership::netboot::Netboot;

use super::NodeContext;

impl NodeContext {
    /// Every node can boot them. To let one in takes a voter, who may write Machines.
    pub(super) fn start_netboot(&self) {
        if self.config.netboot.is_none() {
            return;
        }
        let netboot = Netboot {
            client: self.voter.as_ref().map(|_| Arc::clone(&self.client)),
            state: Arc::clone(&self.state),
            addresses: self.machine.addresses.clone(),
        };
        tokio::spawn(async move {
            if let Err(error) = netboot.run().await {
                tracing::error!("this machine boots no others: {error:#}");
            }
        });
    }
}
