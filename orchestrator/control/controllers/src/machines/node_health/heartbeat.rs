//! Node heartbeats: each node tracks when it last heard from its peers, and includes that in its own heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Timings;

/// A peer that is silent for this long is no longer reported: it is known to be dead, or removed.
const PEER_EXPIRY: Duration = Duration::from_secs(3600);

/// The heartbeat that a node sends to the control-plane machines every [`Timings::heartbeat_interval`]. It is never
/// written to the Raft log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// The sender's node name.
    pub from: String,
    /// Whether the sender considers itself able to run pods.
    pub ready: bool,
    /// The time since the sender last heard from each peer.
    pub peer_contact_ages: BTreeMap<String, Duration>,
}

/// One node's record of last contact with its peers.
#[derive(Debug, Clone)]
pub struct PeerTracker {
    timings: Timings,
    last_contact: BTreeMap<String, Duration>,
    /// Unlike `last_contact`, this survives a pause.
    ever_contacted: BTreeSet<String>,
    last_heartbeat: Option<Duration>,
}

impl PeerTracker {
    #[must_use]
    pub fn new(timings: Timings) -> Self {
        Self {
            timings,
            last_contact: BTreeMap::new(),
            ever_contacted: BTreeSet::new(),
            last_heartbeat: None,
        }
    }

    /// Records a peer's heartbeat or heartbeat response.
    pub fn record_contact(&mut self, from: &str, now: Duration) {
        if let Some(last) = self.last_contact.get_mut(from) {
            *last = now;
        } else {
            self.last_contact.insert(from.to_owned(), now);
            self.ever_contacted.insert(from.to_owned());
        }
    }

    /// Builds the next heartbeat. One that is more than [`Timings::stall_threshold`] late lists no peers, because this
    /// node was paused and its records are unreliable.
    pub fn build_heartbeat(&mut self, from: &str, ready: bool, now: Duration) -> Heartbeat {
        let max_interval =
            self.timings.heartbeat_interval.saturating_add(self.timings.stall_threshold);
        let on_time =
            self.last_heartbeat.is_none_or(|last| now.saturating_sub(last) <= max_interval);
        self.last_heartbeat = Some(now);
        if on_time {
            self.last_contact.retain(|_, at| now.saturating_sub(*at) < PEER_EXPIRY);
        } else {
            self.last_contact.clear();
        }
        let ages =
            self.last_contact.iter().map(|(name, at)| (name.clone(), now.saturating_sub(*at)));
        Heartbeat { from: from.to_owned(), ready, peer_contact_ages: ages.collect() }
    }

    /// The time of last contact with a node.
    #[must_use]
    pub fn last(&self, node: &str) -> Option<Duration> {
        self.last_contact.get(node).copied()
    }

    /// Whether there has been any contact with a node.
    #[must_use]
    pub fn has_had_contact(&self, node: &str) -> bool {
        self.ever_contacted.contains(node)
    }

    /// Counts the given nodes that were heard from recently.
    #[must_use]
    pub fn count<'a>(&self, of: impl Iterator<Item = &'a str>, now: Duration) -> usize {
        let lately = |at: &Duration| now.saturating_sub(*at) < self.timings.heartbeat_timeout;
        of.filter(|name| self.last_contact.get(*name).is_some_and(lately)).count()
    }
}
