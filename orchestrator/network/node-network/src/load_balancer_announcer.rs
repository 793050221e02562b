//! LoadBalancer address announcer (the counterpart of the MetalLB speaker). Reports this node's networks and BGP
//! sessions to the leader, and announces the addresses assigned to the node.
//!
//! While the cluster has no Announcement (an address assignment) or BGPPeer object, only three watches run: no timers,
//! sockets or reports.
//!
//! Node selection is in `podium_controllers::networking::load_balancer`, the protocols are in `podium_announce`, and
//! packet forwarding is in [`crate::service_proxy`].

mod bgp_sessions;
mod fencing;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::identity;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::{BoxFuture, Fuse, FusedFuture as _};
use podium_announce::layer2::{AnnouncedAddresses, LinkError, RECONCILE_INTERVAL, Responder};
use podium_announce::quorum_contact::{QuorumContact, majority_silence};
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
    pub heartbeats: Arc<HeartbeatTable>,
    pub directory: watch::Receiver<MachineDirectory>,
    /// The machine's own addresses.
    pub addresses: watch::Receiver<Vec<IpAddr>>,
    /// Set when the machine shuts down. It then stops offering to announce addresses.
    pub shutdown: watch::Receiver<Option<Duration>>,
    /// Publishes whether any address is assigned to this node.
    pub chosen: watch::Sender<bool>,
}

/// The objects read from the store.
#[derive(Default)]
struct AnnounceState {
    /// All Announcements (assignments of pool addresses to nodes). `None` until the initial sync.
    announcements: Option<BTreeMap<Id, Announcement>>,
    peers: BTreeMap<Id, BgpPeer>,
    node: Node,
}

/// The state last programmed into the kernel.
struct Applied {
    announced: AnnouncedAddresses,
    contact: QuorumContact,
    at: Duration,
}

/// Announcement state of the machine's network interfaces.
#[derive(Default)]
struct Kernel {
    responder: Option<Responder>,
    applied: Option<Applied>,
    /// The attached networks; `None` until the interfaces have been read.
    networks: Option<Vec<String>>,
    /// The last kernel error, kept so that it is logged only once.
    last_error: Option<String>,
}

impl Announcer {
    /// Announces the load balancer addresses that are assigned to this node, on its interfaces and over BGP, subject to
    /// its contact with a quorum. Publishes on the Node where it can announce addresses. Never returns.
    pub fn run(mut self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let follow = |prefix| Informer::new(Arc::clone(&self.store), prefix);
            let mut announcements = follow(ObjectKey::prefix(&resources::ANNOUNCEMENTS, None));
            let mut peers = follow(ObjectKey::prefix(&resources::BGP_PEERS, None));
            let mut nodes = follow(self.node_key().storage_key());
            let started_at = Instant::now();
            let timings = self.heartbeats.timings();
            let mut state = AnnounceState::default();
            let mut kernel = Kernel::default();
            let mut quorum = QuorumTracker::new(timings);
            let mut routers = Routers::default();
            // The requests in flight.
            let mut confirming = Fuse::terminated();
            let mut publishing = Fuse::terminated();
            loop {
                let assigned = state.assigned(self.heartbeats.name());
                let now = started_at.elapsed();
                let contact = quorum.contact(self.time_since_quorum_contact(), now);
                if quorum.should_confirm()
                    && state.announcements.is_some()
                    && confirming.is_terminated()
                {
                    confirming = self.confirm_assignment(&assigned).fuse();
                }
                let has_addresses = !assigned.is_empty();
                self.chosen.send_replace(has_addresses);
                if let Some(contact) = contact {
                    kernel.sync(announced(&assigned), contact, now).await;
                }
                let is_quorum_uncertain = contact != Some(QuorumContact::Confirmed);
                routers.advertise(&assigned, is_quorum_uncertain);
                routers.sync_sessions(&state.peers, &state.node, &self.addresses.borrow());
                let capabilities = self.compute_capabilities(&state, &kernel, &routers);
                let is_published =
                    capabilities == AnnounceCapabilities::from_node(&state.node.metadata);
                if !is_published && kernel.networks.is_some() && publishing.is_terminated() {
                    publishing = self.write_capabilities(&state.node, capabilities).fuse();
                }
                let is_idle = !state.is_in_use() && kernel.is_idle();
                tokio::select! {
                    event = announcements.next() => take(state.announcements.get_or_insert_default(), &event, identity),
                    event = peers.next() => take(&mut state.peers, &event, identity),
                    event = nodes.next() => state.take_node(self.heartbeats.name(), &event),
                    is_confirmed = &mut confirming, if !confirming.is_terminated() => quorum.record_confirmation(is_confirmed),
                    () = &mut publishing, if !publishing.is_terminated() => {}
                    () = routers.changed() => {}
                    Ok(()) = self.shutdown.changed() => {}
                    () = tokio::time::sleep(timings.heartbeat_interval), if !is_idle => {}
                }
            }
        })
    }

    fn node_key(&self) -> ObjectKey {
        ObjectKey::new(resources::NODES, "", self.heartbeats.name())
    }

    /// The time since the last contact with a majority of the control-plane machines.
    fn time_since_quorum_contact(&self) -> Duration {
        let directory = self.directory.borrow();
        let voters = directory.iter().filter(|(_, entry)| entry.voter);
        majority_silence(voters.map(|(name, _)| self.heartbeats.time_since_contact(name)).collect())
    }

    /// Asks the control plane whether all these addresses are still assigned to this node. A negative result is delayed
    /// to rate-limit retries.
    fn confirm_assignment(&self, assigned: &AssignedAddresses) -> BoxFuture<'static, bool> {
        let store = Arc::clone(&self.store);
        let client = Arc::clone(&self.client);
        let name = json!(self.heartbeats.name());
        let pause = self.heartbeats.timings().heartbeat_interval;
        let keys: Vec<ObjectKey> = assigned.keys().copied().map(Announcement::key).collect();
        Box::pin(async move {
            // This read makes a replica catch up. A worker's cache rejects it, but resyncs fully whenever it connects
            // to a voter.
            let _ = store.read().await;
            for key in &keys {
                // An Announcement that cannot be read confirms nothing.
                let announcement = client.get(key).await.ok().flatten().unwrap_or_default();
                if !announcement["spec"]["nodes"]
                    .as_array()
                    .is_some_and(|nodes| nodes.contains(&name))
                {
                    tokio::time::sleep(pause).await;
                    return false;
                }
            }
            true
        })
    }

    fn compute_capabilities(
        &self,
        state: &AnnounceState,
        kernel: &Kernel,
        routers: &Routers,
    ) -> Option<AnnounceCapabilities> {
        let networks = kernel.networks.clone().unwrap_or_default();
        (state.is_in_use() && self.shutdown.borrow().is_none())
            .then(|| AnnounceCapabilities { networks, sessions: routers.sessions() })
    }

    /// Writes the announce capabilities to the Node, then waits for the store to reflect them.
    fn write_capabilities(
        &self,
        node: &Node,
        offer: Option<AnnounceCapabilities>,
    ) -> BoxFuture<'static, ()> {
        let annotations = json!({OFFER: offer.map(|offer| json!(offer).to_string())});
        let patch = json!({"metadata": {"uid": node.metadata.uid, "annotations": annotations}});
        let step = Step::Patch { key: self.node_key(), subresource: None, patch };
        let client = Arc::clone(&self.client);
        let pause = self.heartbeats.timings().heartbeat_interval;
        let is_known = node.metadata.uid.is_some();
        Box::pin(async move {
            if is_known && let Err(refusal) = client.call(step).await {
                tracing::debug!(%refusal, "cannot report which load balancer addresses this node can announce; will retry");
            }
            tokio::time::sleep(pause).await;
        })
    }
}

impl AnnounceState {
    fn is_in_use(&self) -> bool {
        !self.peers.is_empty()
            || self.announcements.as_ref().is_some_and(|announcements| !announcements.is_empty())
    }

    fn assigned(&self, name: &str) -> AssignedAddresses {
        let announcements = self.announcements.iter().flat_map(BTreeMap::values);
        let assigned = announcements
            .filter(|announcement| announcement.spec.nodes.iter().any(|node| node == name));
        assigned
            .filter_map(|announcement| Some((announcement.address()?, announcement.spec.clone())))
            .collect()
    }

    /// Applies a Node event if it concerns this node. The watch is by prefix, so it also reports nodes whose names
    /// start with this node's name.
    fn take_node(&mut self, name: &str, event: &InformerEvent) {
        for (_, node) in objects::<Node>(event).into_iter().filter(|(id, _)| id.1 == name) {
            self.node = node.unwrap_or_default();
        }
    }
}

impl Kernel {
    /// Applies changes to the kernel, and periodically reapplies unchanged state.
    async fn sync(&mut self, announced: AnnouncedAddresses, contact: QuorumContact, now: Duration) {
        let is_applied = self.applied.as_ref().is_some_and(|applied| {
            applied.announced == announced
                && applied.contact == contact
                && now < applied.at.saturating_add(RECONCILE_INTERVAL)
        });
        if is_applied {
            return;
        }
        self.applied = Some(Applied { announced: announced.clone(), contact, at: now });
        let result = self.reconcile(announced, contact, now).await;
        let last_error = result.err().map(|error| format!("{error:#}"));
        if last_error != self.last_error
            && let Some(last_error) = &last_error
        {
            tracing::error!("cannot announce load balancer addresses: {last_error}");
        }
        self.last_error = last_error;
    }

    /// Makes the interfaces announce these addresses, on a blocking thread, and records their attached networks. Opens
    /// the responder on first use.
    async fn reconcile(
        &mut self,
        announced: AnnouncedAddresses,
        contact: QuorumContact,
        now: Duration,
    ) -> anyhow::Result<()> {
        let responder = self.responder.take();
        let task = podium_tasks::spawn_blocking(move || {
            let mut responder = responder.map_or_else(|| Responder::open(is_port), Ok)?;
            let networks = responder.reconcile(&announced, contact, now);
            Ok::<_, LinkError>((responder, networks))
        });
        let (responder, networks) = task.await??;
        self.responder = Some(responder);
        self.networks = Some(networks?.iter().map(ToString::to_string).collect());
        Ok(())
    }

    /// Returns whether it is certain that no address is being announced.
    fn is_idle(&self) -> bool {
        let is_empty = |applied: &Applied| applied.announced == AnnouncedAddresses::default();
        self.last_error.is_none() && self.applied.as_ref().is_some_and(is_empty)
    }
}

/// Watches the load balancer addresses that are assigned to the API server from an AddressPool.
pub fn api_addresses(store: Arc<dyn StoreHandle>) -> watch::Receiver<BTreeSet<IpAddr>> {
    let (sender, receiver) = watch::channel(BTreeSet::new());
    let mut informer = Informer::new(store, ObjectKey::prefix(&resources::ANNOUNCEMENTS, None));
    podium_tasks::spawn(async move {
        let mut announcements: BTreeMap<Id, Announcement> = BTreeMap::new();
        loop {
            take(&mut announcements, &informer.next().await, identity);
            announcements.retain(|_, announcement| announcement.spec.service.is_none());
            let addresses: BTreeSet<IpAddr> =
                announcements.values().filter_map(Announcement::address).collect();
            sender.send_if_modified(|current| {
                std::mem::replace(current, addresses.clone()) != addresses
            });
        }
    });
    receiver
}

fn announced(assigned: &AssignedAddresses) -> AnnouncedAddresses {
    let with_mode = |mode| {
        assigned.iter().filter(move |(_, spec)| spec.announce == mode).map(|(address, _)| *address)
    };
    AnnouncedAddresses {
        answered: with_mode(AnnounceMode::Link).collect(),
        routed: with_mode(AnnounceMode::Bgp).collect(),
    }
}

/// Returns true for physical NICs and the bonds and VLANs that PID 1 builds on them, but not for pod interfaces or
/// tunnels.
fn is_port(link: &Link) -> bool {
    matches!(link.kind.as_deref(), None | Some("bond" | "vlan"))
}
