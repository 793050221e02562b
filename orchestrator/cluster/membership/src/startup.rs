//! This machine's membership of its cluster: identity, store, other machines, from a disk to a member.
//!
//! In two steps, because the first needs no network: [`OpenedMachine`] has the store, and on a machine that expects no others the
//! cluster too; [`OpenedMachine::meet`] finds the others, and forms the cluster with them if there is none.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use futures::future::BoxFuture;
use podium_bootstrap::{BootstrapState, ClusterId, JoinResponse, MachineIdentity};
use podium_bootstrap::{FormationConfig, Host as _, StateFiles};
use podium_control_plane::{RaftStore, StoreOptions};
use podium_controllers::node_health::Timings;
use podium_node_common::atomic_file;
use podium_peer::{Config as PeerConfig, PeerTimeouts, Peers, PinnedKeys};
use podium_store::disk::os::OsDisk;
use podium_store::{Member, MemberId, Message, Role, StoreHandle as _, Transport, TransportError};
use podium_uplink::transport::{DirectTransport, MuxTransport, VoterTransport};
use podium_uplink::voters::{self, Voters};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use crate::bootstrap::{NodeBootstrap, NodeHost, PeerClient};
use crate::identity::Identity;
use crate::promotion::MembershipContext;

/// Addresses at which other machines were found, in the folder of the identity.
const HINTS: &str = "peers";
/// How often they are written, if they have changed.
const HINTS_INTERVAL: Duration = Duration::from_secs(10);
/// More are not worth trying.
const HINTS_MAX: usize = 64;

/// What is known before the machine has a name or an address.
#[derive(Clone)]
pub struct Options {
    /// The folder of everything that is kept.
    pub state: PathBuf,
    /// How many machines form the cluster.
    pub expect: u32,
    /// How much slower than usual the machine is.
    pub factor: u32,
    /// Whether a blank store is encrypted from its start: the machine has no other version that would have to read it.
    pub encrypts: bool,
}

/// What is done between the end of the store and the end of this program.
pub type ShutdownHook = OnceLock<Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>>;

/// Told why the program has to begin anew.
pub type RestartSender = watch::Sender<Option<&'static str>>;

impl Options {
    /// The folder of what makes this machine itself.
    pub fn identity(&self) -> PathBuf {
        self.state.join("identity")
    }

    /// The store's disk.
    pub(crate) fn disk(&self) -> anyhow::Result<OsDisk> {
        let disk = OsDisk::open(self.state.join("raft")).context("open the store's folder")?;
        Ok(disk.timed(crate::fsync_latency::note_sync))
    }
}

/// How other machines are found.
pub struct DiscoveryConfig {
    /// This machine's name.
    pub name: String,
    /// The cluster's token.
    pub token: Vec<u8>,
    /// That of its voters, if this machine has it.
    pub voter_token: Option<Vec<u8>>,
    /// The one that it joins by, if it has one.
    pub join_token: Option<Vec<u8>>,
    /// Where to listen.
    pub listen: SocketAddr,
    /// This machine's addresses, as they change.
    pub addresses: watch::Receiver<Vec<IpAddr>>,
    /// Addresses of others, from the config.
    pub listed: Vec<SocketAddr>,
    /// Whether to look for others by multicast.
    pub multicast: bool,
    /// One line on what is not well; none when all is.
    pub trouble: watch::Sender<Option<String>>,
}

/// A machine whose disk was read.
pub struct OpenedMachine {
    identity: Identity,
    folder: PathBuf,
    files: StateFiles,
    standing: BootstrapState,
    store: Arc<RaftStore>,
    ground: Arc<NodeHost>,
    way: Arc<DeferredTransport>,
    options: Options,
    farewell: Arc<ShutdownHook>,
}

/// A machine of a cluster.
pub struct Cluster {
    /// This machine.
    pub identity: Identity,
    /// Which cluster.
    pub id: ClusterId,
    /// Its replica; that of a worker is blank, and shut down.
    pub store: Arc<RaftStore>,
    /// A worker's place.
    pub joined: Option<JoinResponse>,
    /// Where that is kept.
    pub files: StateFiles,
    /// Who votes, and may speak for the cluster.
    pub voters: Voters,
    /// The other machines.
    pub peers: Arc<Peers>,
    /// The way to the voters: a worker has one connection to each.
    pub uplink: Arc<dyn VoterTransport>,
    /// Answers the other machines.
    pub former: Arc<NodeBootstrap>,
    /// The way into the store, and out of it.
    pub seating: Arc<MembershipContext>,
    /// For when the store stops by itself.
    pub farewell: Arc<ShutdownHook>,
}

/// The store is opened before the other machines can be spoken to.
#[derive(Debug, Default)]
pub struct DeferredTransport(OnceLock<Arc<dyn Transport>>);

impl Transport for DeferredTransport {
    fn call(
        &self,
        to: MemberId,
        message: Message,
    ) -> BoxFuture<'static, Result<Message, TransportError>> {
        match self.0.get() {
            Some(transport) => transport.call(to, message),
            None => Box::pin(async move {
                let reason = "this machine does not speak to others yet".to_owned();
                Err(TransportError::Unreachable { to, reason })
            }),
        }
    }
}

impl OpenedMachine {
    /// Reads the disk. A blank machine that expects no others is a cluster afterwards.
    pub async fn open(options: Options) -> anyhow::Result<Self> {
        let folder = options.identity();
        let identity = Identity::open(&folder)?;
        let disk = options.disk()?;
        let beside = disk.beside(&folder).context("open the identity's folder")?;
        let files = StateFiles::new(Arc::new(beside));
        // What is left of a seat that this machine has no more would speak up once again.
        let seat = files.read_seat().await?.member.map(MemberId);
        if files.read_joined().await?.is_some() && seat != Some(identity.member) {
            podium_store::erase(&disk).await.context("make the store's folder blank")?;
        }
        let way = Arc::new(DeferredTransport::default());
        let store = open_store(&options, disk, identity.member, way.clone()).await?;
        let ground = Arc::new(NodeHost::new(Arc::clone(&store)));
        let mut standing = files.read(store.status().role != Role::Blank).await?;
        if let (1, BootstrapState::Blank { accepted }) = (options.expect, &standing) {
            let me = machine(&identity, String::new());
            let alone = podium_bootstrap::alone(&*ground, &files, accepted.clone(), me).await?;
            standing = BootstrapState::Member(alone);
        }
        let farewell = Arc::default();
        Ok(Self { identity, folder, files, standing, store, ground, way, options, farewell })
    }

    /// Waits until the store has stopped by itself and the farewell is said, and gives the reason.
    pub fn failure(&self) -> BoxFuture<'static, String> {
        let (failure, farewell) = (self.store.failure(), Arc::clone(&self.farewell));
        Box::pin(async move {
            let reason = failure.await;
            if let Some(say) = farewell.get() {
                say().await;
            }
            reason
        })
    }

    /// Looks for the other machines, and returns when this one is a member of a cluster.
    pub async fn meet(self, meeting: DiscoveryConfig) -> anyhow::Result<Cluster> {
        let Self { identity, folder, files, standing, store, ground, way, options, farewell } =
            self;
        let pace = PeerTimeouts::default().slower(options.factor);
        let time = Arc::clone(&ground);
        let clock: Arc<dyn Fn() -> Duration + Send + Sync> = Arc::new(move || time.now());
        let (join_handler, voters) = (files.clone(), Voters::new([]));
        let founding = FormationConfig {
            me: machine(&identity, meeting.name),
            expect: options.expect,
            patience: pace.patience,
            interval: pace.hello,
            files,
            standing,
            ground,
        };
        let former = NodeBootstrap::new(founding, Arc::clone(&store), voters.clone());
        let hints = folder.join(HINTS);
        let config = PeerConfig {
            key: identity.key.clone(),
            token: meeting.token,
            voter_token: meeting.voter_token,
            join_token: meeting.join_token,
            listen: meeting.listen,
            addresses: meeting.addresses.borrow().clone(),
            listed: meeting.listed,
            hints: read_hints(&hints),
            multicast: meeting.multicast,
            pace,
            clock,
            hello: former.first_hello(),
        };
        let peers = Arc::new(Peers::start(config, former.clone()).await?);
        // Nobody else sets it.
        let _ = way.0.set(peers.transport());
        let key = identity.key.public().to_vec();
        let others = PeerClient { peers: Arc::clone(&peers), trouble: meeting.trouble };
        let standing = former.form(&others).await?;
        let id = standing.cluster().context("this machine is in no cluster")?;
        tokio::spawn(follow_addresses(Arc::downgrade(&peers), meeting.addresses));
        tokio::spawn(keep_hints(Arc::downgrade(&peers), hints));
        let seating = Arc::new(MembershipContext {
            key,
            cluster: id,
            files: join_handler.clone(),
            peers: Arc::clone(&peers),
            former: Arc::clone(&former),
            way,
            options,
        });
        let joined = match standing {
            BootstrapState::Worker(_) => {
                store.shutdown().await;
                tokio::spawn(greet(Arc::clone(&former), others));
                let joined =
                    join_handler.read_joined().await?.context("this worker's place is gone")?;
                voters.are(joined.voters.clone());
                // Whoever was away while the store was founded anew may ask this one first.
                let told = join_handler.read_seat().await?.list.at.term;
                former.told_term.fetch_max(told, Ordering::Relaxed);
                peers.pin(PinnedKeys { cluster: Some(id), ..PinnedKeys::default() });
                Some(joined)
            }
            BootstrapState::Member(_) | BootstrapState::Blank { .. } => {
                let first = join_handler.first_members().await?;
                former.pin(&others, id, &first);
                voters.are(voters::pinned(&store.status().membership));
                former.count();
                tokio::spawn(keep(Arc::clone(&former), others, id, first));
                None
            }
        };
        let (files, uplink) =
            (join_handler, uplink(&peers, joined.is_some(), seating.options.factor));
        Ok(Cluster {
            identity,
            id,
            store,
            joined,
            files,
            voters,
            peers,
            uplink,
            former,
            seating,
            farewell,
        })
    }
}

fn uplink(peers: &Arc<Peers>, is_worker: bool, factor: u32) -> Arc<dyn VoterTransport> {
    match is_worker {
        true => Arc::new(MuxTransport::new(peers.clone(), Timings::default().scaled(factor).quiet)),
        false => Arc::new(DirectTransport(peers.clone())),
    }
}

async fn keep(
    former: Arc<NodeBootstrap>,
    others: PeerClient,
    cluster: ClusterId,
    first: Vec<Member>,
) {
    former.keep(others, cluster, &first).await;
}

async fn greet(former: Arc<NodeBootstrap>, others: PeerClient) {
    former.greet(others).await;
}

/// Opens the store, on a disk that holds nothing or what this member has written.
pub(crate) async fn open_store(
    options: &Options,
    disk: OsDisk,
    member: MemberId,
    way: Arc<DeferredTransport>,
) -> anyhow::Result<Arc<RaftStore>> {
    // Alone, nobody else can lead: there is nothing to be patient for. Who was alone once may have met others since.
    let has_peers = options.expect != 1 || !read_hints(&options.identity().join(HINTS)).is_empty();
    let options = StoreOptions {
        member,
        factor: if has_peers { options.factor } else { 1 },
        first_key_seconds: options.encrypts.then(now_seconds),
    };
    let store = podium_control_plane::open_store(options, disk, way).await;
    Ok(Arc::new(store.context("open the store")?))
}

/// This machine, as it introduces itself.
fn machine(identity: &Identity, name: String) -> MachineIdentity {
    MachineIdentity { member: identity.member.0, name, public_key: identity.key.public().to_vec() }
}

/// A hint that cannot be read is none.
fn read_hints(file: &Path) -> Vec<SocketAddr> {
    let bytes = atomic_file::read(file).ok().flatten().unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    text.lines().filter_map(|line| line.parse().ok()).take(HINTS_MAX).collect()
}

async fn keep_hints(peers: std::sync::Weak<Peers>, file: PathBuf) {
    let mut written = read_hints(&file);
    loop {
        tokio::time::sleep(HINTS_INTERVAL).await;
        let Some(peers) = peers.upgrade() else { return };
        let mut known: Vec<SocketAddr> = peers.known().into_values().flatten().collect();
        known.truncate(HINTS_MAX);
        known.sort_unstable();
        if known.is_empty() || known == written {
            continue;
        }
        let text: String = known.iter().map(|address| format!("{address}\n")).collect();
        let file = file.clone();
        // A disk may take its time, in which the leader's heartbeats need this thread.
        let kept = spawn_blocking(move || atomic_file::replace(&file, text.as_bytes())).await;
        match kept.map_err(std::io::Error::other).flatten() {
            Ok(()) => written = known,
            Err(error) => tracing::warn!(%error, "cannot keep the other machines' addresses"),
        }
    }
}

async fn follow_addresses(
    peers: std::sync::Weak<Peers>,
    mut addresses: watch::Receiver<Vec<IpAddr>>,
) {
    loop {
        let now = addresses.borrow_and_update().clone();
        match peers.upgrade() {
            Some(peers) => peers.set_addresses(now),
            None => return,
        }
        if addresses.changed().await.is_err() {
            return;
        }
    }
}

/// Since 1970.
pub fn now_seconds() -> u64 {
    u64::try_from(jiff::Timestamp::now().as_second()).unwrap_or_default()
}
