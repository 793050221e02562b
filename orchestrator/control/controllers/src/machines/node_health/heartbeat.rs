//! Node heartbeats: each node tracks when it last heard from its peers, and includes that in its own heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Timings;

/// A peer that is silent for this long is no longer reported: it is known to be dead, or removed.
const PEER_EXPIRY: Duration = Duration::from_secs(3600);

/// The heartbeat that a node sends to the control-plane machines every [`Timings::beat`]. It is never written to the
/// Raft log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// The sender's node name.
    pub from: String,
    /// Whether the sender considers itself able to run pods.
    pub ready: bool,
    /// The time since the sender last heard from each peer.
    pub hears: BTreeMap<String, Duration>,
}

/// One node's record of last contact with its peers.
#[derive(Debug, Clone)]
pub struct PeerTracker {
    timings: Timings,
    heard: BTreeMap<String, Duration>,
    /// Unlike `heard`, this survives a pause.
    ever_heard: BTreeSet<String>,
    last_beat: Option<Duration>,
}

impl PeerTracker {
    #[must_use]
    pub fn new(timings: Timings) -> Self {
        Self { timings, heard: BTreeMap::new(), ever_heard: BTreeSet::new(), last_beat: None }
    }

    /// Records a peer's heartbeat or heartbeat response.
    pub fn hear(&mut self, from: &str, now: Duration) {
        if let Some(last) = self.heard.get_mut(from) {
            *last = now;
        } else {
            self.heard.insert(from.to_owned(), now);
            self.ever_heard.insert(from.to_owned());
        }
    }

    /// Builds the next heartbeat. One that is more than [`Timings::stall`] late lists no peers, because this node was
    /// paused and its records are unreliable.
    pub fn beat(&mut self, from: &str, ready: bool, now: Duration) -> Heartbeat {
        let max_interval = self.timings.beat.saturating_add(self.timings.stall);
        let on_time = self.last_beat.is_none_or(|last| now.saturating_sub(last) <= max_interval);
        self.last_beat = Some(now);
        if on_time {
            self.heard.retain(|_, at| now.saturating_sub(*at) < PEER_EXPIRY);
        } else {
            self.heard.clear();
        }
        let ages = self.heard.iter().map(|(name, at)| (name.clone(), now.saturating_sub(*at)));
        Heartbeat { from: from.to_owned(), ready, hears: ages.collect() }
    }

    /// The time of last contact with a node.
    #[must_use]
    pub fn last(&self, node: &str) -> Option<Duration> {
        self.heard.get(node).copied()
    }

    /// Whether there has been any contact with a node.
    #[must_use]
    pub fn has_ever_heard(&self, node: &str) -> bool {
        self.ever_heard.contains(node)
    }

    /// Counts the given nodes that were heard from recently.
    #[must_use]
    pub fn count<'a>(&self, of: impl Iterator<Item = &'a str>, now: Duration) -> usize {
        let lately = |at: &Duration| now.saturating_sub(*at) < self.timings.silence;
        of.filter(|name| self.heard.get(*name).is_some_and(lately)).count()
    }
}
