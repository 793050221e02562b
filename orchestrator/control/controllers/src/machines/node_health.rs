//! Node failure detector: the leader's heartbeat-based health monitor (the monitoring half of Kubernetes' node
//! lifecycle controller).
//!
//! Heartbeats are never persisted. Every [`Timings::beat`], each node sends a heartbeat to every control-plane machine,
//! listing the peers that it has heard from. The Raft leader keeps them in an in-memory table, and
//! [`crate::machines::node_lifecycle`] acts on the resulting [`NodeAssessment`]s. Only monotonic time is used, so a
//! clock change cannot mark a node dead.
//!
//! ```text
//!            silent, and others say so                  heard again
//!   Alive ───────────────────────────► Dead ───────────────────────────► Returning
//!     ▲ │                                ▲ ▲                                │   │
//!     │ │ the same, while more than half │ │ silent again                   │   │
//!     │ └─────────────► Doubted ─────────┘ └────────────────────────────────┘   │
//!     │   heard again      │  the storm is over                                 │
//!     └────────────────────┴────────────────────────────────────────────────────┘ heard all through its probation
//! ```
//!
//! # Rules
//!
//! - The table starts with the leader's term and treats every node as just heard from, so a new leader waits a full
//!   [`Timings::silence`] before declaring a node dead.
//! - A leader that was itself paused resets its heartbeat times ([`Timings::stall`]).
//! - A node is dead only if both the leader and a majority of the peers that report on it have missed its heartbeats. A
//!   peer that is itself silent does not count, and one that never heard from the node abstains. If peers could report
//!   but none currently does, the leader waits for them ([`Timings::alone`]).
//! - While more than half of the non-dead nodes are silent (a *storm*), the leader suspects its own connectivity and
//!   marks nodes [`Liveness::Doubted`] instead of dead. Afterwards it waits a full timeout again.
//! - While many live nodes' heartbeats arrive late, the leader or network is congested, and the timeout becomes
//!   [`Timings::jam`]: moving pods would only add load. Dead nodes send nothing, so a rack failure does not count as
//!   congestion.
//! - A dead node loses its traffic at once. It keeps its pods and volumes until the cluster's [`eviction_delays`] have
//!   passed.
//! - A node that no voter has heard from since the voters started is *late*: it is probably still booting after a cold
//!   start, and keeps all its pods for longer.
//! - A previous leader's assessment is read from the Node, and holds until the node is heard from.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use podium_types::k8s::api::core::v1::{Namespace, Node};
use podium_types::kinds::core::namespace::EvictionDelays;
use podium_types::namespace::SYSTEM;

use crate::cache::Cache;
use crate::machines::node_lifecycle::{condition, taint};
use crate::workload::annotation;

mod assessment;
mod heartbeat;
#[cfg(test)]
mod tests;
mod timings;

pub use heartbeat::{Heartbeat, PeerTracker};
pub use timings::Timings;

use assessment::{AssessmentPass, PeerObserver};

/// The minimum number of late nodes that indicates congestion; at least one node in [`CONGESTION_DIVISOR`] must also be
/// late. Fewer late nodes may be independent faults.
const CONGESTION_MIN_NODES: usize = 32;
const CONGESTION_DIVISOR: usize = 100;

/// Reads the cluster's eviction delays.
#[must_use]
pub fn eviction_delays(cache: &Cache) -> EvictionDelays {
    let system = cache.named::<Namespace>("", SYSTEM);
    EvictionDelays::read(|key| annotation(&system?.metadata, key))
}

/// The time from a node's last heartbeat until its pods with volumes are evicted; zero if the cluster sets none.
#[must_use]
pub fn eviction_delay(cache: &Cache) -> Duration {
    eviction_delays(cache).stateful
}

/// Selects a pod's delay in [`EvictionDelays`]. Ordered by rising delay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EvictionClass {
    Stateless,
    Stateful,
    Unmanaged,
}

/// A node's liveness, as assessed by the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Liveness {
    /// Heartbeats arrive, or have not yet timed out.
    Alive,
    /// The node's heartbeats have stopped, but so have those of most other nodes. The node keeps its pods and traffic.
    Doubted,
    /// The node's heartbeats have stopped, as confirmed by its peers.
    Dead,
    /// Sending heartbeats again after being dead, but not yet schedulable.
    Returning,
}

/// The leader's in-memory health assessment of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAssessment {
    /// The node's liveness.
    pub life: Liveness,
    /// The readiness that the node last reported.
    pub ready: bool,
    /// Whether the node is alive but has reported NotReady for [`Timings::unready`].
    pub long_unready: bool,
    /// The highest class of pods that the node loses if it is dead: those whose delay is zero or has passed.
    pub evicts: Option<EvictionClass>,
    /// Whether the node has been dead for [`Timings::given_up`] beyond the eviction delay, so that its replicated
    /// volumes may fail over.
    pub given_up: bool,
    /// The time, on the leader's monotonic clock, since which the node has had each `NoExecute` taint, by key.
    pub tainted: BTreeMap<String, Duration>,
}

/// The tracked state of one node.
#[derive(Debug, Clone)]
struct NodeEntry {
    life: Liveness,
    /// The time of the last heartbeat, or of the start of monitoring.
    heard: Duration,
    /// The time of the last heartbeat since monitoring started.
    beat: Option<Duration>,
    /// The time of the last heartbeat that arrived late while the node was not dead.
    late_beat: Option<Duration>,
    ready: bool,
    /// The start of the current unbroken run of heartbeats; used in [`Liveness::Returning`].
    since: Duration,
    deaths: u32,
    last_death: Duration,
    unready_since: Option<Duration>,
    long_unready: bool,
    evicts: Option<EvictionClass>,
    given_up: bool,
    tainted: BTreeMap<String, Duration>,
}

/// The node health table of one leadership term.
#[derive(Debug, Clone)]
pub struct NodeHealth {
    timings: Timings,
    /// The leader's own node, which is always considered alive.
    me: String,
    nodes: BTreeMap<String, NodeEntry>,
    /// The latest peer observations of each reporting node. Reporters are voters, so they are few at any cluster size.
    reports: BTreeMap<String, BTreeMap<String, Duration>>,
    last_check: Duration,
    /// No node is declared dead before this time.
    judge_from: Duration,
    delays: EvictionDelays,
    term_start: Duration,
    /// The nodes that have not come back since a cold start.
    late: BTreeSet<String>,
}

impl NodeHealth {
    /// Creates the table for a term starting now on the node `me`.
    #[must_use]
    pub fn new(timings: Timings, me: &str, now: Duration) -> Self {
        Self {
            timings,
            me: me.to_owned(),
            nodes: BTreeMap::new(),
            reports: BTreeMap::new(),
            last_check: now,
            judge_from: now.saturating_add(timings.silence),
            delays: EvictionDelays::default(),
            term_start: now,
            late: BTreeSet::new(),
        }
    }

    /// Sets the nodes that the leader has not heard from since its process started.
    #[must_use]
    pub fn with_late_nodes(self, late: BTreeSet<String>) -> Self {
        Self { late, ..self }
    }

    /// Sets the cluster's [`eviction_delays`]. They take effect at the next [`NodeHealth::look`].
    pub fn set_eviction_delays(&mut self, delays: EvictionDelays) {
        self.delays = delays;
    }

    /// Records an added, changed or deleted (`None`) Node. Returns whether its assessment may have changed.
    pub fn observe(&mut self, name: &str, node: Option<&Node>, now: Duration) -> bool {
        let Some(node) = node else {
            self.reports.remove(name);
            self.late.remove(name);
            return self.nodes.remove(name).is_some();
        };
        let is_new = !self.nodes.contains_key(name);
        // The highest class of pods that is evicted as soon as the node is dead.
        let undelayed = self.list_grace_periods().into_iter().rfind(|(_, grace)| grace.is_zero());
        let evicts =
            if self.late.contains(name) { None } else { undelayed.map(|(class, _)| class) };
        let new_entry = || NodeEntry { evicts, ..NodeEntry::new(node, now) };
        let entry = self.nodes.entry(name.to_owned()).or_insert_with(new_entry);
        let taint_keys = || taint::no_execute(node).map(|taint| taint.key.clone());
        let taints_before = entry.tainted.len();
        entry.tainted.retain(|key, _| taint_keys().any(|present| present == *key));
        let mut changed = is_new || entry.tainted.len() != taints_before;
        for key in taint_keys() {
            if let Entry::Vacant(new_taint) = entry.tainted.entry(key) {
                new_taint.insert(now);
                changed = true;
            }
        }
        let reports_not_ready = condition::ready(node).is_some_and(|ready| ready.status == "False");
        entry.unready_since = reports_not_ready.then(|| entry.unready_since.unwrap_or(now));
        changed
    }

    /// Records a heartbeat and the peer observations in it. One that follows a gap starts a new unbroken run, and
    /// counts as late.
    pub fn record_heartbeat(&mut self, beat: Heartbeat, now: Duration) {
        let quiet = self.timings.quiet;
        let Some(entry) = self.nodes.get_mut(&beat.from) else { return };
        if entry.beat.is_none_or(|last| now.saturating_sub(last) >= quiet) {
            entry.since = now;
            if entry.beat.is_some() && entry.life != Liveness::Dead {
                entry.late_beat = Some(now);
            }
        }
        entry.heard = now;
        entry.beat = Some(now);
        entry.ready = beat.ready;
        if beat.hears.is_empty() {
            self.reports.remove(&beat.from);
        } else {
            self.reports.insert(beat.from, beat.hears);
        }
    }

    /// The time of the next [`NodeHealth::look`]; `None` in a single-node cluster.
    #[must_use]
    pub fn next_check(&self) -> Option<Duration> {
        let others = self.nodes.keys().any(|name| *name != self.me);
        others.then(|| self.last_check.saturating_add(self.timings.look))
    }

    /// Reassesses each node's liveness, which class of its pods is evicted, and whether its volumes may fail over.
    /// Returns the names of the nodes whose assessment changed. After a pause of the leader itself, the heartbeat times
    /// are reset first.
    pub fn look(&mut self, now: Duration) -> Vec<String> {
        if now.saturating_sub(self.last_check)
            > self.timings.look.saturating_add(self.timings.stall)
        {
            self.reset(now);
        }
        self.last_check = now;
        let is_mass_outage = self.detect_mass_outage(now);
        if is_mass_outage {
            self.judge_from = now.saturating_add(self.timings.silence);
        }
        self.update_late_nodes(now);
        let timings = self.timings;
        let grace_periods = self.list_grace_periods();
        let others = self.reports.iter().filter(|(name, _)| **name != self.me);
        let witnesses = others.filter_map(|(name, hears)| {
            let entry = self.nodes.get(name).filter(|entry| entry.life != Liveness::Dead)?;
            Some(PeerObserver { name, hears, reports: entry.has_recent_heartbeat(&timings, now) })
        });
        let witnesses = witnesses.collect();
        let is_congested = self.is_congested(now);
        let may_declare_dead = now >= self.judge_from;
        let pass = AssessmentPass {
            timings,
            now,
            is_mass_outage,
            is_congested,
            may_declare_dead,
            witnesses,
        };
        let mut changed = Vec::new();
        for (name, entry) in &mut self.nodes {
            let life = if *name == self.me { Liveness::Alive } else { pass.judge(name, entry) };
            let long_unready =
                entry.unready_since.is_some_and(|at| now >= at.saturating_add(timings.unready));
            let stays_dead = life == Liveness::Dead && entry.life == Liveness::Dead;
            let is_dead_for =
                |span| pass.may_declare_dead && now.saturating_sub(entry.last_death) >= span;
            let may_be_booting = self.late.contains(name);
            let is_evicted = |(class, grace): &(EvictionClass, Duration)| {
                grace.is_zero()
                    || (stays_dead && (entry.evicts >= Some(*class) || is_dead_for(*grace)))
            };
            let evicts = if may_be_booting {
                None
            } else {
                grace_periods.into_iter().rfind(is_evicted).map(|(class, _)| class)
            };
            let failover_delay =
                timings.eviction_grace(self.delays.stateful).saturating_add(timings.given_up);
            let given_up =
                stays_dead && !may_be_booting && (entry.given_up || is_dead_for(failover_delay));
            let flags = (long_unready, evicts, given_up);
            if life != entry.life || flags != (entry.long_unready, entry.evicts, entry.given_up) {
                (entry.long_unready, entry.evicts, entry.given_up) = flags;
                entry.set_liveness(life, &timings, now);
                changed.push(name.clone());
            }
        }
        changed
    }

    /// A node's assessment; `None` if there is no such Node.
    #[must_use]
    pub fn judgement(&self, name: &str) -> Option<NodeAssessment> {
        let entry = self.nodes.get(name)?;
        Some(NodeAssessment {
            life: entry.life,
            ready: entry.ready,
            long_unready: entry.long_unready,
            evicts: entry.evicts,
            given_up: entry.given_up,
            tainted: entry.tainted.clone(),
        })
    }

    /// The time of a node's last heartbeat on the leader's monotonic clock, as shown in its Lease.
    #[must_use]
    pub fn heard(&self, name: &str) -> Option<Duration> {
        self.nodes.get(name).and_then(|entry| entry.beat)
    }

    /// The times for which a dead node keeps each class of pods.
    fn list_grace_periods(&self) -> [(EvictionClass, Duration); 3] {
        let EvictionDelays { stateless, stateful, unmanaged, .. } = self.delays;
        [
            (EvictionClass::Stateless, stateless),
            (EvictionClass::Stateful, stateful),
            (EvictionClass::Unmanaged, unmanaged),
        ]
        .map(|(class, delay)| (class, self.timings.eviction_grace(delay)))
    }

    /// Updates the set of *late* nodes, which are presumed to be still booting after a cold start. A node leaves it
    /// when the cold start delay ends, when it is back, or when a peer shows that it had been running and then failed.
    fn update_late_nodes(&mut self, now: Duration) {
        if now.saturating_sub(self.term_start) >= self.delays.cold_start {
            self.late.clear();
        }
        self.late.retain(|name| {
            // The taint outlasts the node's return, and would still evict its pods.
            let is_back = self.nodes.get(name).is_none_or(|node| {
                node.beat.is_some()
                    && node.life == Liveness::Alive
                    && !node.tainted.contains_key(taint::UNREACHABLE)
            });
            let has_failed = self
                .reports
                .values()
                .filter_map(|peers| peers.get(name))
                .any(|age| *age >= self.timings.silence);
            !is_back && !has_failed
        });
    }

    /// Resets heartbeat times. Assessments are kept: a dead node stays dead until it is heard from.
    fn reset(&mut self, now: Duration) {
        self.judge_from = now.saturating_add(self.timings.silence);
        for entry in self.nodes.values_mut() {
            entry.heard = now;
            entry.beat = None;
            entry.since = now;
        }
        self.reports.clear();
    }

    /// Whether heartbeats are overdue from more than half of the nodes that are not declared dead.
    fn detect_mass_outage(&self, now: Duration) -> bool {
        let not_dead = self.nodes.iter().filter(|(_, entry)| entry.life != Liveness::Dead);
        let mut total = 0_usize;
        let mut quiet = 0_usize;
        for (name, entry) in not_dead {
            total += 1;
            let is_quiet = now.saturating_sub(entry.heard) >= self.timings.quiet;
            quiet += usize::from(is_quiet && *name != self.me);
        }
        quiet * 2 > total
    }

    /// Whether many nodes sent late heartbeats within [`Timings::alone`].
    fn is_congested(&self, now: Duration) -> bool {
        let late_beats = self.nodes.values().filter_map(|entry| entry.late_beat);
        let late = late_beats.filter(|at| now.saturating_sub(*at) < self.timings.alone).count();
        late >= CONGESTION_MIN_NODES.max(self.nodes.len() / CONGESTION_DIVISOR)
    }
}

impl NodeEntry {
    /// Restores the state that a previous leader recorded in the Node.
    fn new(node: &Node, now: Duration) -> Self {
        let unknown = condition::ready(node).is_some_and(|ready| ready.status == "Unknown");
        let unreachable = taint::no_execute(node).any(|taint| taint.key == taint::UNREACHABLE);
        let life = match (unreachable, unknown) {
            (true, _) => Liveness::Dead,
            (false, true) => Liveness::Doubted,
            (false, false) => Liveness::Alive,
        };
        Self {
            life,
            heard: now,
            beat: None,
            late_beat: None,
            ready: true,
            since: now,
            deaths: u32::from(unreachable),
            last_death: now,
            unready_since: None,
            long_unready: false,
            evicts: None,
            given_up: false,
            tainted: BTreeMap::new(),
        }
    }

    /// Whether the node has sent a heartbeat recently.
    fn has_recent_heartbeat(&self, timings: &Timings, now: Duration) -> bool {
        self.beat.is_some_and(|at| now.saturating_sub(at) < timings.quiet)
    }

    fn set_liveness(&mut self, life: Liveness, timings: &Timings, now: Duration) {
        if life == Liveness::Dead && self.life != Liveness::Dead {
            let recent = now.saturating_sub(self.last_death) < timings.flap_memory;
            self.deaths = if recent { self.deaths.saturating_add(1) } else { 1 };
            self.last_death = now;
        }
        if life == Liveness::Returning && self.life == Liveness::Dead {
            self.since = now;
        }
        self.life = life;
    }
}
