//! Configuration of one member of the Raft store.

use std::time::Duration;

use crate::encryption::Encryption;
use crate::history::HistoryLimits;
use crate::member::{FeatureLevel, MemberId};

/// One member's settings.
#[derive(Debug, Clone)]
pub struct Config {
    /// The member ID. It is bound to the disk: opening the disk with another ID fails.
    pub member: MemberId,
    pub timings: Timings,
    /// History retention for watches and past views.
    pub history: HistoryLimits,
    /// Log segment and snapshot thresholds.
    pub log: LogLimits,
    /// Encryption at rest for the log and snapshots.
    pub encryption: Option<Encryption>,
    /// The highest store format version (feature level) that this member can read. Only tests override
    /// [`FeatureLevel::SUPPORTED`].
    pub supports: FeatureLevel,
    /// The store format version (feature level) that this member announces to the cluster. Only tests override
    /// [`FeatureLevel::OFFERED`], to emulate other versions.
    pub offers: FeatureLevel,
}

impl Config {
    /// Returns production defaults, except for [`Config::encryption`]: only the caller knows when encryption may start.
    #[must_use]
    pub fn new(member: MemberId) -> Self {
        Self {
            member,
            timings: Timings::default(),
            history: HistoryLimits::default(),
            log: LogLimits::default(),
            encryption: None,
            supports: FeatureLevel::SUPPORTED,
            offers: FeatureLevel::OFFERED,
        }
    }
}

/// Store timeouts and intervals.
#[derive(Debug, Clone, Copy)]
pub struct Timings {
    /// Leader heartbeat interval.
    pub heartbeat: Duration,
    /// How long a candidate waits for votes. Also the lower bound of the random delay before a failed election is
    /// retried.
    pub election_min: Duration,
    /// Upper bound of the election retry delay. Also the leader lease: a member that heard from the leader within this
    /// time rejects other candidates. After the lease expires, voters start elections in a fixed order
    /// (`store::election_order`).
    pub election_max: Duration,
    /// Timeout for one snapshot chunk.
    pub snapshot_part: Duration,
    /// Timeout after which a read or write reports an unknown outcome.
    pub request: Duration,
    /// Time for which the watch history is retained, within [`Config::history`].
    pub history: Duration,
    /// Interval at which the leader proposes compaction. This interval plus the history retention is under 10 minutes.
    pub compaction: Duration,
    /// Interval of background maintenance: snapshots, disk-full handling and repair.
    pub maintenance: Duration,
}

impl Default for Timings {
    /// With these defaults, a leader is replaced after six missed heartbeats. Writes resume within a second, yet
    /// neither a CPU stall of a third of a second nor a TCP retransmission (200 ms) causes an election. A vote takes
    /// two fsyncs, which fit in 500 ms even on slow disks. History retention is Kubernetes' compaction default of 5
    /// minutes.
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(500),
            election_max: Duration::from_millis(600),
            snapshot_part: Duration::from_secs(5),
            request: Duration::from_secs(10),
            history: Duration::from_secs(300),
            compaction: Duration::from_secs(60),
            maintenance: Duration::from_secs(1),
        }
    }
}

/// Log limits for a state of up to 8 MiB; see [`LogLimits::for_state`].
#[derive(Debug, Clone, Copy)]
pub struct LogLimits {
    /// Size of a log segment. Segments are preallocated, so this is also the disk usage of an idle log.
    pub segment_bytes: u64,
    /// Log growth in bytes that triggers a snapshot.
    pub snapshot_bytes: u64,
    /// Log growth in entries that triggers a snapshot. This and `snapshot_bytes` also bound the in-memory log.
    pub snapshot_records: u64,
    /// Number of log entries kept although a snapshot covers them, so that a slightly lagging member needs no snapshot.
    pub keep_records: u64,
}

impl LogLimits {
    /// Up to this state size, the limits are not scaled.
    const SMALL_STATE_BYTES: u64 = 8 * 1024 * 1024;

    /// Scales the limits to the state size. With the defaults, a snapshot is taken when the log reaches half the
    /// state's size. Snapshots thus write about twice the changed bytes at any state size. The in-memory log adds at
    /// most half the state's size, and less where log and state share values.
    #[must_use]
    pub fn for_state(self, state_bytes: u64) -> Self {
        let grown = |limit: u64| {
            let bytes = u128::from(state_bytes.max(Self::SMALL_STATE_BYTES));
            let grown =
                u128::from(limit).saturating_mul(bytes).div_euclid(Self::SMALL_STATE_BYTES.into());
            u64::try_from(grown).unwrap_or(u64::MAX)
        };
        Self {
            snapshot_bytes: grown(self.snapshot_bytes),
            snapshot_records: grown(self.snapshot_records),
            keep_records: grown(self.keep_records),
            ..self
        }
    }
}

impl Default for LogLimits {
    fn default() -> Self {
        Self {
            segment_bytes: 2 * 1024 * 1024,
            snapshot_bytes: 4 * 1024 * 1024,
            snapshot_records: 10_000,
            keep_records: 500,
        }
    }
}
