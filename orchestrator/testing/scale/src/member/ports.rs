//! The listeners on which a control-plane process of a scale test accepts Raft and node connections, with the production protocol.
//!
//! A real machine has one port. Here Raft and node sessions use separate ports and threads, to measure them separately.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use futures::future::{BoxFuture, ready};
use podium_api::host_traits::SystemClock;
use podium_bootstrap::{
    BootstrapState, ClusterId, Fingerprint, Hello, JoinResponse, MachineIdentity, MemberList,
    MemberSet,
};
use podium_control_plane::{RaftStore, serve_peer};
use podium_controllers::machines::node_health::Timings;
use podium_peer::{
    Config, JoiningMachine, NodeKey, PeerTimeouts, Peers, PinnedKeys, Protocol, Refusal, Services,
    Session,
};
use podium_scale::control_plane::ControlPlane;
use podium_scale::usage;
use podium_store::{MemberId, Message, StoreHandle as _, Transport};
use podium_uplink::endpoint_draining::DrainProgress;
use podium_uplink::heartbeat::{self, HeartbeatSender, HeartbeatTable, KnownVoters};
use podium_uplink::key_index::KeyIndex;
use podium_uplink::machine_directory::{self, MachineDirectory};
use podium_uplink::transport::DirectTransport;
use podium_uplink::voters::Voters;
use podium_uplink::worker::{AuthenticatedNode, NodeCertSigner, NodeService};
use podium_uplink::{large_cluster, mux};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use super::{MemberAddresses, id, name};

const CLUSTER: ClusterId = ClusterId(1);
const FORMED: &str = "this cluster is formed, and its machines are enrolled, by who measures it";

pub(super) struct Ports {
    name: String,
    key: NodeKey,
    for_store: Peers,
    for_nodes: Arc<Peers>,
    desk: Arc<SessionHandler>,
    /// The names of the members.
    members: watch::Sender<BTreeSet<String>>,
    directory: watch::Receiver<MachineDirectory>,
    nodes: Runtime,
    feeds: Runtime,
}

/// Connection handler for both ports.
struct SessionHandler {
    voters: Voters,
    served: OnceLock<MemberServices>,
}

struct MemberServices {
    store: RaftStore,
    names: KeyIndex,
    service: NodeService,
    board: Arc<HeartbeatTable>,
}

impl Ports {
    /// Opens the Raft and node listeners on the loopback interface.
    pub(super) fn open(index: usize, factor: u32, store: &Runtime) -> anyhow::Result<Self> {
        let key = NodeKey::from_pkcs8(&NodeKey::generate()?)?;
        let desk = Arc::new(SessionHandler { voters: Voters::new([]), served: OnceLock::new() });
        let (nodes, feeds) = (usage::runtime(usage::NODES, 1)?, usage::runtime(usage::FEEDS, 1)?);
        let start = || Peers::start(config(index, &key, factor), desk.clone());
        let (for_store, for_nodes) = (store.block_on(start())?, Arc::new(nodes.block_on(start())?));
        let (members, directory) = (watch::Sender::default(), watch::Sender::default().subscribe());
        let name = name(index);
        Ok(Self { name, key, for_store, for_nodes, desk, members, directory, nodes, feeds })
    }

    pub(super) fn transport(&self) -> Arc<dyn Transport> {
        self.for_store.transport()
    }

    pub(super) fn whereabouts(&self) -> MemberAddresses {
        let (store, nodes) = (self.for_store.local_address(), self.for_nodes.local_address());
        MemberAddresses { key: self.key.public().to_vec(), store, nodes }
    }

    pub(super) fn machines(&self) -> usize {
        self.directory.borrow().len()
    }

    /// Starts the voter's node services, as the node daemon does, and returns the heartbeat receiver.
    pub(super) fn serve(&mut self, plane: &ControlPlane, timings: Timings) -> Arc<HeartbeatTable> {
        let _there = self.feeds.enter();
        let directory = machine_directory::follow(Arc::clone(&plane.store), &self.desk.voters);
        let progress = DrainProgress::new(&self.name, directory.clone());
        tokio::spawn(Arc::clone(&progress).follow(Arc::clone(&plane.store)));
        tokio::spawn(large_cluster::follow(Arc::downgrade(&self.for_nodes), directory.clone()));
        let board =
            HeartbeatTable::new(&self.name, timings, Arc::new(SystemClock::default()), progress);
        board.accept_datagrams(0);
        let members = watch::Sender::new(MemberList::default()).subscribe();
        let served = MemberServices {
            store: plane.member.clone(),
            names: KeyIndex::follow(directory.clone()),
            service: NodeService::start(plane.pipeline.clone(), members, self.desk.clone()),
            board: Arc::clone(&board),
        };
        // Set only here.
        let _ = self.desk.served.set(served);
        let way = Arc::new(DirectTransport(self.for_nodes.clone()));
        let heart = HeartbeatSender {
            heartbeat_table: Arc::clone(&board),
            voters: self.members.subscribe(),
            dialer: Arc::new(KnownVoters { transport: way, directory: directory.clone() }),
            ready: watch::Sender::new(true).subscribe(),
            isolation_message: watch::Sender::default(),
        };
        self.nodes.spawn(heart.run());
        self.directory = directory;
        board
    }

    pub(super) fn meet(&self, members: &[MemberAddresses]) {
        let keys = members.iter().enumerate().map(|(index, it)| (id(index), it.key.clone()));
        let pinned = PinnedKeys { cluster: Some(CLUSTER), keys: keys.collect() };
        self.desk.voters.replace(pinned.keys.values().cloned());
        self.for_store.pin(pinned.clone());
        self.for_nodes.pin(pinned);
        for other in members.iter().filter(|member| member.key != self.key.public()) {
            self.for_store.try_address(other.store);
            self.for_nodes.try_address(other.nodes);
        }
        self.members.send_replace((0..members.len()).map(name).collect());
    }
}

fn config(index: usize, key: &NodeKey, factor: u32) -> Config {
    let (here, begun) = (IpAddr::from(Ipv4Addr::LOCALHOST), Instant::now());
    let public_key = key.public().to_vec();
    Config {
        key: key.clone(),
        token: b"members that are measured".to_vec(),
        voter_token: None,
        join_token: None,
        listen: SocketAddr::new(here, 0),
        addresses: vec![here],
        listed: Vec::new(),
        hints: Vec::new(),
        multicast: false,
        pace: PeerTimeouts::default().scaled(factor),
        clock: Arc::new(move || begun.elapsed()),
        hello: Hello {
            machine: MachineIdentity { member: id(index).0, name: name(index), public_key },
            expect: 0,
            standing: BootstrapState::Member(CLUSTER),
            sees: Default::default(),
            choice: None,
        },
    }
}

impl Services for SessionHandler {
    fn propose(&self, _: Fingerprint, _: MemberSet) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(ready(Err(FORMED.into())))
    }

    fn narrow(&self, _: BTreeSet<Fingerprint>) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(ready(Err(FORMED.into())))
    }

    fn join(&self, _: JoiningMachine) -> BoxFuture<'_, Result<JoinResponse, Refusal>> {
        Box::pin(ready(Err(FORMED.into())))
    }

    fn store(&self, from: MemberId, message: Message) -> BoxFuture<'_, Option<Message>> {
        Box::pin(async move { Some(serve_peer(&self.served.get()?.store, from, message).await) })
    }

    fn reject_non_member(&self, message: Message) -> Message {
        message
            .reject_non_member(self.served.get().map_or(0, |served| served.store.standing().term))
    }

    fn knows(&self, key: &[u8]) -> bool {
        self.served.get().is_some_and(|served| served.names.machine_name(key).is_some())
    }

    fn votes(&self, key: Fingerprint) -> bool {
        self.voters.keys().iter().any(|voter| Fingerprint::from_public_key(voter) == key)
    }

    fn session(&self, protocol: Protocol, session: Session) -> BoxFuture<'_, ()> {
        let Some((served, node)) = self
            .served
            .get()
            .and_then(|served| Some((served, served.names.machine_name(&session.key)?)))
        else {
            return Box::pin(ready(()));
        };
        let Session { stream, key, remote, .. } = session;
        // The node reports session errors.
        if protocol == Protocol::Beat {
            let votes = self.voters.has(&key);
            return Box::pin(async move {
                drop(heartbeat::serve(stream, &node, votes, &served.board).await);
            });
        }
        let visitor = AuthenticatedNode { node, key, address: Some(remote.ip()) };
        Box::pin(async move {
            drop(mux::serve(stream, &visitor, Some(&served.service), &served.board).await);
        })
    }
}

impl NodeCertSigner for SessionHandler {
    fn certify_node(&self, _: &str, _: &[u8], _: &[u8]) -> Result<String, String> {
        Err("hollow nodes have no certificates".to_owned())
    }
}
