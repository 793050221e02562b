//! The kinds of fault that the simulator injects, and counters of how often each has occurred.
//!
//! A fault is counted when it takes effect, not when it is requested. A multi-seed run fails if any kind never occurred.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};

use podium_std_ext::MutexExt as _;

/// A kind of simulated fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A node lost power between two task polls.
    Crash,
    /// A node lost power inside a disk operation.
    CrashInDisk,
    /// A node restarted from its disk.
    Restart,
    /// A node paused and resumed.
    Freeze,
    /// A partition dropped a message.
    Partition,
    /// A one-way partition dropped a message.
    OneWayCut,
    /// A message was delayed by more than a heartbeat interval.
    Delay,
    /// A message overtook another on the same link.
    Reordering,
    /// A request arrived twice.
    Duplication,
    /// A request was lost.
    LostRequest,
    /// A reply was lost.
    LostReply,
    /// A disk operation was slow.
    SlowDisk,
    /// A write found the disk full.
    FullDisk,
    /// File creation failed with EMFILE.
    TooManyFiles,
    /// A power loss left a write partly applied.
    TornWrite,
    /// A power loss discarded a write entirely.
    LostWrite,
    /// A power loss undid a change to the directory, such as a rename.
    LostRename,
    /// A bit of stored data was flipped.
    FlippedBit,
    /// A wall clock jumped ahead.
    ClockJumpAhead,
    /// A wall clock jumped back.
    ClockJumpBack,
    /// A monotonic clock ran fast or slow.
    ClockDrift,
    /// A node came back with an empty disk.
    ReplacedDisk,
    /// Quorum was lost, and the cluster was recovered from one voter.
    LostQuorum,
    /// During bootstrap, a node was powered on later than the others.
    LateBoot,
    /// The bootstrap proposer was down while only some machines had accepted.
    HalfAccepted,
    /// During bootstrap, a machine was discovered by only some of the others.
    SeenBySome,
    /// A worker had to reconnect its watch stream.
    BrokenStream,
    /// A watcher of a worker's cache had to relist.
    ForgottenHistory,
    /// A node restarted with another version.
    VersionChanged,
}

impl Fault {
    /// Every kind of fault, for the coverage table.
    pub const ALL: [Self; 29] = [
        Self::Crash,
        Self::CrashInDisk,
        Self::Restart,
        Self::Freeze,
        Self::Partition,
        Self::OneWayCut,
        Self::Delay,
        Self::Reordering,
        Self::Duplication,
        Self::LostRequest,
        Self::LostReply,
        Self::SlowDisk,
        Self::FullDisk,
        Self::TooManyFiles,
        Self::TornWrite,
        Self::LostWrite,
        Self::LostRename,
        Self::FlippedBit,
        Self::ClockJumpAhead,
        Self::ClockJumpBack,
        Self::ClockDrift,
        Self::ReplacedDisk,
        Self::LostQuorum,
        Self::LateBoot,
        Self::HalfAccepted,
        Self::SeenBySome,
        Self::BrokenStream,
        Self::ForgottenHistory,
        Self::VersionChanged,
    ];
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self {
            Self::Crash => "crash",
            Self::CrashInDisk => "crash inside a disk operation",
            Self::Restart => "restart",
            Self::Freeze => "freeze",
            Self::Partition => "partition",
            Self::OneWayCut => "one-way cut",
            Self::Delay => "delay",
            Self::Reordering => "reordering",
            Self::Duplication => "duplication",
            Self::LostRequest => "lost request",
            Self::LostReply => "lost reply",
            Self::SlowDisk => "slow disk",
            Self::FullDisk => "full disk",
            Self::TooManyFiles => "too many open files",
            Self::TornWrite => "torn write",
            Self::LostWrite => "lost write",
            Self::LostRename => "lost rename",
            Self::FlippedBit => "flipped bit",
            Self::ClockJumpAhead => "clock jump ahead",
            Self::ClockJumpBack => "clock jump back",
            Self::ClockDrift => "clock drift",
            Self::ReplacedDisk => "replaced disk",
            Self::LostQuorum => "lost quorum",
            Self::LateBoot => "late boot",
            Self::HalfAccepted => "proposer off, set half accepted",
            Self::SeenBySome => "seen by some only",
            Self::BrokenStream => "broken stream to a worker",
            Self::ForgottenHistory => "mirror forgot its history",
            Self::VersionChanged => "restart as another version",
        };
        f.pad(name)
    }
}

/// How often each kind of fault took effect. Clones share the counters.
#[derive(Clone, Debug, Default)]
pub struct Coverage {
    counts: Arc<Mutex<BTreeMap<Fault, u64>>>,
}

impl Coverage {
    pub fn count(&self, fault: Fault) {
        *self.counts.lock_unpoisoned().entry(fault).or_default() += 1;
    }

    /// How often `fault` took effect.
    #[must_use]
    pub fn of(&self, fault: Fault) -> u64 {
        self.counts.lock_unpoisoned().get(&fault).copied().unwrap_or(0)
    }

    /// Adds another run's counts.
    pub fn add(&self, other: &Self) {
        for fault in Fault::ALL {
            let count = other.of(fault);
            *self.counts.lock_unpoisoned().entry(fault).or_default() += count;
        }
    }

    /// The kinds of fault that never took effect.
    #[must_use]
    pub fn missing(&self) -> Vec<Fault> {
        Fault::ALL.into_iter().filter(|fault| self.of(*fault) == 0).collect()
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for fault in Fault::ALL {
            writeln!(f, "  {fault:<32} {:>12}", self.of(fault))?;
        }
        Ok(())
    }
}
