//! BGP session management: one session for each BGPPeer that selects this node.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use podium_announce::bgp::{PathAttributes, Peer, Routes, advertise_to_router};
use podium_controllers::selector::selects;
use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::podium::address_pool::{AnnounceMode, community};
use podium_types::kinds::podium::bgp_peer::BgpPeer;
use podium_uplink::informer::Id;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

use super::AssignedAddresses;

/// This node's BGP sessions and advertised routes.
#[derive(Default)]
pub(super) struct Routers {
    routes: watch::Sender<Routes>,
    /// Keyed by BGPPeer name.
    speakers: BTreeMap<String, Speaker>,
    notify: Arc<Notify>,
}

/// A BGP speaker task, which runs until dropped.
struct Speaker {
    peer: Peer,
    /// The reason the session is not established, if any.
    failure: watch::Receiver<Option<String>>,
    task: JoinHandle<Infallible>,
}

impl Drop for Speaker {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Routers {
    /// Advertises these addresses to all routers. `last_resort` is set if the node cannot reach the Raft quorum: it may
    /// be cut off from the pods, or be the only node left.
    pub(super) fn advertise(&self, assigned: &AssignedAddresses, last_resort: bool) {
        let routed = assigned.iter().filter(|(_, spec)| spec.announce == AnnounceMode::Bgp);
        let routes = routed.map(|(address, spec)| {
            let communities = spec.communities.iter().filter_map(|text| community(text)).collect();
            (*address, PathAttributes { communities, last_resort })
        });
        let routes: Routes = routes.collect();
        if *self.routes.borrow() != routes {
            self.routes.send_replace(routes);
        }
    }

    /// Starts and stops sessions, keeping those whose peer is unchanged. `addresses` are the machine's addresses.
    pub(super) fn sync_sessions(
        &mut self,
        peers: &BTreeMap<Id, BgpPeer>,
        node: &Node,
        addresses: &[IpAddr],
    ) {
        let mut desired = BTreeMap::new();
        for ((_, name), peer) in peers {
            if let Some(peer) = select_peer(peer, node, addresses) {
                desired.insert(name.clone(), peer);
            }
        }
        self.speakers.retain(|name, speaker| desired.get(name) == Some(&speaker.peer));
        for (name, peer) in desired {
            self.speakers
                .entry(name)
                .or_insert_with(|| start(peer, self.routes.subscribe(), Arc::clone(&self.notify)));
        }
    }

    /// Returns each BGPPeer's session error, or `None` if the session is established.
    pub(super) fn sessions(&self) -> BTreeMap<String, Option<String>> {
        let speakers = self.speakers.iter();
        speakers.map(|(name, speaker)| (name.clone(), speaker.failure.borrow().clone())).collect()
    }

    /// Waits until [`Routers::sessions`] may have changed. Cancel-safe.
    pub(super) async fn changed(&self) {
        self.notify.notified().await;
    }
}

/// Returns the session parameters of a BGPPeer that selects this node.
fn select_peer(BgpPeer { spec, .. }: &BgpPeer, node: &Node, addresses: &[IpAddr]) -> Option<Peer> {
    let peer = Peer {
        address: spec.socket()?,
        asn: spec.peer_asn,
        local_asn: spec.local_asn,
        id: id(*addresses.first()?),
        hold_seconds: spec.hold_seconds,
    };
    let labels = node.metadata.labels.as_ref()?;
    selects(&spec.node_selector, Some(labels)).then_some(peer)
}

fn start(peer: Peer, routes: watch::Receiver<Routes>, notify: Arc<Notify>) -> Speaker {
    let (failure_sender, failure) = watch::channel(Some("connecting".to_owned()));
    let report = move |failure: Option<String>| {
        if failure_sender.send_replace(failure.clone()) != failure {
            let state = failure.as_deref().unwrap_or("established");
            tracing::info!(router = %peer.address, "BGP session: {state}");
            notify.notify_one();
        }
    };
    Speaker { peer, failure, task: podium_tasks::spawn(advertise_to_router(peer, routes, report)) }
}

/// Derives the BGP identifier, which only has to be unique (RFC 6286).
fn id(address: IpAddr) -> Ipv4Addr {
    match address {
        IpAddr::V4(address) => address,
        IpAddr::V6(address) => {
            let [.., a, b, c, d] = address.octets();
            Ipv4Addr::new(a, b, c, d)
        }
    }
}
