//! Runs the cluster bootstrap protocol (`podium_bootstrap`) in the node daemon, and the background tasks of a Raft
//! member that follow it.
//!
//! [`NodeBootstrap`] serves peer requests. Once the store is initialised, it tells the peer transport which public keys
//! belong to Raft members. When there is no leader, it reports the missing voters to the console and to API clients
//! ([`LeaderMonitor`]).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use futures::future::BoxFuture;
use podium_api::host_traits::{Clock as _, LeaderMonitor, Leaderless, SystemClock};
use podium_api::revocations::{find_removed_name, is_key_expelled, is_key_removed};
use podium_bootstrap::{
    self, BootstrapPeers, BootstrapState, ClusterId, Fingerprint, FormError, FormationConfig,
    Hello, HelloSource, Hellos, Host, JoinResponse, LogPosition, MachineIdentity, MemberList,
    MemberSet, PeerRequestError, Quorum,
};
use podium_control_plane::RaftStore;
use podium_peer::{JoiningMachine, Peers, PinnedKeys, Protocol, Refusal, Services, Session};
use podium_remedy::remedy;
use podium_store::{Member, MemberId, Message, Role, Status, StoreError, StoreHandle as _};
use podium_types::problem::PeerConflict;
use podium_uplink::machine_directory;
use podium_uplink::voters::Voters;
use podium_uplink::worker::AnyVoter;
use tokio::sync::{SetOnce, watch};

use crate::forgotten::{self, ConflictTimes, Registration};
use crate::member_poll::{self, Reply};

/// How long a read keeps trying without a known leader, because an election may just have finished.
const GRACE: Duration = Duration::from_millis(500);

/// If the leader and a quorum are reachable, reads must fail for this many peer timeouts before the leader counts as
/// lost.
const SLOW_READ_TIMEOUTS: u32 = 3;

/// Handlers for the machine-to-machine protocols other than Raft; see `podium_peer::Services`.
pub trait NodeSessions: Send + Sync {
    /// Whether this key belongs to a node of the cluster.
    fn knows(&self, key: &[u8]) -> bool;

    /// Serves a known node's session until it closes.
    fn serve(&self, protocol: Protocol, session: Session) -> BoxFuture<'_, ()>;
}

#[derive(Debug, thiserror::Error)]
#[error("this machine cannot accept join requests; contact a voter")]
struct NoJoinHandler;

/// Handles join requests.
pub trait JoinHandler: Send + Sync {
    /// Admits a machine whose key is authenticated, or returns the reason for rejecting it.
    fn join(&self, applicant: JoiningMachine) -> BoxFuture<'_, Result<JoinResponse, Refusal>>;
}

/// The real clock, randomness and store for bootstrap.
pub(crate) struct NodeHost {
    begun: Instant,
    store: Arc<RaftStore>,
}

impl NodeHost {
    pub(crate) fn new(store: Arc<RaftStore>) -> Self {
        Self { begun: Instant::now(), store }
    }
}

impl Host for NodeHost {
    fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(span))
    }

    fn new_cluster_id(&self) -> io::Result<ClusterId> {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes)?;
        Ok(ClusterId(u128::from_le_bytes(bytes)))
    }

    fn initialise<'a>(&'a self, set: &'a MemberSet) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(self.store.initialise_together(podium_bootstrap::members(set)))
    }
}

/// The peers' status messages (hellos), as received by the peer transport.
struct PeerHellos(watch::Receiver<Hellos>);

impl HelloSource for PeerHellos {
    fn latest_hellos(&self) -> Hellos {
        self.0.borrow().clone()
    }

    fn changed(&self) -> BoxFuture<'static, ()> {
        let mut hellos = self.0.clone();
        hellos.mark_unchanged();
        Box::pin(async move {
            if hellos.changed().await.is_err() {
                // The peer transport has shut down, so no more changes will arrive.
                std::future::pending::<()>().await;
            }
        })
    }
}

/// The bootstrap driver's access to peers and to the console.
pub struct PeerClient {
    pub peers: Arc<Peers>,
    /// A one-line description of the current problem, if any.
    pub problem: watch::Sender<Option<String>>,
}

impl BootstrapPeers for PeerClient {
    fn publish_hello(&self, hello: Hello) {
        self.peers.publish_hello(hello);
    }

    fn propose(
        &self,
        to: Fingerprint,
        set: MemberSet,
    ) -> BoxFuture<'_, Result<(), PeerRequestError>> {
        Box::pin(self.peers.propose(to, set))
    }

    fn join(
        &self,
        to: Fingerprint,
        me: MachineIdentity,
    ) -> BoxFuture<'_, Result<JoinResponse, PeerRequestError>> {
        Box::pin(self.peers.join(to, me))
    }

    fn last_error(&self) -> Option<String> {
        self.peers.describe_silent_peer().or_else(|| self.peers.last_error())
    }

    fn report_problem(&self, line: Option<String>) {
        self.problem.send_if_modified(|current| {
            let has_changed = *current != line;
            if has_changed {
                if let Some(line) = &line {
                    tracing::info!("{line}");
                }
                *current = line;
            }
            has_changed
        });
    }
}

/// This Raft member's place in the member list of the other voters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Listing {
    /// No reachable voter with a quorum omits it.
    Listed,
    /// The cluster of this voter runs with an older list that omits it. It keeps its history.
    Forgotten { by: String },
    /// An administrator has chosen the history of the others.
    Leaving,
    /// It has persisted its state as a worker.
    Left,
}

/// Serves bootstrap, join and store requests from peers.
pub struct NodeBootstrap {
    bootstrapper: podium_bootstrap::Bootstrapper,
    store: Arc<RaftStore>,
    /// Set once this machine runs as a member.
    cluster: OnceLock<ClusterId>,
    /// The store of a worker that is being promoted.
    pub learner: OnceLock<Arc<RaftStore>>,
    /// The trusted voters. A member keeps them in sync with the Raft membership.
    voters: Voters,
    /// The Raft membership, served to other machines.
    members: watch::Sender<MemberList>,
    /// The newest member list with this member that another voter has sent.
    received_members: watch::Sender<MemberList>,
    /// The latest Raft term that peers have reported, for use while this machine has no store replica.
    pub reported_term: AtomicU64,
    /// Since when and why the cluster has had no leader. `None` while it has one.
    leaderless: watch::Sender<Option<Leaderless>>,
    /// When this member last had every committed write, since the process started.
    pub(crate) synced_at: watch::Sender<Option<SystemTime>>,
    /// The peers that the store has forgotten.
    forgotten_peers: watch::Sender<ConflictTimes>,
    /// Whether the other voters have forgotten that this machine is one.
    pub listing: watch::Sender<Listing>,
    /// Handler for join requests, set once this machine is a Raft member.
    pub join_handler: OnceLock<Arc<dyn JoinHandler>>,
    /// Handler for sessions from other nodes, once it has started.
    pub sessions: SetOnce<Arc<dyn NodeSessions>>,
}

impl NodeBootstrap {
    pub fn new(config: FormationConfig, store: Arc<RaftStore>, voters: Voters) -> Arc<Self> {
        let bootstrapper = podium_bootstrap::Bootstrapper::new(config);
        Arc::new(Self {
            bootstrapper,
            store,
            cluster: OnceLock::new(),
            learner: OnceLock::new(),
            voters,
            members: watch::Sender::default(),
            received_members: watch::Sender::default(),
            reported_term: AtomicU64::new(0),
            leaderless: watch::Sender::default(),
            synced_at: watch::Sender::default(),
            forgotten_peers: watch::Sender::default(),
            listing: watch::Sender::new(Listing::Listed),
            join_handler: OnceLock::new(),
            sessions: SetOnce::new(),
        })
    }

    /// Subscribes to this member's view of the Raft membership.
    pub fn members(&self) -> watch::Receiver<MemberList> {
        self.members.subscribe()
    }

    /// If the cluster has no leader, returns since when and why.
    pub fn describe_leader_loss(&self) -> Option<Leaderless> {
        self.leaderless.borrow().clone()
    }

    /// Resolves when the cluster next loses its leader.
    pub(crate) async fn await_leader_loss(&self) {
        let mut leaderless = self.leaderless.subscribe();
        // `self` has the sender, so neither wait can fail.
        drop(leaderless.wait_for(Option::is_none).await);
        drop(leaderless.wait_for(Option::is_some).await);
    }

    /// Asks the other members for their member lists.
    pub(crate) async fn poll_voters(&self, others: &AnyVoter) -> Vec<Reply> {
        let position = LogPosition::from(self.store.applied_membership().0);
        member_poll::poll(others, &self.bootstrapper.config().local_machine, position).await
    }

    /// Lists the names of the Raft members that still announce themselves as such, whether or not they accept this
    /// member's messages.
    pub(crate) fn list_running_members(&self) -> BTreeSet<String> {
        let config = self.bootstrapper.config();
        let now = config.host.now();
        let hellos = self.bootstrapper.latest_hellos();
        let members = self.store.status().membership.members;
        let trusted = members.values().filter(|member| !self.is_expelled(&member.public_key));
        trusted
            .filter_map(|member| hellos.get(&Fingerprint::from_public_key(&member.public_key)))
            .filter(|received| now.saturating_sub(received.at) <= config.peer_timeout)
            .filter(|received| matches!(received.hello.standing, BootstrapState::Member(_)))
            .map(|received| received.hello.machine.name.clone())
            .collect()
    }

    /// Returns the name of the Raft member with this key.
    pub(crate) fn name_member(&self, key: &[u8]) -> String {
        let members = self.store.status().membership.members;
        let names = self.member_names(members.values().filter(|member| member.public_key == key));
        names.into_values().next().unwrap_or_else(|| "OTHER".to_owned())
    }

    /// Returns the status message (hello) to publish before any peer is known.
    pub(crate) fn first_hello(&self) -> Hello {
        self.bootstrapper.first_hello()
    }

    /// Bootstraps or joins a cluster unless this machine is already in one. Returns the resulting state: member or
    /// worker.
    pub(crate) async fn form(&self, others: &PeerClient) -> Result<BootstrapState, FormError> {
        self.bootstrapper.listen(Arc::new(PeerHellos(others.peers.heard())));
        self.bootstrapper.form(others).await
    }

    /// On a worker, keeps publishing this machine's status messages (hellos).
    pub(crate) async fn publish_hellos(self: Arc<Self>, others: PeerClient) -> ! {
        self.bootstrapper.publish_hellos(&others).await
    }

    /// Refreshes the member list from the store.
    pub fn count(&self) {
        let (at, membership) = self.store.applied_membership();
        let at = LogPosition::from(at);
        self.members.send_if_modified(|list| {
            let has_changed = list.at != at || list.members.is_empty();
            if has_changed {
                *list = MemberList::new(at, &membership);
            }
            has_changed
        });
    }

    /// Records another voter's member list, if it has this member and is the newest so far.
    pub fn record_member_list(&self, list: &MemberList) {
        let has_this_member = list.members.contains_key(&self.store.status().member.0);
        if has_this_member && list.at > self.received_members.borrow().at {
            self.received_members.send_replace(list.clone());
        }
    }

    /// Tells the peer transport which keys belong to Raft members. A received list counts while the log ends before it,
    /// because the leader may be a member that the log does not have yet. If corruption has erased the membership, uses
    /// the initial members (`first`), so that they can repair the store.
    pub fn pin_member_keys(&self, others: &PeerClient, cluster: ClusterId, first: &[Member]) {
        let status = self.store.status();
        let members = &status.membership.members;
        let received = self.received_members.borrow().clone();
        // A damaged store may have saved a membership that is newer than its log.
        let is_log_behind =
            status.role != Role::Damaged && received.at > self.store.last_position().into();
        let pins = if is_log_behind {
            let keys = received.members.into_iter().map(|(id, member)| (MemberId(id), member.key));
            PinnedKeys { cluster: Some(cluster), keys: keys.collect() }
        } else if members.is_empty() {
            list_pinned_keys(cluster, first.iter())
        } else {
            list_pinned_keys(cluster, members.values())
        };
        others.peers.pin(pins);
    }

    /// Runs a Raft member's loop: publishes status messages (hellos), tells the transport which keys are members, and
    /// reports why the cluster is unavailable.
    pub(crate) async fn run_member(
        self: Arc<Self>,
        others: PeerClient,
        cluster: ClusterId,
        initial_members: &[Member],
    ) -> ! {
        let FormationConfig { host, peer_timeout, .. } = self.bootstrapper.config();
        self.cluster.get_or_init(|| cluster);
        let last_read = watch::Sender::new(host.now());
        podium_tasks::ThreadPool::Raft.spawn(Arc::clone(&self).probe_leader(last_read.clone()));
        loop {
            let next_hello = self.bootstrapper.wait_for_hello();
            let status = self.store.status();
            self.pin_member_keys(&others, cluster, initial_members);
            // Refresh the voters' keys and the published member list from the store.
            self.voters.follow(&status.membership);
            self.count();
            let now = host.now();
            let forgotten = self.find_forgotten(cluster, &status, now);
            self.forgotten_peers.send_modify(|times| times.update(forgotten, now));
            let listing = self.listing.borrow().clone();
            // A leader that has forgotten this member is reachable, but refuses its reads.
            let is_served_by_leader = self.has_leader(&status, now) && listing == Listing::Listed;
            let tolerated_timeouts = if is_served_by_leader { SLOW_READ_TIMEOUTS } else { 1 };
            match self.bootstrapper.reconcile().await {
                Ok(result) => {
                    let seen = result.hello.sees.clone();
                    others.publish_hello(result.hello);
                    // The cluster counts as leaderless once the reads of `probe_leader` have failed for too long.
                    let last_read_at = *last_read.borrow();
                    let is_leaderless = status.role == Role::Diverged
                        || now.saturating_sub(last_read_at)
                            > peer_timeout.saturating_mul(tolerated_timeouts);
                    let members = status.membership.members.values();
                    let voters = members.filter(|member| status.membership.is_voter(member.id));
                    let problem = is_leaderless.then(|| match &listing {
                        Listing::Forgotten { by } => remedy!(
                            "the cluster of {by} was rolled back, and runs without this voter: to discard this voter's history, run `podium cluster recover --keep {by}`",
                            by
                        ).to_string(),
                        Listing::Listed | Listing::Leaving | Listing::Left => {
                            self.describe_missing(cluster, voters, &seen) + &describe_own_store(&status)
                        }
                    });
                    self.record_leaderless(problem.as_ref(), now.saturating_sub(last_read_at));
                    others.report_problem(problem.or(result.conflict));
                }
                Err(error) => tracing::error!("{:#}", anyhow::Error::new(error)),
            }
            self.bootstrapper.pause(next_hello).await;
        }
    }

    /// Lists the reachable peers that claim a place in this cluster which the store does not record. Expelled machines
    /// are left out. Returns nothing without a leader, because this member's state may then be old.
    fn find_forgotten(
        &self,
        cluster: ClusterId,
        status: &Status,
        now: Duration,
    ) -> Vec<PeerConflict> {
        let is_leaderless = self.describe_leader_loss().is_some();
        if is_leaderless || self.sessions.get().is_none() {
            return Vec::new();
        }
        let config = self.bootstrapper.config();
        let mut conflicts = Vec::new();
        for received in self.bootstrapper.latest_hellos().into_values() {
            let key = &received.hello.machine.public_key;
            let registration =
                if status.membership.members.values().any(|member| member.public_key == *key) {
                    Registration::Member
                } else if self.knows(key) {
                    Registration::Worker
                } else {
                    Registration::Unknown
                };
            let peer_conflicts = forgotten::compare(
                &received.hello,
                registration,
                cluster,
                &config.local_machine.name,
            );
            let is_recent = now.saturating_sub(received.at) <= config.peer_timeout;
            if !peer_conflicts.is_empty() && is_recent && !self.is_expelled(key) {
                conflicts.extend(peer_conflicts);
            }
        }
        conflicts
    }

    /// Publishes the time of the last linearizable read. Only such a read proves that this member follows a leader with
    /// a quorum.
    async fn probe_leader(self: Arc<Self>, last_read: watch::Sender<Duration>) {
        let FormationConfig { host, interval, .. } = self.bootstrapper.config();
        loop {
            if self.store.read().await.is_ok() {
                last_read.send_replace(host.now());
                self.synced_at.send_replace(Some(SystemTime::now()));
                self.record_leaderless(None, Duration::ZERO);
            }
            host.sleep(*interval).await;
        }
    }

    /// Records the reason why there is no leader, and for how long there has been none.
    fn record_leaderless(&self, reason: Option<&String>, length: Duration) {
        let now = SystemClock::default().now().wall;
        let began = now.checked_sub(length).unwrap_or(now);
        self.leaderless.send_if_modified(|current| {
            let since = current.as_ref().map_or(began, |current| current.since);
            let updated = reason.map(|reason| Leaderless { since, why: reason.clone() });
            let has_changed = *current != updated;
            *current = updated;
            has_changed
        });
    }

    /// Whether there is a reachable leader with a quorum. The reported leader alone does not show this: a leader that
    /// has lost quorum still reports itself, and followers that cannot elect a new one still report the old one.
    fn has_leader(&self, status: &Status, now: Duration) -> bool {
        let hellos = self.bootstrapper.latest_hellos();
        let peer_timeout = self.bootstrapper.config().peer_timeout;
        let is_reachable = |member: &Member| {
            let received = hellos.get(&Fingerprint::from_public_key(&member.public_key));
            member.id == status.member
                || received.is_some_and(|received| now.saturating_sub(received.at) <= peer_timeout)
        };
        let members = &status.membership.members;
        let is_voter = |member: &&Member| status.membership.is_voter(member.id);
        let voters: Vec<_> = members.values().filter(is_voter).collect();
        let count = voters.iter().filter(|voter| is_reachable(voter)).count();
        let leader = status.leader.and_then(|leader| members.get(&leader));
        status.role != Role::Damaged && leader.is_some_and(is_reachable) && count * 2 > voters.len()
    }

    /// Returns member names by key fingerprint.
    pub fn member_names<'a>(
        &self,
        members: impl Iterator<Item = &'a Member>,
    ) -> BTreeMap<Fingerprint, String> {
        let hellos = self.bootstrapper.latest_hellos();
        // For peers not seen since boot, fall back to the names in the API objects.
        let stored_names = machine_directory::names(&self.store.local());
        let mut names = BTreeMap::new();
        for member in members {
            let key = Fingerprint::from_public_key(&member.public_key);
            let name = hellos.get(&key).map(|received| &received.hello.machine.name);
            let name = name.or_else(|| stored_names.get(&member.public_key)).cloned();
            let name = name.or_else(|| find_removed_name(&self.store.local(), &member.public_key));
            names.insert(key, name.unwrap_or_else(|| format!("unnamed-machine-{key}")));
        }
        names
    }

    fn describe_missing<'a>(
        &self,
        cluster: ClusterId,
        members: impl Iterator<Item = &'a Member>,
        seen: &BTreeMap<Fingerprint, String>,
    ) -> String {
        let voters = self.member_names(members);
        let me = self.bootstrapper.config().local_machine.fingerprint();
        let seen = seen.keys().copied().collect();
        podium_bootstrap::quorum(&Quorum {
            cluster,
            local_machine: me,
            voters: &voters,
            reachable_peers: &seen,
        })
    }
}

/// Returns a clause about a problem of this member's own store, or nothing.
fn describe_own_store(status: &Status) -> String {
    if let Some(percent) = status.snapshot_percent {
        format!("; this voter is catching up, and has {percent}% of the leader's snapshot")
    } else if status.role == Role::Diverged {
        "; this voter's history has diverged from that of the others, so it has stopped: choose one, which discards the other, with `podium cluster recover --keep NAME`".to_owned()
    } else if status.role == Role::Damaged {
        "; this voter's store is damaged and has lost data, which only a leader can repair; if it was the only voter, \
         power it off and continue from its learner, which can lose the latest writes: `podium cluster recover --endpoint LEARNER`. Or else wipe it, \
         and restore a backup with `podium backup restore SOURCE`"
            .to_owned()
    } else if status.disk_full {
        "; this voter's disk is full".to_owned()
    } else if status.role == Role::Learner {
        "; this machine has a copy of the store: if the voter is gone for good, continue from this machine, which can \
         lose the latest writes: `podium cluster recover --endpoint ADDRESS`"
            .to_owned()
    } else {
        String::new()
    }
}

/// Returns the member keys from which the transport accepts Raft connections.
fn list_pinned_keys<'a>(
    cluster: ClusterId,
    members: impl Iterator<Item = &'a Member>,
) -> PinnedKeys {
    let keys = members.map(|member| (member.id, member.public_key.clone())).collect();
    PinnedKeys { cluster: Some(cluster), keys }
}

impl LeaderMonitor for NodeBootstrap {
    /// Lists this member's disagreements with peers: diverged histories, machines of another cluster, and machines
    /// missing from the member list or the store. In each, `odd` names the machine that deviates from the cluster.
    fn list_conflicts(&self) -> Vec<PeerConflict> {
        let config = self.bootstrapper.config();
        let status = self.store.status();
        let ids = self.store.list_conflicts();
        let mut names = self
            .member_names(ids.iter().filter_map(|id| status.membership.members.get(id)))
            .into_values();
        let own_name = &config.local_machine.name;
        let mut conflicts = if status.role == Role::Diverged {
            vec![PeerConflict::Diverged {
                odd: own_name.clone(),
                other: names.next().unwrap_or_else(|| "OTHER".to_owned()),
            }]
        } else {
            names.map(|odd| PeerConflict::Diverged { odd, other: own_name.clone() }).collect()
        };
        for received in self.bootstrapper.latest_hellos().into_values() {
            let is_recent = config.host.now().saturating_sub(received.at) <= config.peer_timeout;
            if is_recent
                && let Some(own_cluster) = self.cluster.get()
                && received.hello.standing.cluster().is_some_and(|cluster| cluster != *own_cluster)
            {
                conflicts.push(PeerConflict::OtherCluster(received.hello.machine.name));
            }
        }
        if let Listing::Forgotten { by } = &*self.listing.borrow() {
            conflicts
                .push(PeerConflict::UnlistedVoter { odd: own_name.clone(), other: by.clone() });
        }
        conflicts.extend(self.forgotten_peers.borrow().list_lasting(config.host.now()));
        conflicts
    }

    fn leaderless(&self) -> Option<Leaderless> {
        self.describe_leader_loss()
    }

    fn leader_lost(&self) -> BoxFuture<'_, Leaderless> {
        let mut leaderless = self.leaderless.subscribe();
        Box::pin(async move {
            loop {
                if leaderless.wait_for(Option::is_some).await.is_err() {
                    return std::future::pending().await;
                }
                // A leader may have been elected in the meantime.
                tokio::time::sleep(GRACE).await;
                if let Some(leaderless) = &*leaderless.borrow_and_update() {
                    return leaderless.clone();
                }
            }
        })
    }
}

impl Services for NodeBootstrap {
    fn propose(&self, from: Fingerprint, set: MemberSet) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async move { Ok(self.bootstrapper.handle_proposal(from, set).await?) })
    }

    fn narrow(&self, only: BTreeSet<Fingerprint>) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async move { Ok(self.bootstrapper.override_members(only).await?) })
    }

    fn join(&self, applicant: JoiningMachine) -> BoxFuture<'_, Result<JoinResponse, Refusal>> {
        Box::pin(async move {
            match self.join_handler.get() {
                Some(join_handler) => join_handler.join(applicant).await,
                None => Err(NoJoinHandler.into()),
            }
        })
    }

    fn store(&self, from: MemberId, message: Message) -> BoxFuture<'_, Option<Message>> {
        let store = self.learner.get().unwrap_or(&self.store);
        Box::pin(async move { Some(store.serve(from, message).await) })
    }

    fn reject_non_member(&self, message: Message) -> Message {
        let reported_term = self.reported_term.load(Ordering::Relaxed);
        message.reject_non_member(reported_term.max(self.store.standing().term))
    }

    fn knows(&self, key: &[u8]) -> bool {
        // Voters must connect to each other before cluster state is available to identify other nodes.
        self.voters.trusts(key) || self.sessions.get().is_some_and(|sessions| sessions.knows(key))
    }

    fn is_expelled(&self, key: &[u8]) -> bool {
        let view = self.store.local();
        let is_removed_worker = || !self.voters.trusts(key) && is_key_removed(&view, key);
        is_key_expelled(&view, key) || is_removed_worker()
    }

    fn votes(&self, key: Fingerprint) -> bool {
        self.voters.keys().iter().any(|voter| Fingerprint::from_public_key(voter) == key)
    }

    fn session(&self, protocol: Protocol, session: Session) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // A restarted node process accepts connections before its services have started.
            if protocol.carries_user_requests() {
                let limit = self.bootstrapper.config().peer_timeout;
                let _ = tokio::time::timeout(limit, self.sessions.wait()).await;
            }
            if let Some(sessions) = self.sessions.get() {
                sessions.serve(protocol, session).await;
            }
        })
    }
}
