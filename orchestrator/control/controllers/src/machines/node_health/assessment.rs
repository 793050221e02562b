//! One pass of the node failure detector: decides for each node whether it is alive, from its own heartbeats and from
//! what other nodes report about it.
//!
//! All nodes are assessed against the heartbeat table as it was before the pass. The few nodes that report on their
//! peers are called *witnesses*, and their reports are read only for silent, dead or recovering nodes. The cost is
//! therefore linear in the number of nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Liveness, NodeEntry, Timings};

/// A node that reports on its peers.
pub(super) struct PeerObserver<'a> {
    pub(super) name: &'a str,
    /// The time since this node last heard from each peer.
    pub(super) peer_contact_ages: &'a BTreeMap<String, Duration>,
    /// Whether this node is currently sending heartbeats. If not, its report may be out of date.
    pub(super) reports: bool,
}

/// The inputs of one health check.
pub(super) struct AssessmentPass<'a> {
    pub(super) timings: Timings,
    pub(super) now: Duration,
    /// Whether heartbeats are overdue from more than half of the nodes that are not declared dead.
    pub(super) is_mass_outage: bool,
    /// Whether many live nodes' heartbeats are arriving late, which indicates congestion.
    pub(super) is_congested: bool,
    /// Whether nodes may be declared dead: a full timeout has passed since monitoring started and since most nodes were
    /// last overdue.
    pub(super) may_declare_dead: bool,
    /// The nodes that report on their peers, excluding the leader and dead nodes.
    pub(super) observers: Vec<PeerObserver<'a>>,
}

/// The aggregated peer reports about one node.
#[derive(Default)]
struct PeerReports {
    /// The number of peers whose last report lists the node.
    observers: usize,
    /// The number of peers that list the node and are currently sending heartbeats.
    reports: usize,
    /// The number of currently reporting peers that heard from the node recently.
    recent_contacts: usize,
    /// The number of currently reporting peers for which the node has timed out.
    silent: usize,
}

impl AssessmentPass<'_> {
    /// Computes a node's new liveness state.
    pub(super) fn assess_liveness(&self, name: &str, entry: &NodeEntry) -> Liveness {
        match entry.liveness {
            Liveness::Alive | Liveness::Suspect if self.is_confirmed_lost(name, entry) => {
                Liveness::Dead
            }
            Liveness::Alive if !self.is_silent(name, entry) => Liveness::Alive,
            Liveness::Alive if self.is_mass_outage => Liveness::Suspect,
            Liveness::Alive if self.may_declare_dead => Liveness::Dead,
            Liveness::Alive => Liveness::Alive,
            Liveness::Suspect if self.has_recent_contact(name, entry) => Liveness::Alive,
            Liveness::Suspect if self.may_declare_dead && self.is_silent(name, entry) => {
                Liveness::Dead
            }
            Liveness::Suspect => Liveness::Suspect,
            Liveness::Dead if self.has_recent_contact(name, entry) => Liveness::Returning,
            Liveness::Dead => Liveness::Dead,
            Liveness::Returning if self.is_silent(name, entry) => Liveness::Dead,
            Liveness::Returning if self.has_passed_probation(name, entry) => Liveness::Alive,
            Liveness::Returning => Liveness::Returning,
        }
    }

    /// Whether a quorum recovery has left the node out, and it is indeed silent.
    pub(super) fn is_confirmed_lost(&self, name: &str, entry: &NodeEntry) -> bool {
        entry.is_lost && self.is_silent(name, entry)
    }

    fn has_passed_probation(&self, name: &str, entry: &NodeEntry) -> bool {
        let doublings = entry.failure_count.saturating_sub(1).min(16);
        let probation = self.timings.probation.saturating_mul(1 << doublings);
        self.now >= entry.since.saturating_add(probation.min(self.timings.probation_max))
            && self.has_recent_contact(name, entry)
    }

    /// Whether the leader, or a majority of the reporting peers, heard from the node recently.
    fn has_recent_contact(&self, name: &str, entry: &NodeEntry) -> bool {
        entry.has_recent_heartbeat(&self.timings, self.now) || {
            let peer_reports = self.count_peer_reports(name);
            peer_reports.recent_contacts * 2 > peer_reports.reports
        }
    }

    /// Whether the node has timed out for both the leader and a majority of the reporting peers.
    fn is_silent(&self, name: &str, entry: &NodeEntry) -> bool {
        let age = self.now.saturating_sub(entry.last_contact);
        let timeout = if self.is_congested {
            self.timings.congested_timeout
        } else {
            self.timings.heartbeat_timeout
        };
        if age < timeout {
            return false;
        }
        let peer_reports = self.count_peer_reports(name);
        if peer_reports.reports == 0 {
            return age >= self.timings.unconfirmed_timeout || peer_reports.observers == 0;
        }
        peer_reports.silent * 2 > peer_reports.reports
    }

    fn count_peer_reports(&self, name: &str) -> PeerReports {
        let mut counts = PeerReports::default();
        for witness in self.observers.iter().filter(|witness| witness.name != name) {
            let Some(age) = witness.peer_contact_ages.get(name) else { continue };
            counts.observers += 1;
            if witness.reports {
                counts.reports += 1;
                counts.recent_contacts += usize::from(*age < self.timings.overdue_after);
                counts.silent += usize::from(*age >= self.timings.heartbeat_timeout);
            }
        }
        counts
    }
}
