//! Sends the API connections of a voter's pods to the leader while the voter itself cannot serve, for example during a
//! repair.
//!
//! Without a reachable leader they stay with the local API server, which still has the last known state.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use podium_api::host_traits::LeaderMonitor as _;
use podium_control_plane::RaftStore;
use podium_store::StoreHandle as _;
use tokio::sync::watch;

use super::NodeContext;

/// The interval between searches for a leader.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl NodeContext {
    /// Returns the addresses that replace the local API server for pods. Normally there are none; while this voter has
    /// no leader, it is the address of a leader that the other voters report.
    pub(super) fn start_api_failover(&self) -> watch::Receiver<Vec<IpAddr>> {
        let (sender, receiver) = watch::channel(Vec::new());
        let Some(voter) = &self.voter else { return receiver };
        let store = Arc::clone(&voter.store);
        let monitor = Arc::clone(&self.cluster.bootstrap);
        let directory = self.directory.clone();
        let own_addresses = self.machine.addresses.clone();
        let find_address = move |key: Vec<u8>| {
            directory
                .borrow()
                .values()
                .find(|entry| entry.key == key)?
                .address_for(&own_addresses.borrow())
        };
        podium_tasks::spawn(async move {
            loop {
                monitor.leader_lost().await;
                while monitor.leaderless().is_some() {
                    let address = find_leader_key(&store).await.and_then(&find_address);
                    sender.send_replace(Vec::from_iter(address));
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                sender.send_replace(Vec::new());
            }
        });
        receiver
    }
}

async fn find_leader_key(store: &RaftStore) -> Option<Vec<u8>> {
    let (leader, _) = store.led().await.into_iter().find(|(_, is_leader)| *is_leader)?;
    Some(store.status().membership.members.get(&leader)?.public_key.clone())
}
