//! What a keeper is told, and what it answers.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use podium_types::kinds::podium::replicated_volume::{
    CopyId, CopyOffer, ReplicatedVolume, ReplicatedVolumeStatus,
};

/// Who the node is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Its name.
    pub node: String,
    /// Another after each boot.
    pub boot: String,
    /// Where it offers copies.
    pub address: String,
}

/// How long things may take. No safety rests on them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timings {
    /// A copy's machine that is silent for this long is cut off, and its gate holds. The least that NVMe can be told.
    pub silence: Duration,
    /// A call to the store is given up after this, and made again. Longer than an election.
    pub call: Duration,
    /// A gate that has held for this long shows that the writer was cut off rather than the copy, or the copy would be stale by now.
    /// A little more waiting is then cheaper than bringing it up to date.
    pub long_hold: Duration,
    /// That little more: a commit, a new offer, another commit, a connection.
    pub healing: Duration,
    /// A writer whose gate has held for this long kills its pods, also if it is not cut off. It outlasts several elections, and the
    /// pods have hung all the while.
    pub patience: Duration,
    /// A file system is frozen no longer than this for the commit that detaches a copy.
    pub freeze: Duration,
    /// The longest that a mount waits for stale replicas on live nodes. A replica that missed few writes rejoins within a second.
    pub rejoin: Duration,
}

impl Default for Timings {
    fn default() -> Self {
        let seconds = Duration::from_secs;
        Self {
            silence: seconds(1),
            call: seconds(2),
            long_hold: seconds(3),
            healing: seconds(2),
            patience: seconds(8),
            freeze: seconds(2),
            rejoin: seconds(10),
        }
    }
}

impl Timings {
    /// For machines that are so many times slower.
    #[must_use]
    pub fn scaled(self, factor: u32) -> Self {
        Self {
            silence: self.silence.saturating_mul(factor),
            call: self.call.saturating_mul(factor),
            long_hold: self.long_hold.saturating_mul(factor),
            healing: self.healing.saturating_mul(factor),
            patience: self.patience.saturating_mul(factor),
            freeze: self.freeze.saturating_mul(factor),
            rejoin: self.rejoin.saturating_mul(factor),
        }
    }
}

/// The volume as the store has had it.
#[derive(Debug, Clone, PartialEq)]
pub struct Record {
    /// Of its last change.
    pub revision: u64,
    /// Order and record.
    pub volume: Arc<ReplicatedVolume>,
}

/// What the machine has of the volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedVolume {
    /// How large its copy is; `None` without one, or while its disk cannot be read.
    pub bytes: Option<u64>,
    /// Under which name that is offered.
    pub offer: Option<String>,
    /// The volume, if it is open here, wholly or in part.
    pub open: Option<OpenVolume>,
}

/// The volume on its writer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OpenVolume {
    /// For how many copies it has slots.
    pub width: usize,
    /// How large it is.
    pub bytes: u64,
    /// Pods may have it.
    pub mounted: bool,
    /// The ways to copies that are not given up.
    pub legs: BTreeMap<CopyId, RaidMember>,
}

/// The way to one copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaidMember {
    /// The offer that it was last connected to; `None` for the writer's own copy.
    pub offer: Option<String>,
    /// Whether that connection lives. A leg that is held although it does has a failing disk.
    pub connected: bool,
    /// How it stands.
    pub state: RaidMemberState,
}

/// See [`RaidMember`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaidMemberState {
    /// Its gate holds writes, or will hold the next.
    Held,
    /// It needs more steps of [`DiskOperation::Seed`].
    Seeding {
        /// The part of the volume that has not been scanned yet.
        left_bytes: u64,
    },
    /// It is being brought up to date.
    Syncing {
        /// That are still to be looked at.
        left_bytes: u64,
    },
    /// It has on its disk all that was acknowledged.
    InSync,
    /// The kernel goes on without it.
    Failed,
}

/// What the node believes of the cluster. Both may be wrong.
#[derive(Clone, Copy)]
pub struct ClusterView<'a> {
    /// Whether it has not heard most voters for so long that they would take it for dead, and start its pods elsewhere. It is asked only
    /// while a gate holds.
    pub is_cut_off: &'a dyn Fn() -> bool,
    /// Whether the node of a name is taken for dead. It is asked only while a volume waits for that node.
    pub is_away: &'a dyn Fn(&str) -> bool,
}

/// What the node's pods ask for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MountRequest {
    /// To have the volume here, whoever has it now.
    Mount,
    /// Nothing any more.
    Unmount,
}

/// What is to be begun. The end of each is told to the keeper.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    /// With the store.
    pub call: Option<StoreCall>,
    /// With the file or the volume.
    pub work: Option<DiskOperation>,
    /// With gates.
    pub gate: Option<IoHoldOperation>,
    /// When to look again if nothing happens.
    pub pause: Duration,
}

/// A call to the store itself. Each is answered with the record as it is afterwards.
#[derive(Debug, Clone, PartialEq)]
pub enum StoreCall {
    /// Nothing more.
    Read,
    /// Change the record, if it is still this one.
    Commit(Record, ReplicatedVolumeStatus),
}

/// What may take long, and wait for a gate. Each may be repeated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiskOperation {
    /// Make the copy's file.
    Make {
        /// At least.
        bytes: u64,
        /// Without a file system.
        block: bool,
        /// On which disk; any if empty.
        disk: String,
        /// From which Allotment; blank if empty.
        source: String,
    },
    /// Make it at least so large.
    Enlarge(u64),
    /// Erase it.
    Erase,
    /// Fence it, and offer it under a name that was never used.
    Offer,
    /// Take its offer back, and wait until all that was written is on its disk.
    Fence,
    /// Copy it into the snapshot of this name; a file system that is mounted here is frozen meanwhile.
    CopyOut {
        /// The Allotment.
        name: String,
        /// Without a file system.
        block: bool,
    },
    /// Open the volume on it alone.
    Open {
        /// Its number.
        own: CopyId,
        /// For how many copies there are to be slots.
        width: usize,
    },
    /// Make a copy a leg, and bring it up to date.
    Join {
        /// Which.
        leg: CopyId,
        /// Where; `None` is the writer's own.
        offer: Option<CopyOffer>,
        /// The dirty bitmap does not cover its differences, so it is seeded first.
        whole: bool,
    },
    /// Copy the next used blocks to a replica that is [`RaidMemberState::Seeding`]. A step is short, so other work can run in between.
    Seed(CopyId),
    /// Have so many slots.
    SetWidth(usize),
    /// Make the volume so large.
    Grow(u64),
    /// Have its file system written out, and hold its writers.
    Freeze,
    /// Let them go on.
    Thaw,
    /// Make it ready for pods.
    Mount,
    /// Undo that.
    Unmount,
    /// Unmount and close it.
    Close,
}

/// What waits for no gate. Each may be repeated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IoHoldOperation {
    /// Lead a held leg to a new offer of its copy.
    Heal(CopyId, CopyOffer),
    /// Go on without a leg.
    GiveUp(CopyId),
    /// End all pods that have the volume, by SIGKILL and for good; they are told why.
    Kill(&'static str),
    /// Give up all legs.
    Abandon,
}

/// For logs: without the names of offers, which are secret.
impl fmt::Display for DiskOperation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Make { .. } => out.write_str("make the copy"),
            Self::Enlarge(bytes) => write!(out, "enlarge the copy to {bytes} bytes"),
            Self::Erase => out.write_str("erase the copy"),
            Self::Offer => out.write_str("offer the copy"),
            Self::Fence => out.write_str("fence the copy"),
            Self::CopyOut { name, .. } => write!(out, "take the snapshot {name}"),
            Self::Open { .. } => out.write_str("open"),
            Self::Join { leg, whole: true, .. } => write!(out, "join copy {leg}, all of it"),
            Self::Join { leg, whole: false, .. } => write!(out, "join copy {leg}"),
            Self::Seed(leg) => write!(out, "seed copy {leg}"),
            Self::SetWidth(width) => write!(out, "have slots for {width} copies"),
            Self::Grow(bytes) => write!(out, "grow to {bytes} bytes"),
            Self::Freeze => out.write_str("freeze"),
            Self::Thaw => out.write_str("thaw"),
            Self::Mount => out.write_str("mount"),
            Self::Unmount => out.write_str("unmount"),
            Self::Close => out.write_str("close"),
        }
    }
}

/// Likewise.
impl fmt::Display for IoHoldOperation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Heal(leg, _) => write!(out, "heal the way to copy {leg}"),
            Self::GiveUp(leg) => write!(out, "go on without copy {leg}"),
            Self::Kill(why) => write!(out, "kill its pods, as {why}"),
            Self::Abandon => out.write_str("let all gates go"),
        }
    }
}
