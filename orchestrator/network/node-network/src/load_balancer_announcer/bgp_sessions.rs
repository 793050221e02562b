//! This node's sessions: one with each BGPPeer that selects it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use podium_announce::bgp::{PathAttributes, Peer, Routes, speak};
use podium_controllers::selector::selects;
use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::podium::address_pool::{AnnounceMode, community};
use podium_types::kinds::podium::bgp_peer::BgpPeer;
use podium_uplink::informer::Id;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

use super::AssignedAddresses;

/// See the module.
#[derive(Default)]
pub(super) struct Routers {
    routes: watch::Sender<Routes>,
    /// By the names of the BGPPeers.
    speakers: BTreeMap<String, Speaker>,
    news: Arc<Notify>,
}

/// Speaks until it is dropped.
struct Speaker {
    peer: Peer,
    /// Why no session stands.
    failure: watch::Receiver<Option<String>>,
    task: JoinHandle<Infallible>,
}

impl Drop for Speaker {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Routers {
    /// Has all routers told these. A node in doubt may be cut off from the pods, or be all that is left.
    pub(super) fn tell(&self, mine: &AssignedAddresses, last_resort: bool) {
        let routed = mine.iter().filter(|(_, given)| given.announce == AnnounceMode::Bgp);
        let routes = routed.map(|(address, given)| {
            let communities = given.communities.iter().filter_map(|it| community(it)).collect();
            (*address, PathAttributes { communities, last_resort })
        });
        let routes: Routes = routes.collect();
        if *self.routes.borrow() != routes {
            self.routes.send_replace(routes);
        }
    }

    /// Begins and ends sessions; those whose peers are as they were go on. `addresses` are the machine's.
    pub(super) fn follow(
        &mut self,
        peers: &BTreeMap<Id, BgpPeer>,
        node: &Node,
        addresses: &[IpAddr],
    ) {
        let wanted = |((_, name), BgpPeer { spec, .. }): (&Id, &BgpPeer)| {
            let peer = Peer {
                address: spec.socket()?,
                asn: spec.peer_asn,
                local_asn: spec.local_asn,
                id: id(*addresses.first()?),
                hold_seconds: spec.hold_seconds,
            };
            let labels = node.metadata.labels.as_ref()?;
            selects(&spec.node_selector, Some(labels)).then(|| (name.clone(), peer))
        };
        let wanted: BTreeMap<String, Peer> = peers.iter().filter_map(wanted).collect();
        self.speakers.retain(|name, speaker| wanted.get(name) == Some(&speaker.peer));
        for (name, peer) in wanted {
            let (routes, news) = (&self.routes, &self.news);
            self.speakers
                .entry(name)
                .or_insert_with(|| start(peer, routes.subscribe(), Arc::clone(news)));
        }
    }

    /// For each BGPPeer why no session stands, if none does.
    pub(super) fn sessions(&self) -> BTreeMap<String, Option<String>> {
        let speakers = self.speakers.iter();
        speakers.map(|(name, speaker)| (name.clone(), speaker.failure.borrow().clone())).collect()
    }

    /// Waits until [`Routers::sessions`] may differ. Safe to cancel.
    pub(super) async fn changed(&self) {
        self.news.notified().await;
    }
}

fn start(peer: Peer, routes: watch::Receiver<Routes>, news: Arc<Notify>) -> Speaker {
    let (say, failure) = watch::channel(Some("connecting".to_owned()));
    let report = move |failure: Option<String>| {
        if say.send_replace(failure.clone()) != failure {
            let how = failure.as_deref().unwrap_or("established");
            tracing::info!(router = %peer.address, "BGP: {how}");
            news.notify_one();
        }
    };
    Speaker { peer, failure, task: tokio::spawn(speak(peer, routes, report)) }
}

/// Any number will do that no other speaker has (RFC 6286).
fn id(address: IpAddr) -> Ipv4Addr {
    match address {
        IpAddr::V4(address) => address,
        IpAddr::V6(address) => {
            let [.., a, b, c, d] = address.octets();
            Ipv4Addr::new(a, b, c, d)
        }
    }
}
