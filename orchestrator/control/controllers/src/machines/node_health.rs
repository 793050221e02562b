//! Node failure detector: the leader's heartbeat-based health monitor (the monitoring half of Kubernetes' node
//! lifecycle controller).
//!
//! Heartbeats are never persisted. Every [`Timings::heartbeat_interval`], each node sends a heartbeat to every
//! control-plane machine, listing the peers that it has heard from. The Raft leader keeps them in an in-memory table,
//! and [`crate::machines::node_lifecycle`] acts on the resulting [`NodeAssessment`]s. Only monotonic time is used, so a
//! clock change cannot mark a node dead.
//!
//! ```text
//!            silent, and others say so                  heard again
//!   Alive ───────────────────────────► Dead ───────────────────────────► Returning
//!     ▲ │                                ▲ ▲                                │   │
//!     │ │ the same, while more than half │ │ silent again                   │   │
//!     │ └─────────────► Suspect ─────────┘ └────────────────────────────────┘   │
//!     │   heard again      │  the storm is over                                 │
//!     └────────────────────┴────────────────────────────────────────────────────┘ heard all through its probation
//! ```
//!
//! # Rules
//!
//! - The table starts with the leader's term and treats every node as just heard from, so a new leader waits a full
//!   [`Timings::heartbeat_timeout`] before declaring a node dead.
//! - A leader that was itself paused resets its heartbeat times ([`Timings::stall_threshold`]).
//! - A node is dead only if both the leader and a majority of the peers that report on it have missed its heartbeats. A
//!   peer that is itself silent does not count, and one that never heard from the node abstains. If peers could report
//!   but none currently does, the leader waits for them ([`Timings::unconfirmed_timeout`]).
//! - While more than half of the non-dead nodes are silent (a *storm*), the leader suspects its own connectivity and
//!   marks nodes [`Liveness::Suspect`] instead of dead. Afterwards it waits a full timeout again.
//! - While many live nodes' heartbeats arrive late, the leader or network is congested, and the timeout becomes
//!   [`Timings::congested_timeout`]: moving pods would only add load. Dead nodes send nothing, so a rack failure does
//!   not count as congestion.
//! - A dead node loses its traffic at once. It keeps its pods and volumes until the cluster's [`eviction_delays`] have
//!   passed.
//! - A node that no voter has heard from since the voters started is *late*: it is probably still booting after a cold
//!   start, and keeps all its pods for longer.
//! - A *lost* node is one that a quorum recovery has left out. Its silence is no sign of the leader's own fault, so it is
//!   dead after one timeout even in a storm, and is never late. The eviction and failover delays still apply. Its first
//!   heartbeat makes it an ordinary node again.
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
    Suspect,
    /// The node's heartbeats have stopped, as confirmed by its peers.
    Dead,
    /// Sending heartbeats again after being dead, but not yet schedulable.
    Returning,
}

/// The leader's in-memory health assessment of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAssessment {
    /// The node's liveness.
    pub liveness: Liveness,
    /// The readiness that the node last reported.
    pub ready: bool,
    /// Whether the node is alive but has reported NotReady for [`Timings::not_ready_toleration`].
    pub long_unready: bool,
    /// The highest class of pods that the node loses if it is dead: those whose delay is zero or has passed.
    pub evicts: Option<EvictionClass>,
    /// Whether the node has been dead for [`Timings::failover_delay`] beyond the eviction delay, so that its replicated
    /// volumes may fail over.
    pub is_failover_due: bool,
    /// Whether a quorum recovery has left the node out, and it has sent no heartbeat since.
    pub is_lost: bool,
    /// The time, on the leader's monotonic clock, since which the node has had each `NoExecute` taint, by key.
    pub tainted: BTreeMap<String, Duration>,
}

/// The tracked state of one node.
#[derive(Debug, Clone)]
struct NodeEntry {
    liveness: Liveness,
    /// The time of the last heartbeat, or of the start of monitoring.
    last_contact: Duration,
    /// The time of the last heartbeat since monitoring started.
    last_heartbeat: Option<Duration>,
    /// The time of the last heartbeat that arrived late while the node was not dead.
    last_late_heartbeat: Option<Duration>,
    ready: bool,
    /// The start of the current unbroken run of heartbeats; used in [`Liveness::Returning`].
    since: Duration,
    failure_count: u32,
    last_failure: Duration,
    unready_since: Option<Duration>,
    long_unready: bool,
    evicts: Option<EvictionClass>,
    is_failover_due: bool,
    is_lost: bool,
    tainted: BTreeMap<String, Duration>,
}

/// The node health table of one leadership term.
#[derive(Debug, Clone)]
pub struct NodeHealth {
    timings: Timings,
    /// The leader's own node, which is always considered alive.
    leader_name: String,
    nodes: BTreeMap<String, NodeEntry>,
    /// The latest peer observations of each reporting node. Reporters are voters, so they are few at any cluster size.
    reports: BTreeMap<String, BTreeMap<String, Duration>>,
    last_check: Duration,
    /// No node is declared dead before this time.
    grace_until: Duration,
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
            leader_name: me.to_owned(),
            nodes: BTreeMap::new(),
            reports: BTreeMap::new(),
            last_check: now,
            grace_until: now.saturating_add(timings.heartbeat_timeout),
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

    /// Records that a quorum recovery has left this node out.
    pub fn mark_lost(&mut self, name: &str) {
        if let Some(entry) = self.nodes.get_mut(name) {
            entry.is_lost = true;
        }
    }

    /// Sets the cluster's [`eviction_delays`]. They take effect at the next [`NodeHealth::reassess`].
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
        let quiet = self.timings.overdue_after;
        let Some(entry) = self.nodes.get_mut(&beat.from) else { return };
        if entry.last_heartbeat.is_none_or(|last| now.saturating_sub(last) >= quiet) {
            entry.since = now;
            if entry.last_heartbeat.is_some() && entry.liveness != Liveness::Dead {
                entry.last_late_heartbeat = Some(now);
            }
        }
        entry.last_contact = now;
        entry.last_heartbeat = Some(now);
        entry.ready = beat.ready;
        if beat.peer_contact_ages.is_empty() {
            self.reports.remove(&beat.from);
        } else {
            self.reports.insert(beat.from, beat.peer_contact_ages);
        }
    }

    /// The time of the next [`NodeHealth::reassess`]; `None` in a single-node cluster.
    #[must_use]
    pub fn next_check(&self) -> Option<Duration> {
        let others = self.nodes.keys().any(|name| *name != self.leader_name);
        others.then(|| self.last_check.saturating_add(self.timings.check_interval))
    }

    /// Reassesses each node's liveness, which class of its pods is evicted, and whether its volumes may fail over.
    /// Returns the names of the nodes whose assessment changed. After a pause of the leader itself, the heartbeat times
    /// are reset first.
    pub fn reassess(&mut self, now: Duration) -> Vec<String> {
        if now.saturating_sub(self.last_check)
            > self.timings.check_interval.saturating_add(self.timings.stall_threshold)
        {
            self.reset(now);
        }
        self.last_check = now;
        let is_mass_outage = self.detect_mass_outage(now);
        if is_mass_outage {
            self.grace_until = now.saturating_add(self.timings.heartbeat_timeout);
        }
        self.update_late_nodes(now);
        let timings = self.timings;
        let grace_periods = self.list_grace_periods();
        let others = self.reports.iter().filter(|(name, _)| **name != self.leader_name);
        let observers = others.filter_map(|(name, peer_contact_ages)| {
            let entry = self.nodes.get(name).filter(|entry| entry.liveness != Liveness::Dead)?;
            Some(PeerObserver {
                name,
                peer_contact_ages,
                reports: entry.has_recent_heartbeat(&timings, now),
            })
        });
        let observers = observers.collect();
        let is_congested = self.is_congested(now);
        let may_declare_dead = now >= self.grace_until;
        let pass = AssessmentPass {
            timings,
            now,
            is_mass_outage,
            is_congested,
            may_declare_dead,
            observers,
        };
        let mut changed = Vec::new();
        for (name, entry) in &mut self.nodes {
            let liveness = if *name == self.leader_name {
                Liveness::Alive
            } else {
                pass.assess_liveness(name, entry)
            };
            let long_unready = entry
                .unready_since
                .is_some_and(|at| now >= at.saturating_add(timings.not_ready_toleration));
            let stays_dead = liveness == Liveness::Dead && entry.liveness == Liveness::Dead;
            let is_lost = entry.is_lost
                && entry.last_heartbeat.is_none()
                && liveness != Liveness::Returning
                && *name != self.leader_name;
            let may_act = pass.may_declare_dead || pass.is_confirmed_lost(name, entry);
            let is_dead_for = |span| may_act && now.saturating_sub(entry.last_failure) >= span;
            let may_be_booting = self.late.contains(name) && !is_lost;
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
                timings.eviction_grace(self.delays.stateful).saturating_add(timings.failover_delay);
            let given_up = stays_dead
                && !may_be_booting
                && (entry.is_failover_due || is_dead_for(failover_delay));
            let flags = (long_unready, evicts, given_up, is_lost);
            if liveness != entry.liveness
                || flags != (entry.long_unready, entry.evicts, entry.is_failover_due, entry.is_lost)
            {
                (entry.long_unready, entry.evicts, entry.is_failover_due, entry.is_lost) = flags;
                entry.set_liveness(liveness, &timings, now);
                changed.push(name.clone());
            }
        }
        changed
    }

    /// A node's assessment; `None` if there is no such Node.
    #[must_use]
    pub fn assessment(&self, name: &str) -> Option<NodeAssessment> {
        let entry = self.nodes.get(name)?;
        Some(NodeAssessment {
            liveness: entry.liveness,
            ready: entry.ready,
            long_unready: entry.long_unready,
            evicts: entry.evicts,
            is_failover_due: entry.is_failover_due,
            is_lost: entry.is_lost,
            tainted: entry.tainted.clone(),
        })
    }

    /// The time of a node's last heartbeat on the leader's monotonic clock, as shown in its Lease.
    #[must_use]
    pub fn last_contact(&self, name: &str) -> Option<Duration> {
        self.nodes.get(name).and_then(|entry| entry.last_heartbeat)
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
                node.last_heartbeat.is_some()
                    && node.liveness == Liveness::Alive
                    && !node.tainted.contains_key(taint::UNREACHABLE)
            });
            let has_failed = self
                .reports
                .values()
                .filter_map(|peers| peers.get(name))
                .any(|age| *age >= self.timings.heartbeat_timeout);
            !is_back && !has_failed
        });
    }

    /// Resets heartbeat times. Assessments are kept: a dead node stays dead until it is heard from.
    fn reset(&mut self, now: Duration) {
        self.grace_until = now.saturating_add(self.timings.heartbeat_timeout);
        for entry in self.nodes.values_mut() {
            entry.last_contact = now;
            entry.last_heartbeat = None;
            entry.since = now;
        }
        self.reports.clear();
    }

    /// Whether heartbeats are overdue from more than half of the nodes that are not declared dead.
    fn detect_mass_outage(&self, now: Duration) -> bool {
        let not_dead = self.nodes.iter().filter(|(_, entry)| entry.liveness != Liveness::Dead);
        let mut total = 0_usize;
        let mut quiet = 0_usize;
        for (name, entry) in not_dead {
            total += 1;
            let is_quiet = now.saturating_sub(entry.last_contact) >= self.timings.overdue_after;
            quiet += usize::from(is_quiet && *name != self.leader_name);
        }
        quiet * 2 > total
    }

    /// Whether many nodes sent late heartbeats within [`Timings::unconfirmed_timeout`].
    fn is_congested(&self, now: Duration) -> bool {
        let late_beats = self.nodes.values().filter_map(|entry| entry.last_late_heartbeat);
        let late = late_beats
            .filter(|at| now.saturating_sub(*at) < self.timings.unconfirmed_timeout)
            .count();
        late >= CONGESTION_MIN_NODES.max(self.nodes.len() / CONGESTION_DIVISOR)
    }
}

impl NodeEntry {
    /// Restores the state that a previous leader recorded in the Node.
    fn new(node: &Node, now: Duration) -> Self {
        let unknown = condition::ready(node).is_some_and(|ready| ready.status == "Unknown");
        let unreachable = taint::no_execute(node).any(|taint| taint.key == taint::UNREACHABLE);
        let liveness = match (unreachable, unknown) {
            (true, _) => Liveness::Dead,
            (false, true) => Liveness::Suspect,
            (false, false) => Liveness::Alive,
        };
        Self {
            liveness,
            last_contact: now,
            last_heartbeat: None,
            last_late_heartbeat: None,
            ready: true,
            since: now,
            failure_count: u32::from(unreachable),
            last_failure: now,
            unready_since: None,
            long_unready: false,
            evicts: None,
            is_failover_due: false,
            is_lost: condition::is_lost(node),
            tainted: BTreeMap::new(),
        }
    }

    /// Whether the node has sent a heartbeat recently.
    fn has_recent_heartbeat(&self, timings: &Timings, now: Duration) -> bool {
        self.last_heartbeat.is_some_and(|at| now.saturating_sub(at) < timings.overdue_after)
    }

    fn set_liveness(&mut self, liveness: Liveness, timings: &Timings, now: Duration) {
        if liveness == Liveness::Dead && self.liveness != Liveness::Dead {
            let recent = now.saturating_sub(self.last_failure) < timings.flap_memory;
            self.failure_count = if recent { self.failure_count.saturating_add(1) } else { 1 };
            self.last_failure = now;
        }
        if liveness == Liveness::Returning && self.liveness == Liveness::Dead {
            self.since = now;
        }
        self.liveness = liveness;
    }
}
