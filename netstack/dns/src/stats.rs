//! What the name server has seen, for those who report it: how many questions, how they were answered, and who is silent.
//!
//! Counting is one addition for each answer; nothing here is looked at unless somebody asks.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use crate::forward::UpstreamServer;

/// See the module. It outlives servers, so counts only ever grow.
#[derive(Debug, Default)]
pub struct DnsStats {
    answers: [[AtomicU64; Outcome::ALL.len()]; Source::ALL.len()],
    upstreams: Mutex<Vec<Arc<UpstreamServer>>>,
}

/// Where an answer came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The cluster's own names; and what was refused without asking anybody.
    Cluster,
    /// What another name server said earlier.
    Cache,
    /// Another name server, or its silence.
    Upstream,
}

/// What an answer said.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The name exists, with such records or without.
    NoError,
    /// It does not.
    NoSuchName,
    /// It could not be found out.
    Failure,
    /// The question was not taken.
    Refused,
}

/// A name server that questions are passed on to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upstream {
    /// Where it is.
    pub address: SocketAddr,
    /// The stub domains that it is asked for; `.` if it is one of the machine's own, and so asked for all other names.
    pub domains: Vec<String>,
    /// How many questions it was sent, probes too.
    pub asked: u64,
    /// How many of them it had not answered when nobody waited any more.
    pub unanswered: u64,
    /// Since when it has answered nothing. One that nobody has needed yet is not silent; one that is, is asked until it answers.
    pub silent_since: Option<Instant>,
    /// Whether it has handed a question of this node back to it.
    pub loops: bool,
}

impl Source {
    /// Each of them.
    pub const ALL: [Self; 3] = [Self::Cluster, Self::Cache, Self::Upstream];

    /// As the label of a metric.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Cache => "cache",
            Self::Upstream => "upstream",
        }
    }
}

impl Outcome {
    /// Each of them.
    pub const ALL: [Self; 4] = [Self::NoError, Self::NoSuchName, Self::Failure, Self::Refused];

    /// As `dig` says it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoError => "NOERROR",
            Self::NoSuchName => "NXDOMAIN",
            Self::Failure => "SERVFAIL",
            Self::Refused => "REFUSED",
        }
    }
}

impl DnsStats {
    /// How many questions were answered so, for each source and outcome.
    pub fn answers(&self) -> impl Iterator<Item = (Source, Outcome, u64)> {
        Source::ALL.into_iter().flat_map(move |source| {
            Outcome::ALL.map(|outcome| {
                (source, outcome, self.counter(source, outcome).load(Ordering::Relaxed))
            })
        })
    }

    /// How many questions were answered in all.
    #[must_use]
    pub fn queries(&self) -> u64 {
        self.answers().map(|(_, _, count)| count).sum()
    }

    /// All that questions are passed on to now, by their addresses.
    #[must_use]
    pub fn upstreams(&self) -> Vec<Upstream> {
        let mut all: BTreeMap<SocketAddr, Upstream> = BTreeMap::new();
        for remote in self.upstreams.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            let report = remote.report();
            all.entry(remote.address).and_modify(|known| known.add(&report)).or_insert(report);
        }
        all.into_values().collect()
    }

    /// Those of them that do not answer.
    #[must_use]
    pub fn silent(&self) -> Vec<Upstream> {
        self.upstreams().into_iter().filter(|it| it.silent_since.is_some()).collect()
    }

    pub(crate) fn counter(&self, source: Source, outcome: Outcome) -> &AtomicU64 {
        &self.answers[source as usize][outcome as usize]
    }

    pub(crate) fn set_upstreams(&self, remotes: Vec<Arc<UpstreamServer>>) {
        *self.upstreams.lock().unwrap_or_else(PoisonError::into_inner) = remotes;
    }
}

impl Upstream {
    /// Takes in what is known of the same server from another domain.
    fn add(&mut self, other: &Self) {
        self.domains.extend_from_slice(&other.domains);
        self.domains.sort();
        self.asked = self.asked.saturating_add(other.asked);
        self.unanswered = self.unanswered.saturating_add(other.unanswered);
        self.silent_since = self.silent_since.into_iter().chain(other.silent_since).min();
        self.loops |= other.loops;
    }
}
