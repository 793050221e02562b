//! LoadBalancer address announcer (the counterpart of the MetalLB speaker). Reports this node's networks and BGP sessions to the leader,
//! and announces the addresses assigned to the node.
//!
//! While the cluster has no Announcement or BGPPeer, only three watches run: no timers, sockets or reports.
//!
//! Node selection is in `podium_controllers::load_balancer`, the protocols are in `podium_announce`, and packet forwarding is in
//! [`crate::service_proxy`].

mod bgp_sessions;
mod fencing;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::identity;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::{BoxFuture, Fuse, FusedFuture as _};
use podium_announce::layer2::{AnnouncedAddresses, LOOK, LinkError, Responder};
use podium_announce::quorum_contact::{QuorumContact, silence_of_most};
use podium_api::client::SharedClient;
use podium_link::netlink::Link;
use podium_store::StoreHandle;
use podium_types::k8s::api::core::v1::Node;
use podium_types::kind::resources;
use podium_types::kinds::podium::address_pool::AnnounceMode;
use podium_types::kinds::podium::announcement::{
    AnnounceCapabilities, Announcement, AnnouncementSpec, OFFER,
};
use podium_types::kinds::podium::bgp_peer::BgpPeer;
use podium_types::{ObjectKey, Step};
use podium_uplink::heartbeat::HeartbeatTable;
use podium_uplink::informer::{Id, Informer, InformerEvent, objects, take};
use podium_uplink::machine_directory::MachineDirectory;
use serde_json::json;
use tokio::sync::watch;

use self::bgp_sessions::Routers;
use self::fencing::QuorumTracker;

/// The addresses that this node is assigned to announce.
type AssignedAddresses = BTreeMap<IpAddr, AnnouncementSpec>;

/// The dependencies of the announcer loop.
pub struct Announcer {
    pub store: Arc<dyn StoreHandle>,
    pub client: SharedClient,
    /// Provides the node's name and the heartbeats it has received.
    pub board: Arc<HeartbeatTable>,
    pub directory: watch::Receiver<MachineDirectory>,
    /// The machine's own addresses.
    pub addresses: watch::Receiver<Vec<IpAddr>>,
    /// Set during shutdown, when the machine stops offering to announce.
    pub ending: watch::Receiver<Option<Duration>>,
    /// Publishes whether any address is assigned to this node.
    pub chosen: watch::Sender<bool>,
}

/// The objects read from the store.
#[derive(Default)]
struct AnnounceState {
    /// All Announcements; `None` until the initial sync.
    given: Option<BTreeMap<Id, Announcement>>,
    peers: BTreeMap<Id, BgpPeer>,
    node: Node,
}

/// Announcement state of the machine's network interfaces.
#[derive(Default)]
struct Kernel {
    responder: Option<Responder>,
    /// The last applied state, and when it was applied.
    told: Option<(AnnouncedAddresses, QuorumContact, Duration)>,
    /// The attached networks; `None` until the interfaces have been read.
    networks: Option<Vec<String>>,
    /// The last kernel error, kept so that it is logged only once.
    refusal: Option<String>,
}

impl Announcer {
    /// Never returns.
    pub fn run(mut self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let follow = |prefix| Informer::new(Arc::clone(&self.store), prefix);
            let mut given = follow(ObjectKey::prefix(&resources::ANNOUNCEMENTS, None));
            let mut peers = follow(ObjectKey::prefix(&resources::BGP_PEERS, None));
            let mut nodes = follow(self.key().storage_key());
            let (began, timings) = (Instant::now(), self.board.timings());
            let (mut known, mut kernel) = (AnnounceState::default(), Kernel::default());
            let (mut belief, mut routers) = (QuorumTracker::new(timings), Routers::default());
            let (mut confirming, mut offering) = (Fuse::terminated(), Fuse::terminated());
            loop {
                let (mine, now) = (known.mine(self.board.name()), began.elapsed());
                let standing = belief.standing(self.silence(), now);
                if belief.may_ask() && known.given.is_some() && confirming.is_terminated() {
                    confirming = self.confirm(&mine).fuse();
                }
                self.chosen.send_replace(!mine.is_empty());
                if let Some(standing) = standing {
                    kernel.follow(drawn(&mine), standing, now).await;
                }
                routers.tell(&mine, standing != Some(QuorumContact::Sure));
                routers.follow(&known.peers, &known.node, &self.addresses.borrow());
                let offer = self.offer(&known, &kernel, &routers);
                let is_offered = offer == AnnounceCapabilities::of(&known.node.metadata);
                if !is_offered && kernel.networks.is_some() && offering.is_terminated() {
                    offering = self.write(&known.node, offer).fuse();
                }
                let rests = !known.is_in_use() && kernel.rests();
                tokio::select! {
                    news = given.next() => take(known.given.get_or_insert_default(), &news, identity),
                    news = peers.next() => take(&mut known.peers, &news, identity),
                    news = nodes.next() => known.take_node(self.board.name(), &news),
                    holds = &mut confirming, if !confirming.is_terminated() => belief.answered(holds),
                    () = &mut offering, if !offering.is_terminated() => {}
                    () = routers.changed() => {}
                    Ok(()) = self.ending.changed() => {}
                    () = tokio::time::sleep(timings.beat), if !rests => {}
                }
            }
        })
    }

    fn key(&self) -> ObjectKey {
        ObjectKey::new(resources::NODES, "", self.board.name())
    }

    /// The time since the last contact with a majority of voters.
    fn silence(&self) -> Duration {
        let directory = self.directory.borrow();
        let voters = directory.iter().filter(|(_, entry)| entry.voter);
        silence_of_most(voters.map(|(name, _)| self.board.silence_of(name)).collect())
    }

    /// Confirms with the voters that these addresses are still assigned to this node. A negative result is delayed to rate-limit retries.
    fn confirm(&self, mine: &AssignedAddresses) -> BoxFuture<'static, bool> {
        let (store, client) = (Arc::clone(&self.store), Arc::clone(&self.client));
        let (name, pause) = (json!(self.board.name()), self.board.timings().beat);
        let keys: Vec<ObjectKey> = mine.keys().copied().map(Announcement::key).collect();
        Box::pin(async move {
            // This read makes a replica catch up. A worker's cache rejects it, but resyncs fully whenever it connects to a voter.
            let _ = store.read().await;
            for key in &keys {
                let given = client.get(key).await.ok().flatten().unwrap_or_default();
                if !given["spec"]["nodes"].as_array().is_some_and(|nodes| nodes.contains(&name)) {
                    tokio::time::sleep(pause).await;
                    return false;
                }
            }
            true
        })
    }

    fn offer(
        &self,
        known: &AnnounceState,
        kernel: &Kernel,
        routers: &Routers,
    ) -> Option<AnnounceCapabilities> {
        let networks = kernel.networks.clone().unwrap_or_default();
        (known.is_in_use() && self.ending.borrow().is_none())
            .then(|| AnnounceCapabilities { networks, sessions: routers.sessions() })
    }

    /// Writes the announce capabilities to the Node, then waits for the store to reflect them.
    fn write(&self, node: &Node, offer: Option<AnnounceCapabilities>) -> BoxFuture<'static, ()> {
        let annotations = json!({OFFER: offer.map(|offer| json!(offer).to_string())});
        let patch = json!({"metadata": {"uid": node.metadata.uid, "annotations": annotations}});
        let step = Step::Patch { key: self.key(), subresource: None, patch };
        let (client, pause) = (Arc::clone(&self.client), self.board.timings().beat);
        let is_known = node.metadata.uid.is_some();
        Box::pin(async move {
            if is_known && let Err(refusal) = client.call(step).await {
                tracing::debug!(%refusal, "cannot record this node's announce capabilities yet");
            }
            tokio::time::sleep(pause).await;
        })
    }
}

impl AnnounceState {
    fn is_in_use(&self) -> bool {
        !self.peers.is_empty() || self.given.as_ref().is_some_and(|given| !given.is_empty())
    }

    fn mine(&self, name: &str) -> AssignedAddresses {
        let all = self.given.iter().flat_map(BTreeMap::values);
        let mine = all.filter(|given| given.spec.nodes.iter().any(|node| node == name));
        mine.filter_map(|given| Some((given.address()?, given.spec.clone()))).collect()
    }

    /// The watch is by prefix, so events may include other nodes whose names start with this node's name.
    fn take_node(&mut self, name: &str, news: &InformerEvent) {
        for (_, node) in objects::<Node>(news).into_iter().filter(|(id, _)| id.1 == name) {
            self.node = node.unwrap_or_default();
        }
    }
}

impl Kernel {
    /// Applies changes to the kernel, and periodically reapplies unchanged state.
    async fn follow(&mut self, drawn: AnnouncedAddresses, standing: QuorumContact, now: Duration) {
        let is_told = |(known, of, at): &(AnnouncedAddresses, QuorumContact, Duration)| {
            *known == drawn && *of == standing && now < at.saturating_add(LOOK)
        };
        if self.told.as_ref().is_some_and(is_told) {
            return;
        }
        self.told = Some((drawn.clone(), standing, now));
        let responder = self.responder.take();
        let looked = tokio::task::spawn_blocking(move || {
            let mut responder = responder.map_or_else(|| Responder::open(is_port), Ok)?;
            let networks = responder.look(&drawn, standing, now);
            Ok::<_, LinkError>((responder, networks))
        });
        let looked = async {
            let (responder, networks) = looked.await??;
            self.responder = Some(responder);
            self.networks = Some(networks?.iter().map(ToString::to_string).collect());
            anyhow::Ok(())
        };
        let refusal = looked.await.err().map(|error| format!("{error:#}"));
        if let Some(refusal) = refusal.as_ref().filter(|it| self.refusal.as_ref() != Some(*it)) {
            tracing::error!("cannot announce load balancer addresses: {refusal}");
        }
        self.refusal = refusal;
    }

    /// Returns whether it is certain that no address is being announced.
    fn rests(&self) -> bool {
        let is_empty = |(drawn, ..): &(AnnouncedAddresses, QuorumContact, Duration)| {
            *drawn == AnnouncedAddresses::default()
        };
        self.refusal.is_none() && self.told.as_ref().is_some_and(is_empty)
    }
}

/// Watches the pool addresses that are assigned to the API server.
pub fn api_addresses(store: Arc<dyn StoreHandle>) -> watch::Receiver<BTreeSet<IpAddr>> {
    let (sender, receiver) = watch::channel(BTreeSet::new());
    let mut follower = Informer::new(store, ObjectKey::prefix(&resources::ANNOUNCEMENTS, None));
    tokio::spawn(async move {
        let mut given: BTreeMap<Id, Announcement> = BTreeMap::new();
        loop {
            take(&mut given, &follower.next().await, identity);
            given.retain(|_, given| given.spec.service.is_none());
            let now: BTreeSet<IpAddr> = given.values().filter_map(Announcement::address).collect();
            sender.send_if_modified(|known| std::mem::replace(known, now.clone()) != now);
        }
    });
    receiver
}

fn drawn(mine: &AssignedAddresses) -> AnnouncedAddresses {
    let by = |way| mine.iter().filter(move |(_, it)| it.announce == way).map(|(it, _)| *it);
    AnnouncedAddresses {
        answered: by(AnnounceMode::Link).collect(),
        routed: by(AnnounceMode::Bgp).collect(),
    }
}

/// Returns true for physical NICs and the bonds and VLANs that PID 1 builds on them, but not for pod interfaces or tunnels.
fn is_port(link: &Link) -> bool {
    matches!(link.kind.as_deref(), None | Some("bond" | "vlan"))
}
