//! Startup of the kubelet port, which forwards connections to an API server ([`podium_api::http::kubelet`]).

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use podium_api::http::kubelet;
use podium_node_network::api_proxy;

use super::{API_PORT, NodeContext};

/// The delay before trying again to bind the kubelet API port. A `hostNetwork` pod may hold it, which must not stop the
/// node.
const RETRY_DELAY: Duration = Duration::from_secs(30);

impl NodeContext {
    /// Listens on the kubelet port and forwards connections to the local API server, or on a worker to a voter's.
    pub(super) fn start_kubelet_port(&self) {
        let is_voter = self.voter.is_some();
        let voters = self.voter_addresses();
        let local = SocketAddr::from((Ipv4Addr::LOCALHOST, API_PORT));
        let servers = move || if is_voter { vec![local] } else { voters() };
        let preamble = kubelet::preamble(&self.name);
        podium_tasks::spawn(async move {
            let address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, kubelet::PORT));
            let listener = loop {
                match podium_peer::bind(address) {
                    Ok(listener) => break listener,
                    Err(error) => {
                        tracing::warn!(%error, "cannot bind the kubelet API to {address}");
                    }
                }
                tokio::time::sleep(RETRY_DELAY).await;
            };
            api_proxy::run_with_preamble(listener, servers, &preamble).await
        });
    }

    /// Returns a closure that lists the current API addresses of the voters.
    pub(super) fn voter_addresses(&self) -> impl Fn() -> Vec<SocketAddr> + Send + Sync + use<> {
        let (directory, own) = (self.directory.clone(), self.machine.addresses.clone());
        move || {
            let (directory, own) = (directory.borrow(), own.borrow());
            let voters = directory.values().filter(|entry| entry.voter);
            let first = voters.filter_map(|entry| entry.address_for(&own));
            first.map(|address| SocketAddr::new(address, API_PORT)).collect()
        }
    }
}
