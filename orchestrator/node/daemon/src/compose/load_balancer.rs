//! Startup of load balancer address announcements, and the additional names of the API server.

use std::net::IpAddr;
use std::sync::Arc;

use podium_node_network::load_balancer_announcer::{self, Announcer};
use podium_pki::ca::ServerNames;
use podium_uplink::heartbeat::HeartbeatTable;
use tokio::sync::watch;

use super::{NodeContext, SHUTDOWN_TIMEOUT};

impl NodeContext {
    /// Announces the load balancer addresses assigned to this node. At shutdown, the returned future waits until other
    /// nodes take them over.
    pub(super) fn start_announcer(
        &self,
        heartbeats: Arc<HeartbeatTable>,
    ) -> impl Future<Output = ()> + use<> {
        let (is_announcing_tx, mut is_announcing) = watch::channel(false);
        let announcer = Announcer {
            store: Arc::clone(&self.state),
            client: Arc::clone(&self.client),
            heartbeats,
            directory: self.directory.clone(),
            addresses: self.machine.addresses.clone(),
            shutdown: self.machine.shutdown.clone(),
            chosen: is_announcing_tx,
        };
        podium_tasks::spawn(announcer.run());
        async move {
            // After a timeout, other nodes take over once they detect that this machine is down.
            let _ = tokio::time::timeout(
                SHUTDOWN_TIMEOUT,
                is_announcing.wait_for(|announcing| !announcing),
            )
            .await;
        }
    }

    /// Extends the server names with the configured API names and the API's load balancer addresses.
    pub(super) fn with_api_names(
        &self,
        mut server_names: watch::Receiver<ServerNames>,
    ) -> watch::Receiver<ServerNames> {
        let configured = self.config.cluster.api_names.clone();
        let mut api_addresses = load_balancer_announcer::api_addresses(Arc::clone(&self.state));
        let extend = move |mut names: ServerNames, api_addresses: Vec<IpAddr>| {
            for name in &configured {
                match name.parse() {
                    Ok(address) => names.other_addresses.push(address),
                    Err(_) => names.others.push(name.clone()),
                }
            }
            names.other_addresses.extend(api_addresses);
            names
        };
        let (sender, receiver) = watch::channel(extend(server_names.borrow().clone(), Vec::new()));
        podium_tasks::spawn(async move {
            loop {
                tokio::select! {
                    Ok(()) = server_names.changed() => {}
                    Ok(()) = api_addresses.changed() => {}
                    else => return,
                }
                let addresses = api_addresses.borrow_and_update().iter().copied().collect();
                sender.send_replace(extend(server_names.borrow_and_update().clone(), addresses));
            }
        });
        receiver
    }
}
