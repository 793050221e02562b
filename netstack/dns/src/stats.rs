//! DNS statistics for metrics and node conditions: response counts and upstream health. Each response costs one atomic
//! increment; everything else is computed on demand.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use podium_std_ext::MutexExt as _;
use serde::{Deserialize, Serialize};

use crate::forward::UpstreamServer;

/// The counters of a DNS server.
#[derive(Debug, Default)]
pub struct DnsStats {
    answers: [[AtomicU64; Outcome::ALL.len()]; Source::ALL.len()],
    upstreams: Mutex<Vec<Arc<UpstreamServer>>>,
}

/// The origin of a DNS response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// The cluster zone answered the query, or this server refused it.
    Cluster,
    Cache,
    /// An upstream's response or timeout.
    Upstream,
}

/// The response code class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// NOERROR, with or without records.
    NoError,
    /// NXDOMAIN.
    NoSuchName,
    /// SERVFAIL.
    Failure,
    /// The query was rejected.
    Refused,
}

/// The statistics of one upstream DNS server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upstream {
    pub address: SocketAddr,
    /// The server's stub domains; `.` marks one of the machine's default nameservers.
    pub domains: Vec<String>,
    /// Queries sent, including probes.
    pub sent: u64,
    /// Queries that timed out or were abandoned.
    pub unanswered: u64,
    /// Whether the server is down. An unused server counts as up; one that is down is probed until it responds.
    pub is_silent: bool,
    /// True if the server forwarded one of this node's queries back to it.
    pub loops: bool,
}

impl Source {
    pub const ALL: [Self; 3] = [Self::Cluster, Self::Cache, Self::Upstream];

    /// The metric label value.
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
    pub const ALL: [Self; 4] = [Self::NoError, Self::NoSuchName, Self::Failure, Self::Refused];

    /// The response code as `dig` prints it.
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
    /// The response count for each source and outcome.
    pub fn answers(&self) -> impl Iterator<Item = (Source, Outcome, u64)> {
        Source::ALL.into_iter().flat_map(move |source| {
            Outcome::ALL.map(|outcome| {
                (source, outcome, self.counter(source, outcome).load(Ordering::Relaxed))
            })
        })
    }

    /// The total number of responses.
    #[must_use]
    pub fn queries(&self) -> u64 {
        self.answers().map(|(_, _, count)| count).sum()
    }

    /// The current upstreams, sorted by address.
    #[must_use]
    pub fn upstreams(&self) -> Vec<Upstream> {
        let mut by_address: BTreeMap<SocketAddr, Upstream> = BTreeMap::new();
        for remote in self.upstreams.lock_unpoisoned().iter() {
            let report = remote.report();
            by_address
                .entry(remote.address)
                .and_modify(|upstream| upstream.add(&report))
                .or_insert(report);
        }
        by_address.into_values().collect()
    }

    /// The upstreams that are not responding.
    #[must_use]
    pub fn silent(&self) -> Vec<Upstream> {
        self.upstreams().into_iter().filter(|upstream| upstream.is_silent).collect()
    }

    pub(crate) fn counter(&self, source: Source, outcome: Outcome) -> &AtomicU64 {
        &self.answers[source as usize][outcome as usize]
    }

    pub(crate) fn set_upstreams(&self, remotes: Vec<Arc<UpstreamServer>>) {
        *self.upstreams.lock_unpoisoned() = remotes;
    }
}

impl Upstream {
    /// Adds the statistics of `other`, which is the same server in use for another domain.
    fn add(&mut self, other: &Self) {
        self.domains.extend_from_slice(&other.domains);
        self.domains.sort();
        self.sent = self.sent.saturating_add(other.sent);
        self.unanswered = self.unanswered.saturating_add(other.unanswered);
        self.is_silent |= other.is_silent;
        self.loops |= other.loops;
    }
}
