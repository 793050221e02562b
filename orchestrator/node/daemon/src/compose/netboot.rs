//! Startup of the network boot server for blank machines, if configured.

use std::sync::Arc;

use podium_membership::netboot::Netboot;

use super::NodeContext;

impl NodeContext {
    /// Starts the network boot service. Any node can serve it, but only a voter can admit a machine, because that
    /// writes a Machine object.
    pub(super) fn start_netboot(&self) {
        if self.config.netboot.is_none() {
            return;
        }
        let netboot = Netboot {
            client: self.voter.as_ref().map(|_| Arc::clone(&self.client)),
            state: Arc::clone(&self.state),
            addresses: self.machine.addresses.clone(),
        };
        podium_tasks::spawn(async move {
            if let Err(error) = netboot.run().await {
                tracing::error!("the network boot server failed: {error:#}");
            }
        });
    }
}
