//! Member process of the soak test: the encrypted production store on a real disk, peer TLS, the API server and the controllers.
//!
//! It prints its connection details, reads [`MemberCommand`]s from stdin, and exits at EOF.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::bail;
use futures::FutureExt as _;
use futures::future::{BoxFuture, pending, ready};
use podium_api::host_traits::SystemClock;
use podium_api::http::Server;
use podium_api::streams::NoPodStreams;
use podium_bootstrap::{
    BootstrapState, ClusterId, Fingerprint, Hello, JoinResponse, MachineIdentity, MemberSet,
};
use podium_control_plane::{
    API_PORT, RaftStore, StoreOptions, open_store, pipeline, run_controllers, serve_api, serve_peer,
};
use podium_controllers::Settings;
use podium_leader::{ControllerManager, LeaderEnv};
use podium_peer::{
    JoiningMachine, NodeKey, PeerTimeouts, Peers, PinnedKeys, Protocol, Refusal, Services, Session,
};
use podium_store::disk::os::OsDisk;
use podium_store::{Member, MemberId, Message, Role, StoreHandle, Transport, TransportError};
use podium_types::ObjectKey;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

#[path = "../../../../api/server/tests/support/pki.rs"]
#[allow(dead_code, unreachable_pub, reason = "tests use more of it")]
mod pki;

/// The first word of a member's command line; its [`MemberConfig`] follows.
pub(crate) const ROLE: &str = "soak-member";
const CLUSTER: ClusterId = ClusterId(1);
/// A short Event TTL. With the default hour, the state would grow for half of the run.
const EVENTS_STAY: Duration = Duration::from_secs(120);

static IS_CUT_OFF: AtomicBool = AtomicBool::new(false);
static NEXT_SYNC_HANGS: AtomicBool = AtomicBool::new(false);

/// A member's index and its peers.
#[derive(Serialize, Deserialize)]
pub(crate) struct MemberConfig {
    pub(crate) index: usize,
    pub(crate) folder: PathBuf,
    /// The address and per-run identity key of every member.
    pub(crate) members: Vec<(SocketAddr, Vec<u8>)>,
}

/// API connection details for this process.
#[derive(Serialize, Deserialize)]
pub(crate) struct MemberEndpoint {
    pub(crate) address: SocketAddr,
    pub(crate) authority_pem: String,
    /// The administrator's certificate and key.
    pub(crate) identity_pem: String,
}

/// A fault for the member to inject into itself.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum MemberCommand {
    /// Enables or disables a network partition.
    CutOff(bool),
    /// Delays the next fsync by two seconds.
    HangSync,
    RotateKey,
}

pub(crate) async fn run(place: MemberConfig) -> anyhow::Result<()> {
    podium_init::heap::start_trimming()?;
    let (store, _peers) = open(&place).await?;
    let handle: Arc<dyn StoreHandle> = Arc::new(store.clone());
    let config = podium_api::pipeline::Config::default();
    let pipeline = pipeline(&store, Arc::new(SystemClock::default()), config);
    let settings =
        Settings { leader: name(place.index), event_ttl: EVENTS_STAY, ..Settings::default() };
    let leading = ControllerManager {
        store: handle,
        pipeline: pipeline.clone(),
        settings,
        port: API_PORT,
        voter_manager: None,
    };
    tokio::spawn(run_controllers(leading, Arc::new(SoakEnv)));
    let (pki, listener) = (pki::Pki::new(), TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?);
    let admin = pki.self_signed(true);
    let greeting = MemberEndpoint {
        address: listener.local_addr()?,
        authority_pem: pki.authority_pem(),
        identity_pem: admin.certificate_pem + &admin.key.serialize_pem(),
    };
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(pki.server_config()));
    let server = Server::new(pipeline, Arc::new(NoPodStreams));
    tokio::spawn(serve_api(listener, acceptor, server, pki.admin_key(), pending().boxed()));
    println!("{}", serde_json::to_string(&greeting)?);
    tokio::select! {
        reason = store.failure() => bail!("the store has stopped: {reason}"),
        ended = obey(&store) => ended,
    }
}

pub(crate) fn name(index: usize) -> String {
    format!("n{}", index + 1)
}

async fn obey(store: &RaftStore) -> anyhow::Result<()> {
    let (heard, mut lines) = mpsc::unbounded_channel();
    std::thread::spawn(move || std::io::stdin().lines().try_for_each(|line| heard.send(line).ok()));
    while let Some(line) = lines.recv().await {
        match serde_json::from_str(&line?)? {
            MemberCommand::CutOff(is) => IS_CUT_OFF.store(is, Ordering::Relaxed),
            MemberCommand::HangSync => NEXT_SYNC_HANGS.store(true, Ordering::Relaxed),
            MemberCommand::RotateKey => store.rotate_key(0, 0).await?,
        }
    }
    Ok(())
}

async fn open(place: &MemberConfig) -> anyhow::Result<(RaftStore, Peers)> {
    let keys = place.members.iter().map(|(_, key)| NodeKey::from_pkcs8(key));
    let keys: Vec<NodeKey> = keys.collect::<Result<_, _>>()?;
    let member =
        |(id, key): (u64, &NodeKey)| Member { id: MemberId(id), public_key: key.public().to_vec() };
    let members: Vec<Member> = (1..).zip(&keys).map(member).collect();
    let (me, door) = (&members[place.index], Arc::new(StoreService::default()));
    let peers = Peers::start(peers(place, me, keys[place.index].clone()), door.clone()).await?;
    let keys = members.iter().map(|it| (it.id, it.public_key.clone())).collect();
    peers.pin(PinnedKeys { cluster: Some(CLUSTER), keys });
    // The disk thread calls this hook before it completes each sync.
    let disk = OsDisk::open(&place.folder)?.timed(|_| {
        if NEXT_SYNC_HANGS.swap(false, Ordering::Relaxed) {
            std::thread::sleep(Duration::from_secs(2));
        }
    });
    let options = StoreOptions { member: me.id, timing_factor: 1, first_key_seconds: Some(0) };
    let store = open_store(options, disk, Arc::new(FaultyTransport(peers.transport()))).await?;
    if place.index == 0 && store.status().role == Role::Blank {
        store.initialise(members).await?;
    }
    // Set only here.
    let _ = door.0.set(store.clone());
    Ok((store, peers))
}

fn peers(place: &MemberConfig, me: &Member, key: NodeKey) -> podium_peer::Config {
    let (listen, begun) = (place.members[place.index].0, Instant::now());
    let machine = MachineIdentity {
        member: me.id.0,
        name: name(place.index),
        public_key: me.public_key.clone(),
    };
    let standing = BootstrapState::Member(CLUSTER);
    podium_peer::Config {
        key,
        token: b"a token for a soak".to_vec(),
        voter_token: None,
        join_token: None,
        listen,
        addresses: vec![listen.ip()],
        listed: place.members.iter().map(|(address, _)| *address).collect(),
        hints: Vec::new(),
        multicast: false,
        pace: PeerTimeouts::default(),
        clock: Arc::new(move || begun.elapsed()),
        hello: Hello { machine, expect: 3, standing, sees: BTreeMap::new(), choice: None },
    }
}

/// Outbound Raft transport that can be partitioned.
#[derive(Debug)]
struct FaultyTransport(Arc<dyn Transport>);

impl Transport for FaultyTransport {
    fn call(
        &self,
        to: MemberId,
        message: Message,
    ) -> BoxFuture<'static, Result<Message, TransportError>> {
        if IS_CUT_OFF.load(Ordering::Relaxed) {
            pending().boxed()
        } else {
            self.0.call(to, message)
        }
    }
}

/// Inbound Raft connection handler.
#[derive(Default)]
struct StoreService(OnceLock<RaftStore>);

fn formed<'a, T: Send + 'a>() -> BoxFuture<'a, Result<T, Refusal>> {
    ready(Err("this cluster has its machines".into())).boxed()
}

impl Services for StoreService {
    fn propose(&self, _: Fingerprint, _: MemberSet) -> BoxFuture<'_, Result<(), Refusal>> {
        formed()
    }

    fn narrow(&self, _: BTreeSet<Fingerprint>) -> BoxFuture<'_, Result<(), Refusal>> {
        formed()
    }

    fn join(&self, _: JoiningMachine) -> BoxFuture<'_, Result<JoinResponse, Refusal>> {
        formed()
    }

    fn store(&self, from: MemberId, message: Message) -> BoxFuture<'_, Option<Message>> {
        let store = self.0.get().filter(|_| !IS_CUT_OFF.load(Ordering::Relaxed));
        async move { Some(serve_peer(store?, from, message).await) }.boxed()
    }

    fn reject_non_member(&self, message: Message) -> Message {
        message.reject_non_member(0)
    }

    fn knows(&self, _: &[u8]) -> bool {
        false
    }

    fn votes(&self, _: Fingerprint) -> bool {
        false
    }

    fn session(&self, _: Protocol, _: Session) -> BoxFuture<'_, ()> {
        ready(()).boxed()
    }
}

/// Leader environment without heartbeats, so no node is ever marked unhealthy.
struct SoakEnv;

impl LeaderEnv for SoakEnv {
    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        tokio::time::sleep(span).boxed()
    }

    fn servers(&self) -> Vec<IpAddr> {
        vec![Ipv4Addr::new(192, 0, 2, 1).into()]
    }

    fn servers_other_than(&self, _: Vec<IpAddr>) -> BoxFuture<'static, ()> {
        pending().boxed()
    }

    fn unreadable(&self, key: &ObjectKey, reason: &str) {
        tracing::error!(%key, reason, "an object does not fit its kind");
    }

    fn at_rest(&self, _: bool) {}
}
