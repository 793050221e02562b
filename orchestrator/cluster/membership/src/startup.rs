//! The first steps of the node daemon: loads the machine's identity and store, discovers peers, and bootstraps or joins
//! the cluster.
//!
//! There are two steps, because the first needs no network. [`OpenedMachine`] holds the store.
//! [`OpenedMachine::form_or_join`] discovers peers and bootstraps the cluster with them if none exists.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use futures::future::BoxFuture;
use podium_bootstrap::{
    BootstrapState, ClusterId, Hello, JoinResponse, MachineIdentity, MemberList,
};
use podium_bootstrap::{FormationConfig, Host as _, StateFiles};
use podium_control_plane::{RaftStore, StoreOptions};
use podium_controllers::machines::node_health::Timings;
use podium_node_common::atomic_file;
use podium_peer::{Config as PeerConfig, PeerTimeouts, Peers, PinnedKeys};
use podium_store::disk::os::OsDisk;
use podium_store::{Member, MemberId, Message, Role, StoreHandle as _, Transport, TransportError};
use podium_tasks::spawn_blocking;
use podium_uplink::transport::{DirectTransport, MuxTransport, VoterTransport};
use podium_uplink::voters::Voters;
use tokio::sync::watch;

use crate::bootstrap::{NodeBootstrap, NodeHost, PeerClient};
use crate::identity::Identity;
use crate::learner;
use crate::node_name::{self, NameSources, conflict};
use crate::promotion::MembershipContext;

/// File in the identity directory that caches peer addresses.
const HINTS: &str = "peers";
/// Interval at which changed peer addresses are saved.
const HINTS_INTERVAL: Duration = Duration::from_secs(10);
/// The least time for which a blank machine looks for its cluster before it founds one alone.
const SEARCH_TIME: Duration = Duration::from_millis(1200);
/// Maximum number of cached peer addresses.
const HINTS_MAX: usize = 64;

/// Options that are known before the machine has a name or an address.
#[derive(Clone)]
pub struct Options {
    /// The persistent state directory.
    pub state: PathBuf,
    /// Number of initial members.
    pub expect: u32,
    /// Timeout multiplier for slow machines.
    pub timing_factor: u32,
    /// Whether a new store is encrypted from the start. Set when no other installed OS version may have to read the
    /// store.
    pub encrypts: bool,
}

/// A shutdown hook that runs after the store stops and before the process exits.
pub type ShutdownHook = OnceLock<Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>>;

/// Requests a process restart, with the reason.
pub type RestartSender = watch::Sender<Option<&'static str>>;

impl Options {
    /// Returns the identity directory.
    pub fn identity(&self) -> PathBuf {
        self.state.join("identity")
    }

    /// Opens the store's directory.
    pub(crate) fn disk(&self) -> anyhow::Result<OsDisk> {
        let disk =
            OsDisk::open(self.state.join("raft")).context("cannot open the store directory")?;
        Ok(disk.timed(crate::fsync_latency::record_sync))
    }
}

/// Peer discovery settings.
pub struct DiscoveryConfig {
    /// This machine's name.
    pub name: String,
    /// Whether the machine takes another name if a peer has the same one.
    pub may_rename: bool,
    /// The cluster's token.
    pub token: Vec<u8>,
    /// The voter token, if this machine has it.
    pub voter_token: Option<Vec<u8>>,
    /// The join token, if this machine has one, which is used instead of the cluster token.
    pub join_token: Option<Vec<u8>>,
    pub listen: SocketAddr,
    /// This machine's addresses, as they change.
    pub addresses: watch::Receiver<Vec<IpAddr>>,
    /// Peer addresses from the config.
    pub configured_peers: Vec<SocketAddr>,
    /// Whether to discover peers by multicast.
    pub multicast: bool,
    /// A one-line description of the current problem, if any.
    pub problem: watch::Sender<Option<String>>,
}

/// A machine whose persistent state is loaded.
pub struct OpenedMachine {
    identity: Identity,
    directory: PathBuf,
    files: StateFiles,
    bootstrap_state: BootstrapState,
    store: Arc<RaftStore>,
    host: Arc<NodeHost>,
    transport: Arc<DeferredTransport>,
    options: Options,
    shutdown_hook: Arc<ShutdownHook>,
}

/// A machine's handles to the cluster that it has joined.
pub struct Cluster {
    pub identity: Identity,
    pub id: ClusterId,
    /// The local store replica. On a worker it is shut down, and has at most the start of the log.
    pub store: Arc<RaftStore>,
    /// On a worker, the response that it received when it joined.
    pub joined: Option<JoinResponse>,
    /// Storage for the membership state.
    pub files: StateFiles,
    /// The voters, which are trusted to act for the cluster.
    pub voters: Voters,
    pub peers: Arc<Peers>,
    /// Transport to the voters. A worker has one connection to each.
    pub uplink: Arc<dyn VoterTransport>,
    /// Serves peer requests.
    pub bootstrap: Arc<NodeBootstrap>,
    /// Handles this machine's promotion to Raft member and its demotion to worker.
    pub membership: Arc<MembershipContext>,
    /// Hook that runs if the store stops unexpectedly.
    pub shutdown_hook: Arc<ShutdownHook>,
}

/// A Raft transport that is connected later, because the store is opened before the peer transport starts.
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
                let reason = "the peer transport has not started yet".to_owned();
                Err(TransportError::Unreachable { to, reason })
            }),
        }
    }
}

impl OpenedMachine {
    /// Loads the persistent state.
    pub async fn open(options: Options) -> anyhow::Result<Self> {
        let directory = options.identity();
        let identity = Identity::open(&directory)?;
        let disk = options.disk()?;
        let identity_disk =
            disk.open_sibling(&directory).context("cannot open the identity directory")?;
        let files = StateFiles::new(Arc::new(identity_disk));
        // Erase the store of a former membership, which would otherwise take part in Raft again.
        let membership = files.read_membership().await?;
        let has_joined = files.read_joined().await?.is_some();
        if has_joined && membership.member.map(MemberId) != Some(identity.member) {
            podium_store::erase(&disk).await.context("cannot erase the store directory")?;
        }
        let transport = Arc::new(DeferredTransport::default());
        let store = open_store(&options, disk, identity.member, transport.clone()).await?;
        let host = Arc::new(NodeHost::new(Arc::clone(&store)));
        let role = store.status().role;
        let (at, applied) = store.applied_membership();
        let applied = MemberList::new(at.into(), &applied);
        // A damaged store may have lost the promotion, and a leader repairs it as that of a member.
        let is_catching_up =
            has_joined && role != Role::Damaged && membership.is_promotion_unfinished(&applied);
        let bootstrap_state = files.read(role != Role::Blank && !is_catching_up).await?;
        let shutdown_hook = Arc::default();
        Ok(Self {
            identity,
            directory,
            files,
            bootstrap_state,
            store,
            host,
            transport,
            options,
            shutdown_hook,
        })
    }

    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Whether the machine has neither founded nor joined a cluster.
    #[must_use]
    pub fn is_blank(&self) -> bool {
        self.bootstrap_state.cluster().is_none()
    }

    /// Chooses and persists the node name.
    pub fn keep_name(&self, sources: NameSources<'_>) -> anyhow::Result<String> {
        let key = self.identity.key.fingerprint();
        node_name::keep(&self.directory, sources, &self.bootstrap_state, key)
    }

    /// Waits for the store to stop unexpectedly, runs the shutdown hook and returns the reason.
    pub fn failure(&self) -> BoxFuture<'static, String> {
        let failure = self.store.failure();
        let shutdown_hook = Arc::clone(&self.shutdown_hook);
        Box::pin(async move {
            let reason = failure.await;
            if let Some(hook) = shutdown_hook.get() {
                hook().await;
            }
            reason
        })
    }

    /// Discovers peers and returns once this machine is in a cluster. Starts the peer service, bootstraps or joins a
    /// cluster, and then starts the background tasks of a worker or a Raft member. After the error
    /// [`node_name::Renamed`], the process must restart.
    pub async fn form_or_join(self, discovery: DiscoveryConfig) -> anyhow::Result<Cluster> {
        let Self {
            identity,
            directory,
            files,
            bootstrap_state,
            store,
            host,
            transport,
            options,
            shutdown_hook,
        } = self;
        let pace = PeerTimeouts::default().scaled(options.timing_factor);
        let clock_host = Arc::clone(&host);
        let clock: Arc<dyn Fn() -> Duration + Send + Sync> = Arc::new(move || clock_host.now());
        let voters = Voters::new([]);
        let may_found_alone =
            options.expect == 1 && bootstrap_state == BootstrapState::Blank { accepted: None };
        let has_listed_peers = discovery.lists_other_machines();
        let formation = FormationConfig {
            local_machine: describe_machine(&identity, discovery.name),
            expect: options.expect,
            peer_timeout: pace.peer_timeout,
            interval: pace.hello,
            files: files.clone(),
            bootstrap_state,
            host,
        };
        let bootstrap = NodeBootstrap::new(formation, Arc::clone(&store), voters.clone());
        let hints = directory.join(HINTS);
        let config = PeerConfig {
            key: identity.key.clone(),
            token: discovery.token,
            voter_token: discovery.voter_token,
            join_token: discovery.join_token,
            listen: discovery.listen,
            addresses: discovery.addresses.borrow().clone(),
            listed: discovery.configured_peers,
            hints: read_hints(&hints),
            multicast: discovery.multicast,
            pace,
            clock,
            hello: bootstrap.first_hello(),
        };
        let peers = Arc::new(Peers::start(config, bootstrap.clone()).await?);
        // This is the only writer.
        let _ = transport.0.set(peers.transport());
        let key = identity.key.public().to_vec();
        let others = PeerClient { peers: Arc::clone(&peers), problem: discovery.problem };
        // A blank machine looks for an existing cluster before it creates one of its own.
        if may_found_alone {
            search_for_cluster(&others, pace, has_listed_peers).await;
        }
        let bootstrap_state = form(&bootstrap, &others, discovery.may_rename, &directory).await?;
        let id = bootstrap_state.cluster().context("this machine is not in a cluster")?;
        podium_tasks::spawn(follow_addresses(Arc::downgrade(&peers), discovery.addresses));
        podium_tasks::spawn(save_hints(Arc::downgrade(&peers), hints));
        let membership = Arc::new(MembershipContext {
            key,
            cluster: id,
            files: files.clone(),
            peers: Arc::clone(&peers),
            bootstrap: Arc::clone(&bootstrap),
            transport,
            options,
        });
        // Only a worker has a saved join response. It needs no store replica.
        let joined = match bootstrap_state {
            BootstrapState::Worker(_) => {
                store.shutdown().await;
                podium_tasks::spawn(publish_hellos(Arc::clone(&bootstrap), others));
                let joined = load_worker_state(&files, &voters, &bootstrap).await?;
                voters.replace_learners(learner::read_keys(&directory));
                peers.pin(PinnedKeys { cluster: Some(id), ..PinnedKeys::default() });
                Some(joined)
            }
            BootstrapState::Member(_) | BootstrapState::Blank { .. } => {
                let initial_members = files.first_members().await?;
                bootstrap.record_member_list(&files.read_membership().await?.list);
                bootstrap.pin_member_keys(&others, id, &initial_members);
                voters.follow(&store.status().membership);
                bootstrap.count();
                let synced = bootstrap.synced_at.subscribe();
                podium_tasks::spawn(learner::save_sync_times(store.clone(), directory, synced));
                podium_tasks::spawn(run_member(bootstrap.clone(), others, id, initial_members));
                None
            }
        };
        let uplink = build_uplink(&peers, joined.is_some(), membership.options.timing_factor);
        Ok(Cluster {
            identity,
            id,
            store,
            joined,
            files,
            voters,
            peers,
            uplink,
            bootstrap,
            membership,
            shutdown_hook,
        })
    }
}

impl DiscoveryConfig {
    /// Whether a configured peer address is not one of this machine's.
    fn lists_other_machines(&self) -> bool {
        let own_addresses = self.addresses.borrow();
        self.configured_peers.iter().any(|peer| !own_addresses.contains(&peer.ip()))
    }
}

/// Bootstraps or joins a cluster, or stores a new name in `directory` if a peer has this machine's.
async fn form(
    bootstrap: &NodeBootstrap,
    others: &PeerClient,
    may_rename: bool,
    directory: &Path,
) -> anyhow::Result<BootstrapState> {
    let Hello { machine, standing, .. } = bootstrap.first_hello();
    let may_rename = may_rename && standing == BootstrapState::Blank { accepted: None };
    tokio::select! {
        biased;
        () = conflict::wait(&others.peers, &machine), if may_rename => {
            Err(node_name::rename(directory, machine.name.clone(), machine.fingerprint())?.into())
        }
        formed = bootstrap.form(others) => Ok(formed?),
    }
}

/// Loads what a worker has saved about its cluster.
async fn load_worker_state(
    files: &StateFiles,
    voters: &Voters,
    bootstrap: &NodeBootstrap,
) -> anyhow::Result<JoinResponse> {
    let joined = files
        .read_joined()
        .await?
        .context("cannot start as a worker: the saved result of joining the cluster is missing")?;
    voters.replace(joined.voters.clone());
    // A former voter that missed a quorum recovery may contact this machine first.
    let reported_term = files.read_membership().await?.list.at.term;
    bootstrap.reported_term.fetch_max(reported_term, Ordering::Relaxed);
    Ok(joined)
}

/// Returns once a peer has responded, or once it is likely that there is none. Announcements prove that there is one.
async fn search_for_cluster(others: &PeerClient, pace: PeerTimeouts, has_listed_peers: bool) {
    let mut hellos = others.peers.heard();
    // Members dial a machine as soon as it announces itself.
    let mut limit = if has_listed_peers {
        pace.connect.saturating_add(pace.retry_max)
    } else {
        SEARCH_TIME.max(pace.hello.mul_f32(0.5))
    };
    others.problem.send_replace(Some("looking for its cluster".to_owned()));
    let has_cluster = |hellos: &podium_bootstrap::Hellos| {
        hellos.values().any(|received| received.hello.standing.cluster().is_some())
    };
    while tokio::time::timeout(limit, hellos.wait_for(has_cluster)).await.is_err() {
        let Some(problem) = others.peers.describe_silent_peer() else { return };
        others.problem.send_replace(Some(format!("not founding a cluster, because {problem}")));
        limit = pace.hello;
    }
}

fn build_uplink(peers: &Arc<Peers>, is_worker: bool, factor: u32) -> Arc<dyn VoterTransport> {
    match is_worker {
        true => Arc::new(MuxTransport::new(
            peers.clone(),
            Timings::default().scaled(factor).overdue_after,
        )),
        false => Arc::new(DirectTransport(peers.clone())),
    }
}

async fn run_member(
    bootstrap: Arc<NodeBootstrap>,
    others: PeerClient,
    cluster: ClusterId,
    initial_members: Vec<Member>,
) {
    bootstrap.run_member(others, cluster, &initial_members).await;
}

async fn publish_hellos(bootstrap: Arc<NodeBootstrap>, others: PeerClient) {
    bootstrap.publish_hellos(others).await;
}

/// Opens the store. The disk must be empty or hold this member's data.
pub(crate) async fn open_store(
    options: &Options,
    disk: OsDisk,
    member: MemberId,
    transport: Arc<DeferredTransport>,
) -> anyhow::Result<Arc<RaftStore>> {
    // A sole member has no rival leader to wait for, so its timeouts are not scaled. A single-machine cluster may have
    // gained peers since bootstrap.
    let has_peers = options.expect != 1 || !read_hints(&options.identity().join(HINTS)).is_empty();
    let options = StoreOptions {
        member,
        timing_factor: if has_peers { options.timing_factor } else { 1 },
        first_key_seconds: options.encrypts.then(now_seconds),
    };
    let store = podium_control_plane::open_store(options, disk, transport).await;
    Ok(Arc::new(store.context("cannot open the store")?))
}

/// Builds this machine's advertised identity.
fn describe_machine(identity: &Identity, name: String) -> MachineIdentity {
    MachineIdentity { member: identity.member.0, name, public_key: identity.key.public().to_vec() }
}

/// Reads cached peer addresses, ignoring invalid ones.
fn read_hints(file: &Path) -> Vec<SocketAddr> {
    let bytes = atomic_file::read(file).ok().flatten().unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    text.lines().filter_map(|line| line.parse().ok()).take(HINTS_MAX).collect()
}

/// Periodically saves the known peer addresses, as hints for discovery at the next start.
async fn save_hints(peers: std::sync::Weak<Peers>, file: PathBuf) {
    let mut written = read_hints(&file);
    loop {
        tokio::time::sleep(HINTS_INTERVAL).await;
        let Some(peers) = peers.upgrade() else { return };
        let mut addresses: Vec<SocketAddr> = peers.known().into_values().flatten().collect();
        addresses.truncate(HINTS_MAX);
        addresses.sort_unstable();
        if addresses.is_empty() || addresses == written {
            continue;
        }
        let text: String = addresses.iter().map(|address| format!("{address}\n")).collect();
        let file = file.clone();
        // Disk I/O may be slow, and the leader's heartbeats need this thread.
        let saved = spawn_blocking(move || atomic_file::replace(&file, text.as_bytes())).await;
        match saved.map_err(std::io::Error::other).flatten() {
            Ok(()) => written = addresses,
            Err(error) => tracing::warn!(%error, "cannot save peer addresses"),
        }
    }
}

async fn follow_addresses(
    peers: std::sync::Weak<Peers>,
    mut addresses: watch::Receiver<Vec<IpAddr>>,
) {
    loop {
        let current = addresses.borrow_and_update().clone();
        match peers.upgrade() {
            Some(peers) => peers.set_addresses(current),
            None => return,
        }
        if addresses.changed().await.is_err() {
            return;
        }
    }
}

/// Returns the Unix time in seconds.
pub fn now_seconds() -> u64 {
    u64::try_from(jiff::Timestamp::now().as_second()).unwrap_or_default()
}
