//! Resolves the host names of backends with the machine's name servers, because the gateway process has no resolver.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt as _;
use podium_gateway::table::Endpoints;
use podium_gateway_routes::ExternalBackends;
use podium_types::names::special_address;
use tokio::sync::watch;

const INTERVAL: Duration = Duration::from_secs(30);
const CONCURRENCY: usize = 4;
const ADDRESSES_MAX: usize = 32;

type Addresses = BTreeMap<(String, u16), Vec<SocketAddr>>;

/// Resolves in the background until it is dropped.
pub(super) struct ExternalNames {
    backends: watch::Sender<ExternalBackends>,
    resolved: watch::Receiver<Addresses>,
}

impl ExternalNames {
    pub(super) fn start() -> Self {
        let (backends, requests) = watch::channel(ExternalBackends::new());
        let (results, resolved) = watch::channel(Addresses::new());
        podium_tasks::spawn(resolve_periodically(requests, results));
        Self { backends, resolved }
    }

    pub(super) fn set(&self, backends: ExternalBackends) {
        self.backends.send_if_modified(|current| std::mem::replace(current, backends) != *current);
    }

    /// Omits unresolved backends, so that a gateway process that has outlived `node` keeps their addresses.
    pub(super) fn endpoints(&self) -> Endpoints {
        let resolved = self.resolved.borrow();
        self.backends
            .borrow()
            .iter()
            .filter_map(|(name, host)| Some((name.clone(), resolved.get(host)?.clone())))
            .collect()
    }

    pub(super) async fn changed(&mut self) -> Option<()> {
        self.resolved.changed().await.ok()
    }
}

/// Resolves the requested hosts whenever they change and after each [`INTERVAL`], until their sender is dropped.
async fn resolve_periodically(
    mut requests: watch::Receiver<ExternalBackends>,
    results: watch::Sender<Addresses>,
) {
    loop {
        let hosts: BTreeSet<(String, u16)> =
            requests.borrow_and_update().values().cloned().collect();
        results.send_modify(|resolved| resolved.retain(|host, _| hosts.contains(host)));
        futures::stream::iter(hosts)
            .for_each_concurrent(CONCURRENCY, |host| resolve(host, &results))
            .await;
        let change = tokio::time::timeout(INTERVAL, requests.changed()).await;
        let is_sender_dropped = matches!(change, Ok(Err(_)));
        if is_sender_dropped {
            return;
        }
    }
}

/// Resolves a host name and port, and publishes the addresses in `results` if they have changed.
async fn resolve(host: (String, u16), results: &watch::Sender<Addresses>) {
    match tokio::net::lookup_host(host.clone()).await.map(select_addresses) {
        Ok(addresses) => {
            if addresses.is_empty() {
                tracing::warn!(
                    host = host.0,
                    "gateway: a backend has only loopback or link-local addresses, which are refused"
                );
            }
            results.send_if_modified(|resolved| {
                resolved.insert(host, addresses.clone()) != Some(addresses)
            });
        }
        Err(error) => {
            tracing::warn!(host = host.0, %error, "gateway: cannot resolve a backend; keeping its last addresses");
        }
    }
}

/// The gateway runs in the host's network, where loopback and link-local addresses lead to the node and to cloud
/// metadata.
fn select_addresses(resolved: impl Iterator<Item = SocketAddr>) -> Vec<SocketAddr> {
    let mut addresses: Vec<SocketAddr> =
        resolved.filter(|address| special_address(address.ip().to_canonical()).is_none()).collect();
    if addresses.iter().any(SocketAddr::is_ipv4) {
        addresses.retain(SocketAddr::is_ipv4);
    }
    addresses.sort();
    addresses.truncate(ADDRESSES_MAX);
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_and_link_local_addresses_are_refused() {
        let all = [
            "127.0.0.1:80",
            "0.0.0.0:80",
            "169.254.1.1:80",
            "[::ffff:127.0.0.1]:80",
            "[::1]:80",
            "[2001:db8::1]:80",
        ]
        .map(|text| text.parse().unwrap());
        assert_eq!(select_addresses(all.into_iter()), all[5..]);
    }
}
