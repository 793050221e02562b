//! What a member is told when it starts.

use std::time::Duration;

use crate::encryption::Encryption;
use crate::history::HistoryLimits;
use crate::member::{FeatureLevel, MemberId};
use crate::planted_bugs::Bugs;

/// One member's settings.
#[derive(Debug, Clone)]
pub struct Config {
    /// Who this is. Belongs to the disk: another id on the same disk is an error.
    pub member: MemberId,
    /// How long things may take.
    pub timings: Timings,
    /// How much past is kept for watches and views.
    pub history: HistoryLimits,
    /// How the log is kept.
    pub log: LogLimits,
    /// What it takes to encrypt the log and the snapshots.
    pub encryption: Option<Encryption>,
    /// What this program understands. Only tests set another than [`FeatureLevel::SUPPORTED`]…
    pub supports: FeatureLevel,
    /// …and what it announces, another than [`FeatureLevel::OFFERED`]: they run other versions of this program.
    pub offers: FeatureLevel,
    /// Mistakes to make, for the simulator.
    pub bugs: Bugs,
}

impl Config {
    /// The settings that ship, but for [`Config::encryption`]: when that may begin, only the machine knows.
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
            bugs: Bugs::NONE,
        }
    }
}

/// How long things may take.
#[derive(Debug, Clone, Copy)]
pub struct Timings {
    /// How often a leader is heard.
    pub heartbeat: Duration,
    /// How long whoever asks for votes waits for them. An election that nobody won is repeated after a random time between this…
    pub election_min: Duration,
    /// …and this, which is also the leader's lease: who heard the leader within that time votes for nobody else. When it is over,
    /// the voters ask in turns (`store::succession`).
    pub election_max: Duration,
    /// How long one part of a snapshot may take to arrive.
    pub snapshot_part: Duration,
    /// How long a read or a write may take before its caller is told that it is unknown.
    pub request: Duration,
    /// How long the history is kept at least…
    pub history: Duration,
    /// …and how often the leader says what has become older. Together under 10 minutes.
    pub compaction: Duration,
    /// How often a member looks after itself: snapshots, a full disk, damage.
    pub maintenance: Duration,
}

impl Default for Timings {
    /// A leader is given up when six heartbeats are missing: whoever comes next takes writes within a second of the last, and neither a
    /// processor that is gone for a third of a second nor a message that TCP repeats (200 ms) deposes anybody. To vote is to
    /// sync twice, for which half a second is enough on slow disks too. Kubernetes' default for compaction (5 minutes).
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

/// How the log is kept for a state of up to 8 MiB; see [`LogLimits::for_state`].
#[derive(Debug, Clone, Copy)]
pub struct LogLimits {
    /// The size of one file of the log. All of it is reserved at once, so it is also how much of
    /// the disk an idle log takes.
    pub segment_bytes: u64,
    /// A snapshot is made when the log has grown by this much…
    pub snapshot_bytes: u64,
    /// …or by so many records since the last. The log is kept in memory too, so these also bound
    /// that.
    pub snapshot_records: u64,
    /// How many records behind a snapshot are kept, for members that are only a little behind.
    pub keep_records: u64,
}

impl LogLimits {
    /// Up to this size a state is written whenever the fixed limits say so.
    const SMALL_STATE_BYTES: u64 = 8 * 1024 * 1024;

    /// The limits for a state of this size: they grow with it. By those that ship, a snapshot is made when the log has half the
    /// state's bytes. So snapshots cost the disk about twice what was changed, however large the state is, and the log keeps at most half
    /// as much again in memory; less where it only has the values that the state has too.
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
