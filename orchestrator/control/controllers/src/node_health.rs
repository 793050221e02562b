//! Which nodes live: what the leader makes of the beats that it hears.
//!
//! Beats are never written. Each node sends one to every voter every [`Timings::beat`], with whom it hears; the leader's driver
//! holds this table, and [`crate::node_lifecycle`] acts on its [`NodeAssessment`]s. Only monotonic time is used, so no clock
//! that is set can kill a node.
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
//! - A table begins with the leader's term, and takes everybody for heard then; so a new leader waits a whole
//!   [`Timings::silence`] before it calls anyone dead.
//! - A leader that was itself stopped forgets whom it heard and begins again ([`Timings::stall`]).
//! - A node is dead only if the leader has not heard it *and* of the other nodes that report on it a majority have not.
//!   A node reports by its beats; one that is quiet itself does not count, and one that never heard of the node abstains.
//!   Where some could report and none does at the moment, the leader waits for them ([`Timings::alone`]).
//! - While more than half of the nodes that are not dead are quiet, it is the leader that is taken for deaf: those who
//!   would be dead are [`Liveness::Doubted`]. After that a whole silence is waited again.
//! - While many who live are heard late, it is the leader or the network that is slow: a node is silent only after [`Timings::jam`].
//!   To move pods then would only add to what makes it slow. Dead nodes say nothing, so a rack that dies is no jam.
//! - A dead node loses its traffic at once. It keeps its pods and volumes until the cluster's [`eviction_delay`] has passed.
//! - What an earlier leader made of a node stands in the Node, and holds until the node is heard.

use std::collections::BTreeMap;
use std::time::Duration;

use podium_types::k8s::api::core::v1::{Namespace, Node};
use podium_types::kinds::core::namespace::{NODE_EVICTION_SECONDS, parse_eviction_delay};
use podium_types::namespace::SYSTEM;

use crate::cache::Cache;
use crate::node_lifecycle::{condition, taint};
use crate::workload::annotation;

mod assessment;
mod heartbeat;
#[cfg(test)]
mod tests;
mod timings;

pub use heartbeat::{Heartbeat, PeerTracker};
pub use timings::Timings;

use assessment::{AssessmentPass, PeerObserver};

/// So many nodes that are heard late are a jam, if they are also one in [`JAM_SHARE`]. Fewer may each have a trouble of their own.
const JAM_NODES: usize = 32;
const JAM_SHARE: usize = 100;

/// The time from a node's last heartbeat until its pods are evicted; zero if the cluster sets none.
#[must_use]
pub fn eviction_delay(world: &Cache) -> Duration {
    let system = world.named::<Namespace>("", SYSTEM);
    let seconds = system.and_then(|it| annotation(&it.metadata, NODE_EVICTION_SECONDS));
    seconds.and_then(parse_eviction_delay).unwrap_or_default()
}

/// What the leader takes a node for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Liveness {
    /// It is heard, or has not been silent for long.
    Alive,
    /// It is silent, but so are most others. Nothing is taken from it.
    Doubted,
    /// It is silent, and others say so too.
    Dead,
    /// It was dead and is heard again; nothing new comes to it yet.
    Returning,
}

/// What the leader knows of a node that no object says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAssessment {
    /// Whether it lives.
    pub life: Liveness,
    /// Its last word about whether it can run pods.
    pub ready: bool,
    /// It lives and has said for [`Timings::unready`] that it is not ready.
    pub long_unready: bool,
    /// The cluster has an [`eviction_delay`], and the node has not exceeded it.
    pub keeps_pods: bool,
    /// It has been dead for [`Timings::given_up`] beyond the eviction delay.
    pub given_up: bool,
    /// Since when, on the leader's monotonic clock, it has had each taint with the effect `NoExecute`, by key.
    pub tainted: BTreeMap<String, Duration>,
}

/// A node as the table has it.
#[derive(Debug, Clone)]
struct NodeEntry {
    life: Liveness,
    /// When the leader last heard it, or began to listen.
    heard: Duration,
    /// The last beat since the table began.
    beat: Option<Duration>,
    /// The last beat that came while it was quiet, and not dead.
    late_beat: Option<Duration>,
    ready: bool,
    /// Since when it has been heard without a pause; counts in [`Liveness::Returning`].
    since: Duration,
    deaths: u32,
    last_death: Duration,
    unready_since: Option<Duration>,
    long_unready: bool,
    keeps_pods: bool,
    given_up: bool,
    tainted: BTreeMap<String, Duration>,
}

/// The table of one term.
#[derive(Debug, Clone)]
pub struct NodeHealth {
    timings: Timings,
    /// The leader's own node, which it always hears.
    me: String,
    nodes: BTreeMap<String, NodeEntry>,
    /// Whom those nodes heard that report on others, as of their last beats. These are voters: few, however many nodes there are.
    reports: BTreeMap<String, BTreeMap<String, Duration>>,
    last_look: Duration,
    /// Nobody dies before this.
    judge_from: Duration,
    /// How long a dead node keeps its pods.
    grace: Duration,
}

impl NodeHealth {
    /// The table of a term that begins now, on the machine whose Node is `me`.
    #[must_use]
    pub fn new(timings: Timings, me: &str, now: Duration) -> Self {
        Self {
            timings,
            me: me.to_owned(),
            nodes: BTreeMap::new(),
            reports: BTreeMap::new(),
            last_look: now,
            judge_from: now.saturating_add(timings.silence),
            grace: Duration::ZERO,
        }
    }

    /// Sets the cluster's [`eviction_delay`]. It takes effect at the next [`NodeHealth::look`].
    pub fn set_eviction_delay(&mut self, delay: Duration) {
        self.grace = self.timings.eviction_grace(delay);
    }

    /// A Node is there, has changed, or is gone (`None`). Gives whether its judgement may differ now.
    pub fn observe(&mut self, name: &str, node: Option<&Node>, now: Duration) -> bool {
        let Some(node) = node else {
            self.reports.remove(name);
            return self.nodes.remove(name).is_some();
        };
        let is_new = !self.nodes.contains_key(name);
        let new = || NodeEntry { keeps_pods: !self.grace.is_zero(), ..NodeEntry::new(node, now) };
        let known = self.nodes.entry(name.to_owned()).or_insert_with(new);
        let keys = || taint::no_execute(node).map(|taint| taint.key.clone());
        let before = known.tainted.len();
        known.tainted.retain(|key, _| keys().any(|present| present == *key));
        let mut changed = is_new || known.tainted.len() != before;
        for key in keys() {
            known.tainted.entry(key).or_insert_with(|| {
                changed = true;
                now
            });
        }
        let says_no = condition::ready(node).is_some_and(|ready| ready.status == "False");
        known.unready_since = says_no.then(|| known.unready_since.unwrap_or(now));
        changed
    }

    /// A node has said that it lives.
    pub fn hear(&mut self, beat: Heartbeat, now: Duration) {
        let quiet = self.timings.quiet;
        let Some(known) = self.nodes.get_mut(&beat.from) else { return };
        if known.beat.is_none_or(|last| now.saturating_sub(last) >= quiet) {
            known.since = now;
            if known.beat.is_some() && known.life != Liveness::Dead {
                known.late_beat = Some(now);
            }
        }
        known.heard = now;
        known.beat = Some(now);
        known.ready = beat.ready;
        if beat.hears.is_empty() {
            self.reports.remove(&beat.from);
        } else {
            self.reports.insert(beat.from, beat.hears);
        }
    }

    /// When [`NodeHealth::look`] has to be called next. A cluster of one has nobody to look after.
    #[must_use]
    pub fn next_look(&self) -> Option<Duration> {
        let others = self.nodes.keys().any(|name| *name != self.me);
        others.then(|| self.last_look.saturating_add(self.timings.look))
    }

    /// Judges everybody anew; gives the names of those whose judgement has changed.
    pub fn look(&mut self, now: Duration) -> Vec<String> {
        if now.saturating_sub(self.last_look) > self.timings.look.saturating_add(self.timings.stall)
        {
            self.begin_again(now);
        }
        self.last_look = now;
        let storm = self.storm(now);
        if storm {
            self.judge_from = now.saturating_add(self.timings.silence);
        }
        let timings = self.timings;
        let others = self.reports.iter().filter(|(name, _)| **name != self.me);
        let witnesses = others.filter_map(|(name, hears)| {
            let known = self.nodes.get(name).filter(|known| known.life != Liveness::Dead)?;
            Some(PeerObserver { name, hears, reports: known.beats(&timings, now) })
        });
        let witnesses = witnesses.collect();
        let (jam, may_die) = (self.jam(now), now >= self.judge_from);
        let look = AssessmentPass { timings, now, storm, jam, may_die, witnesses };
        let mut changed = Vec::new();
        for (name, known) in &mut self.nodes {
            let life = if *name == self.me { Liveness::Alive } else { look.judge(name, known) };
            let long =
                known.unready_since.is_some_and(|at| now >= at.saturating_add(timings.unready));
            let stays_dead = [life, known.life] == [Liveness::Dead; 2];
            let is_dead_for = |span| look.may_die && now.saturating_sub(known.last_death) >= span;
            let is_overdue = stays_dead && (!known.keeps_pods || is_dead_for(self.grace));
            let keeps_pods = !self.grace.is_zero() && !is_overdue;
            let failover = self.grace.saturating_add(timings.given_up);
            let given_up = stays_dead && (known.given_up || is_dead_for(failover));
            let flags = (long, keeps_pods, given_up);
            if life != known.life || flags != (known.long_unready, known.keeps_pods, known.given_up)
            {
                (known.long_unready, known.keeps_pods, known.given_up) = flags;
                known.enter(life, &timings, now);
                changed.push(name.clone());
            }
        }
        changed
    }

    /// What is known of a node; `None` if there is no such Node.
    #[must_use]
    pub fn judgement(&self, name: &str) -> Option<NodeAssessment> {
        let known = self.nodes.get(name)?;
        Some(NodeAssessment {
            life: known.life,
            ready: known.ready,
            long_unready: known.long_unready,
            keeps_pods: known.keeps_pods,
            given_up: known.given_up,
            tainted: known.tainted.clone(),
        })
    }

    /// When a node was last heard, on the leader's monotonic clock: what its Lease shows.
    #[must_use]
    pub fn heard(&self, name: &str) -> Option<Duration> {
        self.nodes.get(name).and_then(|known| known.beat)
    }

    /// Forgets who was heard when. Judgements stay: who was dead is dead until heard.
    fn begin_again(&mut self, now: Duration) {
        self.judge_from = now.saturating_add(self.timings.silence);
        for known in self.nodes.values_mut() {
            known.heard = now;
            known.beat = None;
            known.since = now;
        }
        self.reports.clear();
    }

    /// Whether more than half of the nodes that are not dead are quiet.
    fn storm(&self, now: Duration) -> bool {
        let living = self.nodes.iter().filter(|(_, known)| known.life != Liveness::Dead);
        let (mut all, mut quiet) = (0_usize, 0_usize);
        for (name, known) in living {
            all += 1;
            let is_quiet = now.saturating_sub(known.heard) >= self.timings.quiet;
            quiet += usize::from(is_quiet && *name != self.me);
        }
        quiet * 2 > all
    }

    /// Whether many nodes have been heard late within [`Timings::alone`].
    fn jam(&self, now: Duration) -> bool {
        let late_beats = self.nodes.values().filter_map(|known| known.late_beat);
        let late = late_beats.filter(|at| now.saturating_sub(*at) < self.timings.alone).count();
        late >= JAM_NODES.max(self.nodes.len() / JAM_SHARE)
    }
}

impl NodeEntry {
    /// As an earlier leader left it.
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
            keeps_pods: false,
            given_up: false,
            tainted: BTreeMap::new(),
        }
    }

    /// Whether it has sent a beat lately.
    fn beats(&self, timings: &Timings, now: Duration) -> bool {
        self.beat.is_some_and(|at| now.saturating_sub(at) < timings.quiet)
    }

    fn enter(&mut self, life: Liveness, timings: &Timings, now: Duration) {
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
