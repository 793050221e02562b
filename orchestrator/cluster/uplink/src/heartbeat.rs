//! Node heartbeats (the counterpart of the kubelet's node Lease). Each node tells every voter (control-plane machine)
//! that it is alive, and which machines it has recently been in contact with.
//!
//! ```text
//!  heartbeat every interval ──► one session per voter (podium-beat/1) ──► recorded ──► acknowledgement
//!    ▲                                                                       │
//!    └──── recent peers ◄── received heartbeats and acknowledgements ────────┤
//!                                      on the leader: health controller ◄────┘
//! ```
//!
//! The same sessions report, in both directions, up to which revision the nodes' Service rules are programmed: see
//! [`crate::endpoint_draining`].
//!
//! Heartbeats are never written to the log or to disk. Only the leader evaluates them, in
//! [`podium_controllers::machines::node_health`]. A session with no response for the heartbeat timeout is closed,
//! because TCP backoff would otherwise keep the node unreachable long after a partition heals.
//!
//! A node that reaches no voter is partitioned. It keeps its pods running, since they may still serve some clients, and
//! reports this on its console. The rest of the cluster removes those pods from their Services and starts replacements.

pub mod datagram;
mod inbox;
mod session;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use jiff::{SignedDuration, Timestamp};
use podium_api::host_traits::{Clock, HeartbeatSource};
use podium_controllers::machines::node_health::{Heartbeat, PeerTracker, Timings};
use podium_peer::frame::{self, FrameError};
use podium_std_ext::MutexExt as _;
use serde::{Deserialize, Serialize};
use tokio::io::split;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use crate::endpoint_draining::{DrainProgress, DrainStatus};
use crate::machine_directory::MachineDirectory;
use crate::mux::SessionKind;
use crate::transport::{DialError, OpenResult, Session, VoterTransport};
use inbox::Inbox;
use session::send_to_voter;

/// Maximum size of a worker's heartbeat, which lists its last contact with each voter. A former voter may list more
/// nodes for a while.
const FRAME_BYTES: usize = 256 * 1024;
/// Maximum size of a voter's heartbeat, which lists every node: tens of thousands with the longest names.
const VOTER_FRAME_BYTES: usize = 4 * 1024 * 1024;
/// Largest number of workers at which each sends a heartbeat every [`Timings::heartbeat_interval`]. In larger clusters
/// workers skip some, because 10,000 heartbeats a second cost a voter part of a core.
const BEATING_MAX: usize = 3000;
/// Maximum number of intervals between heartbeats in a large cluster, so that a 2 s stall neither causes a timeout nor
/// makes a node release its addresses.
const BEATS_APART_MAX: u32 = 3;

/// Returns n such that, at this cluster size, a worker sends only every nth heartbeat. If n is above 1, the revision of
/// its Service rules is reported only with heartbeats.
#[must_use]
pub fn heartbeat_stride(machines: usize) -> u32 {
    u32::try_from(machines.div_ceil(BEATING_MAX)).unwrap_or(u32::MAX).clamp(1, BEATS_APART_MAX)
}

/// A heartbeat session message from a node. The session identifies the sender. The order of variants and fields is part
/// of the format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HeartbeatMessage {
    /// A heartbeat.
    V1 {
        /// Whether the node can run pods.
        ready: bool,
        /// Milliseconds since the last contact with each peer.
        hears: Vec<(String, u64)>,
    },
    /// The revision up to which the node's Service rules are programmed. The voter does not acknowledge this message.
    Services(DrainStatus),
    /// Turns the session into one that only holds a [`datagram::Grant`], which is the answer.
    RequestDatagrams,
}

/// A message from a voter. The order of variants is part of the format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HeartbeatAck {
    /// A heartbeat acknowledgement.
    V1,
    /// The revision up to which all nodes' Service rules are programmed. Sent to nodes with terminating pods.
    Services {
        /// The revision that all healthy nodes have programmed.
        everywhere: u64,
    },
}

/// Opens heartbeat sessions to voters by name.
pub trait HeartbeatDialer: Send + Sync + 'static {
    fn dial(&self, voter: String) -> BoxFuture<'_, OpenResult>;

    /// Returns the address for [`datagram`] heartbeats.
    fn find_address(&self, voter: &str) -> Option<Ipv4Addr>;
}

/// Connects to voters using the keys in their Machine objects.
pub struct KnownVoters {
    /// Transport to the voters.
    pub transport: Arc<dyn VoterTransport>,
    /// Provides the voters' keys.
    pub directory: watch::Receiver<MachineDirectory>,
}

impl HeartbeatDialer for KnownVoters {
    fn find_address(&self, voter: &str) -> Option<Ipv4Addr> {
        self.directory.borrow().get(voter)?.addresses.iter().find_map(|address| match address {
            IpAddr::V4(address) => Some(*address),
            IpAddr::V6(_) => None,
        })
    }

    fn dial(&self, voter: String) -> BoxFuture<'_, OpenResult> {
        Box::pin(async move {
            let key = self.directory.borrow().get(&voter).map(|entry| entry.key.clone());
            let key = key.ok_or(DialError::UnknownVoter)?;
            self.transport.open(&key, SessionKind::Beats).await
        })
    }
}

/// Tracks this node's last contact with each peer.
pub struct HeartbeatTable {
    name: String,
    timings: Timings,
    clock: Arc<dyn Clock>,
    tracker: Mutex<PeerTracker>,
    /// The queue of heartbeats for the leader. It exists only while this member is the leader.
    inbox: Mutex<Weak<Inbox>>,
    datagrams: OnceLock<datagram::Receiver>,
    progress: Arc<DrainProgress>,
}

impl HeartbeatTable {
    /// Creates the tracker for the named node.
    pub fn new(
        name: &str,
        timings: Timings,
        clock: Arc<dyn Clock>,
        progress: Arc<DrainProgress>,
    ) -> Arc<Self> {
        let tracker = Mutex::new(PeerTracker::new(timings));
        let inbox = Mutex::default();
        Arc::new(Self {
            name: name.to_owned(),
            timings,
            clock,
            tracker,
            inbox,
            datagrams: OnceLock::new(),
            progress,
        })
    }

    /// Lets workers send heartbeats to this UDP port. It opens when the first one asks.
    pub fn accept_datagrams(self: &Arc<Self>, port: u16) {
        self.datagrams.get_or_init(|| datagram::Receiver::new(Arc::downgrade(self), port));
    }

    /// The node's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn timings(&self) -> Timings {
        self.timings
    }

    /// Streams future heartbeats to the leader. If the leader lags, only each node's latest is kept. Replaces any
    /// earlier subscriber.
    pub fn subscribe(&self) -> BoxStream<'static, Heartbeat> {
        let inbox = Arc::new(Inbox::default());
        *self.inbox() = Arc::downgrade(&inbox);
        inbox.into_stream(Arc::clone(&self.progress))
    }

    /// Returns the time since the last contact with a node, or the maximum duration if there was none.
    pub fn time_since_contact(&self, node: &str) -> Duration {
        if node == self.name {
            return Duration::ZERO;
        }
        let now = self.now();
        self.tracker().last(node).map_or(Duration::MAX, |last| now.saturating_sub(last))
    }

    /// Whether this process has had any contact with a node.
    pub fn has_had_contact(&self, node: &str) -> bool {
        node == self.name || self.tracker().has_had_contact(node)
    }

    fn tracker(&self) -> MutexGuard<'_, PeerTracker> {
        self.tracker.lock_unpoisoned()
    }

    fn inbox(&self) -> MutexGuard<'_, Weak<Inbox>> {
        self.inbox.lock_unpoisoned()
    }

    fn now(&self) -> Duration {
        self.clock.now().monotonic
    }

    fn record_contact(&self, from: &str) {
        let now = self.now();
        self.tracker().record_contact(from, now);
    }

    fn record_heartbeat(&self, beat: Heartbeat) {
        self.record_contact(&beat.from);
        if let Some(inbox) = self.inbox().upgrade() {
            inbox.put(beat);
        }
    }

    fn build_heartbeat(&self, ready: bool) -> Heartbeat {
        let now = self.now();
        self.tracker().build_heartbeat(&self.name, ready, now)
    }

    fn has_contact_with_any(&self, voters: &BTreeSet<String>) -> bool {
        let now = self.now();
        self.tracker().count(voters.iter().map(String::as_str), now) > 0
    }
}

impl HeartbeatSource for HeartbeatTable {
    fn last(&self, node: &str) -> Option<Timestamp> {
        let now = self.clock.now();
        let age = if node == self.name {
            Duration::ZERO
        } else {
            now.monotonic.saturating_sub(self.tracker().last(node)?)
        };
        now.wall.checked_sub(SignedDuration::try_from(age).ok()?).ok()
    }
}

/// Receives an authenticated node's heartbeats until the session ends. Only voters hear from all nodes, so a
/// non-voter's reports about peers are ignored and cannot keep another node alive.
pub async fn serve<S: Session>(
    session: S,
    node: &str,
    is_voter: bool,
    table: &HeartbeatTable,
) -> Result<(), FrameError> {
    let time_limit = table.timings.unconfirmed_timeout;
    let frame_bytes_max = if is_voter { VOTER_FRAME_BYTES } else { FRAME_BYTES };
    let (mut incoming, mut outgoing) = split(session);
    // The revision of the Service rules that all nodes have programmed. It is sent while the node drains a pod.
    let mut cluster_revision = table.progress.watch_cluster_revision();
    let mut is_draining = false;
    cluster_revision.mark_changed();
    loop {
        // A partly read frame must survive the other branch.
        let mut receiving = pin!(frame::receive(&mut incoming, frame_bytes_max, time_limit));
        let received = loop {
            tokio::select! {
                Ok(()) = cluster_revision.changed(), if is_draining => {
                    let progress = HeartbeatAck::Services { everywhere: *cluster_revision.borrow_and_update() };
                    frame::send(&mut outgoing, &progress, time_limit).await?;
                }
                received = &mut receiving => break received,
            }
        };
        match received {
            Ok(HeartbeatMessage::V1 { ready, hears: contact_ages_ms }) => {
                let mut contacts = BTreeMap::new();
                if is_voter {
                    contacts = contact_ages_ms
                        .into_iter()
                        .map(|(name, age)| (name, Duration::from_millis(age)))
                        .collect();
                }
                table.record_heartbeat(Heartbeat {
                    from: node.to_owned(),
                    ready,
                    peer_contact_ages: contacts,
                });
                // Backpressure: nothing is read from a node that does not read acknowledgements.
                frame::send(&mut outgoing, &HeartbeatAck::V1, time_limit).await?;
            }
            Ok(HeartbeatMessage::Services(status)) => {
                // Record the revision that this node has programmed.
                table.progress.record_node_revision(node, status.programmed);
                is_draining = status.waiting > 0;
            }
            // A voter's heartbeats list its peers, which a datagram cannot.
            Ok(HeartbeatMessage::RequestDatagrams) if is_voter => return Ok(()),
            Ok(HeartbeatMessage::RequestDatagrams) => break,
            Err(FrameError::Closed) => return Ok(()),
            Err(error) => return Err(error),
        }
    }
    datagram::serve_grant(incoming, outgoing, node, table).await
}

/// The heartbeat sender.
pub struct HeartbeatSender {
    /// Tracks contact with peers.
    pub heartbeat_table: Arc<HeartbeatTable>,
    /// The names of the voters, including this node if it is one.
    pub voters: watch::Receiver<BTreeSet<String>>,
    /// Connects to the voters.
    pub dialer: Arc<dyn HeartbeatDialer>,
    /// Whether the node can run pods.
    pub ready: watch::Receiver<bool>,
    /// Holds a console message while no voter responds, and `None` otherwise.
    pub isolation_message: watch::Sender<Option<String>>,
}

impl HeartbeatSender {
    /// Sends heartbeats forever, over one session per voter. In a large cluster, a worker skips some ticks. A worker
    /// also reports when no voter responds.
    pub async fn run(mut self) -> ! {
        let timings = self.heartbeat_table.timings();
        let (heartbeats, _) = watch::channel(None::<Heartbeat>);
        let mut sessions: BTreeMap<String, tokio::task::AbortHandle> = BTreeMap::new();
        let mut tasks = JoinSet::new();
        let mut ticks = interval(timings.heartbeat_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let started = self.heartbeat_table.now();
        let mut ticks_since_sent = 0_u32;
        loop {
            ticks.tick().await;
            let voters = self.voters.borrow_and_update().clone();
            let other_voters = voters.iter().filter(|name| *name != self.heartbeat_table.name());
            let other_voters: BTreeSet<String> = other_voters.cloned().collect();
            sessions.retain(|name, session| {
                let is_voter = other_voters.contains(name);
                if !is_voter {
                    session.abort();
                }
                is_voter
            });
            for name in &other_voters {
                sessions.entry(name.clone()).or_insert_with(|| {
                    let table = Arc::clone(&self.heartbeat_table);
                    let dialer = Arc::clone(&self.dialer);
                    tasks.spawn(send_to_voter(table, dialer, name.clone(), heartbeats.subscribe()))
                });
            }
            while tasks.try_join_next().is_some() {}
            // Build the heartbeat even if it is skipped, or the tracker would consider this node stalled.
            let heartbeat = self.heartbeat_table.build_heartbeat(*self.ready.borrow());
            ticks_since_sent = ticks_since_sent.saturating_add(1);
            let ticks_per_heartbeat = self.heartbeat_table.progress.heartbeat_stride();
            if ticks_since_sent >= ticks_per_heartbeat
                || voters.contains(self.heartbeat_table.name())
            {
                heartbeats.send_replace(Some(heartbeat));
                ticks_since_sent = 0;
            }
            let is_starting =
                self.heartbeat_table.now().saturating_sub(started) < timings.heartbeat_timeout;
            if !is_starting && !voters.contains(self.heartbeat_table.name()) {
                self.check_partition(&voters);
            }
        }
    }

    /// Reports on the console if this worker is partitioned from all voters. An isolated voter reports lost quorum
    /// instead.
    fn check_partition(&self, voters: &BTreeSet<String>) {
        let cut_off = (!self.heartbeat_table.has_contact_with_any(voters)).then(|| {
            let names: Vec<&str> = voters.iter().map(String::as_str).collect();
            format!("cut off: none of the voters answers ({}); the pods go on", names.join(", "))
        });
        self.isolation_message.send_if_modified(|current| {
            let has_changed = *current != cut_off;
            *current = cut_off;
            has_changed
        });
    }
}

#[cfg(test)]
mod tests;
