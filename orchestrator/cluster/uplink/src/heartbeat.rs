//! Heartbeats: this node tells every voter that it lives and whom it hears, and hears the others.
//!
//! ```text
//!  Board.beat every Timings::beat ──► one session to each voter (podium-beat/1) ──► Board.heard ──► answer
//!    ▲                                                                                  │
//!    └────────────── whom the beat says we hear ◄── beats that came, answers to ours ───┤
//!                                                                 while it leads: lead ◄┘
//! ```
//!
//! The same sessions carry how far nodes' service tables are, both ways: see [`crate::endpoint_draining`].
//!
//! Beats enter no log and no disk. What they mean is decided in [`podium_controllers::node_health`], by the leader only. A session on
//! which nothing came back for a whole silence is given up: behind a partition TCP would wait ever longer before it tried
//! again, and the node would be missed long after the partition is over.
//!
//! A node that no voter answers is cut off. It keeps its pods running, because they may still serve those who reach them, and
//! says so on its console; the others take them out of their Services and start replacements.

mod inbox;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use jiff::{SignedDuration, Timestamp};
use podium_api::host_traits::{Clock, HeartbeatSource};
use podium_controllers::node_health::{Heartbeat, PeerTracker, Timings};
use podium_peer::frame::{self, FrameError};
use serde::{Deserialize, Serialize};
use tokio::io::split;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::endpoint_draining::{DrainProgress, DrainStatus};
use crate::machine_directory::MachineDirectory;
use crate::mux::SessionKind;
use crate::transport::{Session, VoterTransport};
use inbox::Inbox;

/// A worker's beat names the voters that it hears; one that has been a voter's may name more for a while.
const FRAME_BYTES: usize = 256 * 1024;
/// A voter's names every node: tens of thousands, with the longest names.
const VOTER_FRAME_BYTES: usize = 4 * 1024 * 1024;
/// So many workers beat to a voter within a [`Timings::beat`]; more leave beats out: 10,000 a second cost it a part of a core.
const BEATING_MAX: usize = 3000;
/// But of three they send one. Then a hiccup of 2 s is still no silence, nor one for which a node gives its addresses up.
const BEATS_APART_MAX: u32 = 3;

/// Of how many beats a worker sends one, in a cluster of so many machines. Where that is more than one, how far its service table is
/// goes with them, and not by itself.
#[must_use]
pub fn beats_apart(machines: usize) -> u32 {
    u32::try_from(machines.div_ceil(BEATING_MAX)).unwrap_or(u32::MAX).clamp(1, BEATS_APART_MAX)
}

/// A beat on its way; who it is from, the session says. The order of variants and fields is the format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HeartbeatMessage {
    /// That the node lives.
    V1 {
        /// Whether it can run pods.
        ready: bool,
        /// The age in milliseconds of what it heard last of each node.
        hears: Vec<(String, u64)>,
    },
    /// How far the node's service table is. Not answered.
    Services(DrainStatus),
}

/// From a voter. The order of variants is the format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HeartbeatAck {
    /// The answer to a beat: it was heard.
    V1,
    /// Told to a node whose pods wait for it.
    Services {
        /// The service tables of all living nodes hold what the store does at this revision.
        everywhere: u64,
    },
}

/// Opens a session for beats with the voter of this name; the error says why there is none.
pub trait HeartbeatDialer: Send + Sync + 'static {
    /// See the trait.
    fn reach(&self, voter: String) -> BoxFuture<'_, Result<Box<dyn Session>, String>>;
}

/// Voters, by the keys of their Machine objects.
pub struct KnownVoters {
    /// To each of them.
    pub way: Arc<dyn VoterTransport>,
    /// Their keys.
    pub directory: watch::Receiver<MachineDirectory>,
}

impl HeartbeatDialer for KnownVoters {
    fn reach(&self, voter: String) -> BoxFuture<'_, Result<Box<dyn Session>, String>> {
        Box::pin(async move {
            let key = self.directory.borrow().get(&voter).map(|entry| entry.key.clone());
            let key = key.ok_or("it is no machine of this cluster")?;
            self.way.open(&key, SessionKind::Beats).await
        })
    }
}

/// What this node has heard of others.
pub struct HeartbeatTable {
    name: String,
    timings: Timings,
    clock: Arc<dyn Clock>,
    hearing: Mutex<PeerTracker>,
    /// There is none while this member does not lead.
    inbox: Mutex<Weak<Inbox>>,
    progress: Arc<DrainProgress>,
}

impl HeartbeatTable {
    /// Of the node of this name.
    pub fn new(
        name: &str,
        timings: Timings,
        clock: Arc<dyn Clock>,
        progress: Arc<DrainProgress>,
    ) -> Arc<Self> {
        let hearing = Mutex::new(PeerTracker::new(timings));
        let inbox = Mutex::default();
        Arc::new(Self { name: name.to_owned(), timings, clock, hearing, inbox, progress })
    }

    /// The node's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// How beats are timed.
    pub fn timings(&self) -> Timings {
        self.timings
    }

    /// The beats that come from now on, for the leader: of a node's that it is too slow for, the last. Who has asked before gets no more.
    pub fn told(&self) -> BoxStream<'static, Heartbeat> {
        let inbox = Arc::new(Inbox::default());
        *self.inbox() = Arc::downgrade(&inbox);
        inbox.empty(Arc::clone(&self.progress))
    }

    /// For how long a node has not been heard; for ever, if it never was.
    pub fn silence_of(&self, node: &str) -> Duration {
        if node == self.name {
            return Duration::ZERO;
        }
        let now = self.now();
        self.hearing().last(node).map_or(Duration::MAX, |last| now.saturating_sub(last))
    }

    fn hearing(&self) -> MutexGuard<'_, PeerTracker> {
        self.hearing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn inbox(&self) -> MutexGuard<'_, Weak<Inbox>> {
        self.inbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> Duration {
        self.clock.now().monotonic
    }

    fn hear(&self, from: &str) {
        let now = self.now();
        self.hearing().hear(from, now);
    }

    fn heard(&self, beat: Heartbeat) {
        self.hear(&beat.from);
        if let Some(inbox) = self.inbox().upgrade() {
            inbox.put(beat);
        }
    }

    fn beat(&self, ready: bool) -> Heartbeat {
        let now = self.now();
        self.hearing().beat(&self.name, ready, now)
    }

    fn hears_any(&self, voters: &BTreeSet<String>) -> bool {
        let now = self.now();
        self.hearing().count(voters.iter().map(String::as_str), now) > 0
    }
}

impl HeartbeatSource for HeartbeatTable {
    fn last(&self, node: &str) -> Option<Timestamp> {
        let now = self.clock.now();
        let age = if node == self.name {
            Duration::ZERO
        } else {
            now.monotonic.saturating_sub(self.hearing().last(node)?)
        };
        now.wall.checked_sub(SignedDuration::try_from(age).ok()?).ok()
    }
}

/// Hears the node of this name, whose key has been checked, until its session ends. All nodes beat to voters, so only a
/// voter hears others than voters; what another says of them is passed over, so that it can keep nobody alive.
pub async fn serve<S: Session>(
    session: S,
    node: &str,
    votes: bool,
    board: &HeartbeatTable,
) -> Result<(), FrameError> {
    let patience = board.timings.alone;
    let limit = if votes { VOTER_FRAME_BYTES } else { FRAME_BYTES };
    let (mut incoming, mut outgoing) = split(session);
    // Who does not take answers is not heard either.
    let (heard, mut unanswered) = mpsc::channel(1);
    let (waits, mut waiting) = watch::channel(false);
    let hear = async {
        loop {
            let said: HeartbeatMessage = match frame::hear(&mut incoming, limit, patience).await {
                Err(FrameError::Closed) => return Ok(()),
                heard => heard?,
            };
            match said {
                HeartbeatMessage::V1 { ready, hears } => {
                    let hears = hears.into_iter().filter(|_| votes);
                    let hears = hears.map(|(name, age)| (name, Duration::from_millis(age)));
                    board.heard(Heartbeat { from: node.to_owned(), ready, hears: hears.collect() });
                    if heard.send(()).await.is_err() {
                        return Ok(());
                    }
                }
                HeartbeatMessage::Services(standing) => {
                    board.progress.told(node, standing.programmed);
                    waits.send_replace(standing.waiting > 0);
                }
            }
        }
    };
    let answer = async {
        let mut everywhere = board.progress.everywhere();
        everywhere.mark_changed();
        loop {
            let noted = tokio::select! {
                Some(()) = unanswered.recv() => HeartbeatAck::V1,
                everywhere = news(&mut waiting, &mut everywhere) => HeartbeatAck::Services { everywhere },
            };
            frame::say(&mut outgoing, &noted, patience).await?;
        }
    };
    tokio::select! {
        ended = hear => ended,
        ended = answer => ended,
    }
}

/// Waits until somebody waits, and there is something new. Safe to cancel. Both senders outlive the session.
async fn news(waiting: &mut watch::Receiver<bool>, everywhere: &mut watch::Receiver<u64>) -> u64 {
    let _ = waiting.wait_for(|waits| *waits).await;
    let _ = everywhere.changed().await;
    *everywhere.borrow_and_update()
}

/// What beating needs.
pub struct HeartbeatSender {
    /// What is heard.
    pub board: Arc<HeartbeatTable>,
    /// The names of the voters, this node's too if it is one.
    pub voters: watch::Receiver<BTreeSet<String>>,
    /// The way to them.
    pub reach: Arc<dyn HeartbeatDialer>,
    /// Whether the node can run pods.
    pub ready: watch::Receiver<bool>,
    /// Told a line when no voter hears this node, and nothing when one does.
    pub cut_off: watch::Sender<Option<String>>,
}

impl HeartbeatSender {
    /// Beats; never returns.
    pub async fn run(mut self) -> ! {
        let timings = self.board.timings();
        let (say, _) = watch::channel(None::<Heartbeat>);
        let mut sessions: BTreeMap<String, tokio::task::AbortHandle> = BTreeMap::new();
        let mut tasks = JoinSet::new();
        let mut ticks = interval(timings.beat);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (started, mut left_out) = (self.board.now(), 0_u32);
        loop {
            ticks.tick().await;
            let voters = self.voters.borrow_and_update().clone();
            let others = voters.iter().filter(|name| *name != self.board.name());
            let others: BTreeSet<String> = others.cloned().collect();
            sessions.retain(|name, session| {
                let stays = others.contains(name);
                if !stays {
                    session.abort();
                }
                stays
            });
            for name in &others {
                sessions.entry(name.clone()).or_insert_with(|| {
                    let (board, reach) = (Arc::clone(&self.board), Arc::clone(&self.reach));
                    tasks.spawn(tell(board, reach, name.clone(), say.subscribe()))
                });
            }
            while tasks.try_join_next().is_some() {}
            // It is made all the same: a board that is not asked in time takes its node for stalled.
            let beat = self.board.beat(*self.ready.borrow());
            left_out = left_out.saturating_add(1);
            if left_out >= self.board.progress.beats_apart() || voters.contains(self.board.name()) {
                say.send_replace(Some(beat));
                left_out = 0;
            }
            let early = self.board.now().saturating_sub(started) < timings.silence;
            if !early && !voters.contains(self.board.name()) {
                self.judge_myself(&voters);
            }
        }
    }

    /// A voter that hears no other is without quorum, and says that; this is about the others.
    fn judge_myself(&self, voters: &BTreeSet<String>) {
        let cut_off = (!self.board.hears_any(voters)).then(|| {
            let names: Vec<&str> = voters.iter().map(String::as_str).collect();
            format!("cut off: none of the voters answers ({}); the pods go on", names.join(", "))
        });
        self.cut_off.send_if_modified(|known| {
            let news = *known != cut_off;
            *known = cut_off;
            news
        });
    }
}

/// Tells one voter, over one session after the other.
async fn tell(
    board: Arc<HeartbeatTable>,
    reach: Arc<dyn HeartbeatDialer>,
    voter: String,
    mut says: watch::Receiver<Option<Heartbeat>>,
) {
    loop {
        let ended = match reach.reach(voter.clone()).await {
            Ok(session) => beat_on(session, &board, &voter, &mut says).await.to_string(),
            Err(reason) => reason,
        };
        tracing::debug!(voter, reason = ended, "a voter does not hear this node");
        sleep(board.timings.beat).await;
    }
}

/// Sends every beat, whether the last one was answered or not, and how far this node's service table is; returns when nothing
/// comes back any more.
async fn beat_on(
    session: Box<dyn Session>,
    board: &HeartbeatTable,
    voter: &str,
    says: &mut watch::Receiver<Option<Heartbeat>>,
) -> FrameError {
    let patience = board.timings.silence;
    let (mut incoming, mut outgoing) = split(session);
    let send = async {
        let mut progress = board.progress.news();
        says.mark_changed();
        loop {
            let is_prompt = board.progress.beats_apart() == 1;
            let (beat, standing) = tokio::select! {
                changed = says.changed() => match changed {
                    Ok(()) => (says.borrow_and_update().clone(), progress.now()),
                    Err(_) => return FrameError::Closed,
                },
                standing = progress.next(), if is_prompt => (None, Some(standing)),
            };
            for said in
                [standing.map(HeartbeatMessage::Services), beat.map(said)].into_iter().flatten()
            {
                if let Err(error) = frame::say(&mut outgoing, &said, patience).await {
                    return error;
                }
            }
        }
    };
    let hear = async {
        loop {
            match frame::hear::<HeartbeatAck>(&mut incoming, FRAME_BYTES, patience).await {
                Ok(HeartbeatAck::V1) => board.hear(voter),
                Ok(HeartbeatAck::Services { everywhere }) => board.progress.heard(everywhere),
                Err(error) => return error,
            }
        }
    };
    tokio::select! {
        error = send => error,
        error = hear => error,
    }
}

fn said(beat: Heartbeat) -> HeartbeatMessage {
    let millis = |age: Duration| u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
    let hears = beat.hears.into_iter().map(|(name, age)| (name, millis(age))).collect();
    HeartbeatMessage::V1 { ready: beat.ready, hears }
}

#[cfg(test)]
mod tests;
