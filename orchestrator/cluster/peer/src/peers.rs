//! Entry point of the machine-to-machine transport: starts the listener, peer discovery and outbound connections, and
//! gives access to sessions and to the peers' status messages (hellos).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::future::BoxFuture;
use podium_bootstrap::{
    BootstrapState, Fingerprint, Hello, HelloSequence, HelloTracker, JoinResponse, MachineIdentity,
    MemberSet, PeerRequestError, ReceivedHello,
};
use podium_std_ext::MutexExt as _;
use podium_store::{MemberId, Message, Transport};
use podium_tasks::ThreadPool;
use socket2::SockRef;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};

use crate::address_book::AddressBook;
use crate::clone_probe::Claim;
use crate::handshake::{self, Command, GOSSIP_MAX, HelloFrame, HelloOrigin};
use crate::identity::NodeKey;
use crate::join_credential::{JoinToken, JoiningMachine};
use crate::large_cluster::LargeCluster;
use crate::pinned_keys::PinnedKeys;
use crate::reach::ReachError;
use crate::store_transport::{self, Call, PeerTransport, TrafficClass};
use crate::timeouts::PeerTimeouts;
use crate::tls::{Protocol, Session, Tls};
use crate::token_proof::{TokenKeys, VoterToken};
use crate::warnings::RateLimitedWarnings;
use crate::{discover, listen};

/// Peer transport configuration.
pub struct Config {
    /// This machine's identity key.
    pub key: NodeKey,
    /// The cluster's token.
    pub token: Vec<u8>,
    /// The voter token. If set, only machines that also have it may vote.
    pub voter_token: Option<Vec<u8>>,
    /// A token to join with, instead of the cluster and voter tokens.
    pub join_token: Option<Vec<u8>>,
    /// Listen address. Peers are assumed to use the same port.
    pub listen: SocketAddr,
    /// Addresses to advertise; see [`Peers::set_addresses`].
    pub addresses: Vec<IpAddr>,
    /// Addresses of other machines, from the config.
    pub listed: Vec<SocketAddr>,
    /// Peer addresses cached by an earlier process.
    pub hints: Vec<SocketAddr>,
    /// Whether to use multicast discovery.
    pub multicast: bool,
    /// Timeouts and intervals.
    pub pace: PeerTimeouts,
    /// The monotonic clock used for [`ReceivedHello::at`].
    pub clock: Arc<dyn Fn() -> Duration + Send + Sync>,
    /// The status message (hello) to send to peers until another is published.
    pub hello: Hello,
}

/// Why a handler in [`Services`] refused a request. The peer receives the error's message, without its sources.
pub type Refusal = Box<dyn std::error::Error + Send + Sync>;

/// Handlers for peer requests.
pub trait Services: Send + Sync {
    /// Handles a token-authenticated proposal of initial members. `Ok` means that it was durably accepted.
    fn propose(&self, from: Fingerprint, set: MemberSet) -> BoxFuture<'_, Result<(), Refusal>>;

    /// Handles a token-authenticated request to bootstrap with exactly these machines, including this one.
    fn narrow(&self, only: BTreeSet<Fingerprint>) -> BoxFuture<'_, Result<(), Refusal>>;

    /// Handles a join request. `Err` gives the reason for rejection.
    fn join(&self, applicant: JoiningMachine) -> BoxFuture<'_, Result<JoinResponse, Refusal>>;

    /// Handles a store message from a member. Returns `None` while there is no local store.
    fn store(&self, from: MemberId, message: Message) -> BoxFuture<'_, Option<Message>>;

    /// Builds the reply that rejects a Raft message from a cluster machine that is not a Raft member.
    fn reject_non_member(&self, message: Message) -> Message;

    /// Whether this key belongs to a node of the cluster.
    fn knows(&self, key: &[u8]) -> bool;

    fn is_expelled(&self, _key: &[u8]) -> bool {
        false
    }

    /// Whether this fingerprint belongs to a voter.
    fn votes(&self, key: Fingerprint) -> bool;

    /// Serves a known node's session until it closes.
    fn session(&self, protocol: Protocol, session: Session) -> BoxFuture<'_, ()>;
}

/// An error from starting the peer transport.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot set up TLS")]
    Tls(#[from] rustls::Error),
    /// The listen address could not be bound, usually because the port is in use.
    #[error("cannot listen for peers on {address}")]
    Listen {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    /// The random value that identifies this process start to peers could not be generated.
    #[error("cannot generate a random number")]
    Random(#[from] getrandom::Error),
}

/// The status message (hello) that this machine currently sends to its peers.
pub(crate) struct CurrentHello {
    hello: Hello,
    count: u64,
}

/// Sessions to other machines, by their keys.
#[derive(Default)]
pub(crate) struct Sessions(Mutex<BTreeMap<Fingerprint, mpsc::Sender<Command>>>);

impl Sessions {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Fingerprint, mpsc::Sender<Command>>> {
        self.0.lock_unpoisoned()
    }

    /// Registers a session. Returns `false` if one already exists.
    pub(crate) fn begin(&self, key: Fingerprint, commands: mpsc::Sender<Command>) -> bool {
        let mut sessions = self.lock();
        if sessions.contains_key(&key) {
            return false;
        }
        sessions.insert(key, commands);
        true
    }

    pub(crate) fn has(&self, key: &Fingerprint) -> bool {
        self.lock().contains_key(key)
    }

    pub(crate) fn end(&self, key: &Fingerprint) {
        self.lock().remove(key);
    }
}

/// Request queues of the Raft connections, dropped at shutdown.
type Links = BTreeMap<(MemberId, TrafficClass), mpsc::Sender<Call>>;

/// State shared by all transport tasks.
pub(crate) struct Shared {
    pub(crate) me: Fingerprint,
    pub(crate) name: String,
    pub(crate) tls: Tls,
    pub(crate) tokens: TokenKeys,
    pub(crate) voter_token: Option<VoterToken>,
    pub(crate) join_token: Option<JoinToken>,
    pub(crate) pace: PeerTimeouts,
    pub(crate) services: Arc<dyn Services>,
    pub(crate) warnings: RateLimitedWarnings,
    pub(crate) sessions: Sessions,
    pub(crate) address_book_changed: Notify,
    pub(crate) addresses: watch::Sender<Vec<IpAddr>>,
    pub(crate) published: watch::Sender<CurrentHello>,
    pub(crate) pinned: watch::Sender<PinnedKeys>,
    pub(crate) large_cluster: watch::Sender<Option<LargeCluster>>,
    pub(crate) budget: Semaphore,
    hellos: watch::Sender<BTreeMap<Fingerprint, ReceivedHello>>,
    /// The source and time of the last announcement from another machine with this token.
    pub(crate) last_announcement: watch::Sender<Option<(IpAddr, Duration)>>,
    /// The source and time of the last probe from a [clone](crate::clone_probe).
    pub(crate) last_clone: watch::Sender<Option<(IpAddr, Duration)>>,
    pub(crate) claim: watch::Sender<Claim>,
    /// Other addresses at which this machine's key was announced or reported.
    clone_hints: Mutex<BTreeSet<IpAddr>>,
    /// Whether the process is about to exit. Each inbound connection that may carry a user's request holds a receiver.
    pub(crate) is_exiting: watch::Sender<bool>,
    hello_tracker: Mutex<HelloTracker>,
    links: Mutex<Option<Links>>,
    address_book: Mutex<AddressBook>,
    clock: Arc<dyn Fn() -> Duration + Send + Sync>,
    pub(crate) port: u16,
    epoch: u64,
}

impl fmt::Debug for Shared {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Peers({} {})", self.name, self.me)
    }
}

/// A handle to the peer transport. Dropping it closes all connections.
#[derive(Debug)]
pub struct Peers {
    shared: Arc<Shared>,
    /// See [`Peers::set_fallback_addresses`].
    fallback_addresses: Mutex<BTreeMap<Fingerprint, IpAddr>>,
    /// See [`Peers::has_offered_to_bootstrap`].
    has_offered_to_bootstrap: AtomicBool,
    join_refusals: watch::Sender<()>,
    tasks: AbortHandle,
    local: SocketAddr,
}

impl Peers {
    /// Starts listening, discovering peers and sending status messages (hellos). Fails if the port cannot be bound.
    pub async fn start(config: Config, services: Arc<dyn Services>) -> Result<Self, StartError> {
        let runtime = ThreadPool::Raft.handle();
        let _context = runtime.enter();
        // Accepted connections inherit the MSS and advertise it.
        let listener = listen::bind(config.listen).and_then(|listener| {
            SockRef::from(&listener).set_tcp_mss(listen::SEGMENT_BYTES)?;
            Ok(listener)
        });
        let listener =
            listener.map_err(|source| StartError::Listen { address: config.listen, source })?;
        let local = listener.local_addr().unwrap_or(config.listen);
        let mut epoch = [0; 8];
        getrandom::fill(&mut epoch)?;
        let pace = config.pace;
        let me = config.key.fingerprint();
        let shared = Arc::new(Shared {
            me,
            name: config.hello.machine.name.clone(),
            tls: Tls::new(&config.key, pace.peer_timeout)?,
            tokens: TokenKeys::new(&config.token),
            voter_token: config.voter_token.as_deref().map(VoterToken::new),
            join_token: config.join_token.as_deref().map(JoinToken::new),
            pace,
            services,
            warnings: RateLimitedWarnings::default(),
            sessions: Sessions::default(),
            address_book_changed: Notify::new(),
            addresses: watch::Sender::new(config.addresses),
            published: watch::Sender::new(CurrentHello { hello: config.hello, count: 0 }),
            pinned: watch::Sender::new(PinnedKeys::default()),
            large_cluster: watch::Sender::new(None),
            budget: Semaphore::new(store_transport::BUDGET_UNITS),
            hellos: watch::Sender::new(BTreeMap::new()),
            last_announcement: watch::Sender::default(),
            last_clone: watch::Sender::default(),
            claim: watch::Sender::new(Claim::Moved),
            clone_hints: Mutex::default(),
            is_exiting: watch::Sender::new(false),
            hello_tracker: Mutex::default(),
            links: Mutex::new(Some(BTreeMap::new())),
            address_book: Mutex::new(AddressBook::new(me, (pace.retry_min, pace.retry_max))),
            clock: config.clock,
            port: local.port(),
            epoch: u64::from_le_bytes(epoch),
        });
        for (addresses, listed) in [(&config.listed, true), (&config.hints, false)] {
            for address in addresses {
                shared.address_book().learn(*address, None, listed, shared.now());
            }
        }
        let mut tasks = JoinSet::new();
        tasks.spawn(listen::run(Arc::clone(&shared), listener));
        tasks.spawn(dial(Arc::clone(&shared)));
        if config.multicast {
            tasks.spawn(discover::run(Arc::clone(&shared), local.port()));
        }
        let tasks = tokio::spawn(async move { while tasks.join_next().await.is_some() {} });
        Ok(Self {
            shared,
            fallback_addresses: Mutex::default(),
            has_offered_to_bootstrap: AtomicBool::new(false),
            join_refusals: watch::Sender::default(),
            tasks: tasks.abort_handle(),
            local,
        })
    }

    /// Sets the status message (hello) that this machine sends to its peers, and sends it immediately if it has
    /// changed.
    pub fn publish_hello(&self, hello: Hello) {
        if hello.choice.is_some() || hello.standing != (BootstrapState::Blank { accepted: None }) {
            self.has_offered_to_bootstrap.store(true, Ordering::Relaxed);
        }
        self.shared.published.send_if_modified(|published| {
            let changed = published.hello != hello;
            if changed {
                *published = CurrentHello { hello, count: published.count.saturating_add(1) };
            }
            changed
        });
    }

    /// Whether this machine has ever announced a choice of initial members, or a state that follows one. A peer may
    /// then be proposing a member set with this machine's name in it.
    #[must_use]
    pub fn has_offered_to_bootstrap(&self) -> bool {
        self.has_offered_to_bootstrap.load(Ordering::Relaxed)
    }

    /// Subscribes to the refusals of this machine's join requests.
    #[must_use]
    pub fn join_refusals(&self) -> watch::Receiver<()> {
        self.join_refusals.subscribe()
    }

    /// Subscribes to the latest status message (hello) of each peer that has had a session with this machine.
    #[must_use]
    pub fn heard(&self) -> watch::Receiver<BTreeMap<Fingerprint, ReceivedHello>> {
        self.shared.hellos.subscribe()
    }

    /// Proposes a member set to a peer. Fails if the peer rejects it or is unreachable. The peer's status messages
    /// (hellos) also carry the outcome.
    pub async fn propose(&self, to: Fingerprint, set: MemberSet) -> Result<(), PeerRequestError> {
        self.send_command(to, |caller| Command::Propose(set, caller)).await
    }

    /// Requests to join a peer's cluster. Fails if the peer rejects the request or is unreachable.
    pub async fn join(
        &self,
        to: Fingerprint,
        me: MachineIdentity,
    ) -> Result<JoinResponse, PeerRequestError> {
        let result = self.send_command(to, |caller| Command::Join(me, caller)).await;
        if matches!(result, Err(PeerRequestError::Refused(_))) {
            self.join_refusals.send_replace(());
        }
        result
    }

    async fn send_command<T>(
        &self,
        to: Fingerprint,
        build: impl FnOnce(oneshot::Sender<Result<T, PeerRequestError>>) -> Command,
    ) -> Result<T, PeerRequestError> {
        let session =
            self.shared.sessions.lock().get(&to).cloned().ok_or(PeerRequestError::NoSession)?;
        let (caller, response) = oneshot::channel();
        session.send(build(caller)).await.map_err(|_| PeerRequestError::NoSession)?;
        response.await.map_err(|_| PeerRequestError::NoSession)?
    }

    /// Opens a session to the machine with this key. A user's request waits for a node process that is restarting, for
    /// as long as it would wait for a machine that does not answer.
    pub async fn open(&self, to: &[u8], protocol: Protocol) -> Result<Session, ReachError> {
        let key = Fingerprint::from_public_key(to);
        let mut addresses = self.shared.peer_addresses(&key);
        let fallback = self.fallback_addresses.lock_unpoisoned().get(&key).copied();
        let fallback = fallback.map(|address| SocketAddr::new(address, self.shared.port));
        if let Some(address) = fallback.filter(|address| !addresses.contains(address)) {
            addresses.push(address);
        }
        let shared = Arc::clone(&self.shared);
        let to = to.to_vec();
        let connecting =
            async move { shared.reach(&to, &addresses, protocol).await.map(Session::from) };
        // The pool that creates a socket polls it for readiness.
        if protocol.carries_heartbeats() {
            ThreadPool::Raft.run(connecting).await
        } else {
            connecting.await
        }
    }

    /// Prepares a restart: closes new connections before their handshake, so that their clients retry, and lets users'
    /// requests finish. It waits a third of the time for which [`Self::open`] retries, because a followed log never ends.
    pub async fn finish_user_requests(&self) {
        self.shared.is_exiting.send_replace(true);
        let limit = self.shared.pace.connect.checked_div(3).unwrap_or_default();
        let _ = tokio::time::timeout(limit, self.shared.is_exiting.closed()).await;
    }

    /// Whether the machine with this key answers at this address.
    pub async fn is_at(&self, key: &[u8], address: IpAddr) -> bool {
        let address = SocketAddr::new(address, self.shared.port);
        self.shared.reach(key, &[address], Protocol::Meet).await.is_ok()
    }

    /// Sets fallback addresses for [`Peers::open`], for machines that are unreachable at their own addresses. Fallback
    /// addresses are not gossiped, and are not used for discovery or Raft.
    pub fn set_fallback_addresses(&self, fallback_addresses: BTreeMap<Fingerprint, IpAddr>) {
        *self.fallback_addresses.lock_unpoisoned() = fallback_addresses;
    }

    /// Returns the store's transport to other members.
    #[must_use]
    pub fn transport(&self) -> Arc<dyn Transport> {
        Arc::new(PeerTransport(Arc::clone(&self.shared)))
    }

    /// Sets the public keys from which Raft connections are accepted.
    pub fn pin(&self, pinned: PinnedKeys) {
        self.shared.pinned.send_if_modified(|current| {
            let changed = *current != pinned;
            if changed {
                *current = pinned;
            }
            changed
        });
    }

    /// Enables large-cluster mode with these machines, or disables it with `None`. In this mode only Raft members take
    /// part in discovery.
    pub fn set_crowd(&self, large_cluster: Option<LargeCluster>) {
        self.shared.large_cluster.send_replace(large_cluster);
    }

    /// Sets this machine's advertised addresses.
    pub fn set_addresses(&self, addresses: Vec<IpAddr>) {
        self.shared.addresses.send_if_modified(|current| {
            let changed = *current != addresses;
            *current = addresses;
            changed
        });
    }

    /// Adds a peer address to dial.
    pub fn try_address(&self, address: SocketAddr) {
        self.shared.learn(&[address], None);
    }

    /// Returns known peer addresses, to cache for the next process start.
    #[must_use]
    pub fn known(&self) -> BTreeMap<Fingerprint, Vec<SocketAddr>> {
        self.shared.known_addresses()
    }

    /// Describes a machine that announces this cluster's token, while no peer has responded.
    #[must_use]
    pub fn describe_silent_peer(&self) -> Option<String> {
        let shared = &self.shared;
        let (address, time) = (*shared.last_announcement.borrow())?;
        let is_recent = shared.now().saturating_sub(time) < shared.pace.peer_timeout;
        if !is_recent || !shared.hellos.borrow().is_empty() {
            return None;
        }
        Some(format!(
            "{address} has this cluster's token but does not respond; check cluster.firewall.joinFrom there"
        ))
    }

    pub fn set_claim(&self, claim: Claim) {
        self.shared.claim.send_replace(claim);
    }

    /// Returns the other addresses that were reported for this machine's key since the last call.
    pub fn take_clone_hints(&self) -> BTreeSet<IpAddr> {
        std::mem::take(&mut self.shared.clone_hints.lock_unpoisoned())
    }

    /// Records a probe from a clone that did not arrive over IP.
    pub fn record_clone(&self, address: IpAddr) {
        self.shared.last_clone.send_replace(Some((address, self.shared.now())));
    }

    /// Returns the address of a clone that has recently probed this machine.
    #[must_use]
    pub fn find_clone(&self) -> Option<IpAddr> {
        let (address, time) = (*self.shared.last_clone.borrow())?;
        (self.shared.now().saturating_sub(time) < crate::clone_probe::INTERVAL.saturating_mul(4))
            .then_some(address)
    }

    /// Returns the latest error from communicating with peers, if it still recurs.
    #[must_use]
    pub fn last_error(&self) -> Option<String> {
        self.shared.warnings.last()
    }

    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.local
    }
}

impl Drop for Peers {
    fn drop(&mut self) {
        self.tasks.abort();
        self.shared.links.lock_unpoisoned().take();
    }
}

/// Dials the address book's entries as they become due.
async fn dial(shared: Arc<Shared>) {
    let mut tasks = JoinSet::new();
    let wait_min = shared.pace.hello.checked_div(4).unwrap_or_default();
    loop {
        let now = shared.now();
        let due = {
            let scope = shared.discovery_scope();
            let sessions = shared.sessions.lock();
            shared
                .address_book()
                .take_due(now, |key| sessions.contains_key(key) || !scope.keeps_session_to(key))
        };
        for address in due {
            tasks.spawn(handshake::dial(Arc::clone(&shared), address));
        }
        let next = shared.address_book().next_due();
        let wait = next.map_or(shared.pace.hello, |due_at| due_at.saturating_sub(now));
        tokio::select! {
            () = tokio::time::sleep(wait.clamp(wait_min, shared.pace.hello)) => {}
            () = shared.address_book_changed.notified() => {}
            Some(_) = tasks.join_next() => {}
        }
    }
}

impl Shared {
    pub(crate) fn now(&self) -> Duration {
        (self.clock)()
    }

    pub(crate) fn address_book(&self) -> MutexGuard<'_, AddressBook> {
        self.address_book.lock_unpoisoned()
    }

    pub(crate) fn own_addresses(&self) -> Vec<SocketAddr> {
        let addresses = self.addresses.borrow();
        addresses.iter().map(|address| SocketAddr::new(*address, self.port)).collect()
    }

    /// Adds addresses to the address book, with the machine's key if known.
    pub(crate) fn learn(&self, addresses: &[SocketAddr], key: Option<Fingerprint>) {
        // An address of another machine with this machine's key may belong to a clone.
        if key == Some(self.me) {
            let mut hints = self.clone_hints.lock_unpoisoned();
            let capacity = crate::address_book::PER_MACHINE_MAX.saturating_sub(hints.len());
            hints.extend(
                addresses
                    .iter()
                    .map(SocketAddr::ip)
                    .filter(|address| !self.addresses.borrow().contains(address))
                    .take(capacity),
            );
        }
        // In a large cluster, discovery tracks only some of the machines.
        if key.is_some_and(|key| !self.discovery_scope().has(&key)) {
            return;
        }
        let now = self.now();
        let mut changed = false;
        {
            let mut address_book = self.address_book();
            for address in addresses.iter().take(crate::address_book::PER_MACHINE_MAX) {
                changed |= address_book.learn(*address, key, false, now);
            }
        }
        if changed {
            self.address_book_changed.notify_one();
        }
    }

    /// Builds the status message (hello) to send now.
    pub(crate) fn hello(&self) -> HelloFrame {
        let known = self.known_addresses().into_iter().take(GOSSIP_MAX).collect();
        let published = self.published.borrow();
        HelloFrame {
            hello: published.hello.clone(),
            epoch: self.epoch,
            count: published.count,
            addresses: self.own_addresses(),
            known,
        }
    }

    /// Records the status message (hello) of the peer that has proven `key`, and the addresses in it.
    pub(crate) fn record_hello(&self, key: Fingerprint, frame: HelloFrame, origin: HelloOrigin) {
        self.learn(&frame.addresses, Some(key));
        for (other, addresses) in frame.known.iter().take(GOSSIP_MAX) {
            self.learn(addresses, Some(*other));
        }
        let now = self.now();
        let order = HelloSequence { epoch: frame.epoch, count: frame.count };
        let mut hello_tracker = self.hello_tracker.lock_unpoisoned();
        let is_response = origin == HelloOrigin::Response;
        self.hellos.send_if_modified(|hellos| {
            hello_tracker.record(hellos, (key, frame.hello, order), is_response, now)
        });
    }

    /// Returns the request queue for a member.
    pub(crate) fn link(self: &Arc<Self>, to: MemberId, class: TrafficClass) -> mpsc::Sender<Call> {
        let mut links = self.links.lock_unpoisoned();
        match links.as_mut() {
            Some(links) => links
                .entry((to, class))
                .or_insert_with(|| store_transport::start(Arc::clone(self), to))
                .clone(),
            // After shutdown, return a closed queue.
            None => mpsc::channel(1).0,
        }
    }
}

#[cfg(test)]
mod tests;
