//! Inputs and outputs of the replicated volume reconciler.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use podium_types::kinds::podium::replicated_volume::{
    CopyId, CopyOffer, ReplicatedVolume, ReplicatedVolumeStatus,
};

/// The identity of the local node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The node name.
    pub node: String,
    /// The boot ID, which changes at every boot.
    pub boot: String,
    /// The address on which the node exports replicas.
    pub address: String,
}

/// Replication timeouts. Data safety does not depend on them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timings {
    /// Time without a response after which a replica is disconnected and I/O to it is held (queued). This is the
    /// shortest timeout that NVMe supports.
    pub replica_timeout: Duration,
    /// Timeout after which a store call is retried. Longer than a leader election.
    pub store_call_timeout: Duration,
    /// If I/O has been held (queued) for this long, the primary was partitioned rather than the replica, which would
    /// otherwise have been marked stale by now. Waiting a little longer is then cheaper than a resync.
    pub long_hold: Duration,
    /// The extra time to wait after I/O has been held for `long_hold`: enough for a store commit, a new export, another
    /// commit and a reconnect.
    pub reconnect: Duration,
    /// Time for which a primary's I/O may be held (queued) before it kills its pods, even if it is not partitioned.
    /// This spans several leader elections, during which the pods have been blocked.
    pub max_hold: Duration,
    /// Maximum time that a filesystem stays frozen while waiting for the store commit that detaches a replica for a
    /// snapshot.
    pub max_freeze: Duration,
    /// Maximum time that a mount waits for stale replicas on healthy nodes to rejoin. A replica that missed few writes
    /// rejoins within a second.
    pub rejoin_timeout: Duration,
}

impl Default for Timings {
    fn default() -> Self {
        let seconds = Duration::from_secs;
        Self {
            replica_timeout: seconds(1),
            store_call_timeout: seconds(2),
            long_hold: seconds(3),
            reconnect: seconds(2),
            max_hold: seconds(8),
            max_freeze: seconds(2),
            rejoin_timeout: seconds(10),
        }
    }
}

impl Timings {
    /// Multiplies all timeouts by `factor`, for slower machines.
    #[must_use]
    pub fn scaled(self, factor: u32) -> Self {
        Self {
            replica_timeout: self.replica_timeout.saturating_mul(factor),
            store_call_timeout: self.store_call_timeout.saturating_mul(factor),
            long_hold: self.long_hold.saturating_mul(factor),
            reconnect: self.reconnect.saturating_mul(factor),
            max_hold: self.max_hold.saturating_mul(factor),
            max_freeze: self.max_freeze.saturating_mul(factor),
            rejoin_timeout: self.rejoin_timeout.saturating_mul(factor),
        }
    }
}

/// One revision of a ReplicatedVolume object, as read from the store.
#[derive(Debug, Clone, PartialEq)]
pub struct Record {
    /// The revision of the last change.
    pub revision: u64,
    /// The volume's spec and status.
    pub volume: Arc<ReplicatedVolume>,
}

/// The observed local state of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedVolume {
    /// The size of the local replica; `None` if it is missing or its disk is unreadable.
    pub bytes: Option<u64>,
    /// The name under which the local replica is exported over NVMe/TCP, if it is.
    pub export_name: Option<String>,
    /// Set if the volume is fully or partly open on this node.
    pub open_volume: Option<OpenVolume>,
    /// Whether the volume's NFS server is running on this node.
    pub has_nfs_server: bool,
}

/// The state of an open volume on its primary, the node that writes to it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OpenVolume {
    /// The number of RAID slots.
    pub raid_slots: usize,
    /// The volume size.
    pub bytes: u64,
    /// True if pods may be using the volume.
    pub mounted: bool,
    /// The RAID members that have not been dropped.
    pub raid_members: BTreeMap<CopyId, RaidMember>,
}

/// The primary's connection to one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaidMember {
    /// The name of the replica export that the primary last connected to. `None` for the primary's own replica.
    pub export_name: Option<String>,
    /// True if the connection is up. If I/O to a connected member is held (queued), its disk is failing.
    pub connected: bool,
    pub state: RaidMemberState,
    /// The numbers of completed reads and writes, each only while more are in flight.
    pub completions: [Option<u64>; 2],
}

/// The state of a [`RaidMember`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaidMemberState {
    /// Writes to the member are held (queued instead of failed), or the next write will be.
    Held,
    /// The member is receiving its initial copy of the data, and needs more steps of [`DiskOperation::Seed`].
    Seeding {
        /// The part of the volume that has not been scanned yet.
        left_bytes: u64,
    },
    /// The member is resyncing.
    Syncing {
        /// The bytes that remain to be scanned.
        left_bytes: u64,
    },
    /// All acknowledged writes are on the member's disk.
    InSync,
    /// The member is in sync, but its file system is damaged and that of another member is not.
    Damaged,
    /// The kernel has failed the member and continues without it.
    Failed,
}

/// This node's view of which nodes are down and whether it is itself partitioned. Either may be wrong.
#[derive(Clone, Copy)]
pub struct ClusterView<'a> {
    /// Returns whether this node has lost contact with a majority of the control-plane machines for so long that they
    /// would declare it dead and reschedule its pods. Called only while I/O is held (queued).
    pub is_partitioned: &'a dyn Fn() -> bool,
    /// Returns whether the named node is considered dead. Called only while a volume waits for that node.
    pub is_down: &'a dyn Fn(&str) -> bool,
}

/// A request to mount or unmount the volume for this node's pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MountRequest {
    /// Mount the volume here, taking it over from any other node.
    Mount,
    /// The pods no longer need the volume.
    Unmount,
}

/// The operations to start. The caller reports each completion to the reconciler.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    pub store_call: Option<StoreCall>,
    /// An operation on the replica file or the volume.
    pub disk_operation: Option<DiskOperation>,
    /// An operation that resolves I/O that is held (queued) for a failed replica.
    pub io_hold: Option<IoHoldOperation>,
    /// The delay until the next reconcile pass if nothing happens.
    pub requeue_after: Duration,
}

/// A call to the store that bypasses the node's cache. Each returns the resulting record.
#[derive(Debug, Clone, PartialEq)]
#[allow(
    clippy::large_enum_variant,
    reason = "a volume has one call at a time, and most are commits"
)]
pub enum StoreCall {
    /// Only read the record.
    Read,
    /// Update the status if the record is unchanged (compare-and-swap).
    Commit(Record, ReplicatedVolumeStatus),
}

/// An idempotent disk operation. It may be slow, or block while I/O is queued for a failed replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiskOperation {
    /// Create the replica file.
    Make {
        /// The minimum size.
        bytes: u64,
        /// True for a raw block volume.
        block: bool,
        /// The target disk; any disk if empty.
        disk: String,
        /// The name of the Allotment (an existing volume or snapshot) to clone. Empty for a blank volume.
        source: String,
    },
    /// Expand the replica file to at least this size.
    Enlarge(u64),
    /// Allocate the space for this size without expanding the file, or release it.
    Reserve(Option<u64>),
    /// Erase the replica file.
    Erase,
    /// Revoke the replica's current export (fence it), then export it under a name that was never used before.
    Export,
    /// Revoke the replica's export and wait until all writes are on disk.
    Fence,
    /// Capture the replica for the named snapshot, whose file is then written in the background.
    CopyOut {
        /// The name of the snapshot's Allotment.
        name: String,
        /// True for a raw block volume.
        block: bool,
    },
    /// Open the volume with only the local replica.
    Open {
        /// The ID of the local replica.
        own: CopyId,
        /// The number of RAID slots.
        width: usize,
    },
    /// Add a replica as a RAID member and resync it.
    Join {
        /// The replica to add.
        leg: CopyId,
        /// The replica's export; `None` for the primary's own replica.
        offer: Option<CopyOffer>,
        /// True if the dirty bitmap does not cover the blocks in which the replica differs, so that all used blocks
        /// must be copied to it first.
        whole: bool,
    },
    /// Copy the next used blocks to a replica that is [`RaidMemberState::Seeding`]. A step is short, so other work can
    /// run in between.
    Seed(CopyId),
    /// Set the number of RAID slots.
    SetWidth(usize),
    /// Expand the volume to this size.
    Grow(u64),
    /// Flush and freeze the filesystem.
    Freeze,
    /// Thaw the filesystem.
    Thaw,
    /// Make the volume available to pods. For a shared volume, this includes starting its NFS server.
    Mount,
    /// Make the volume unavailable to pods.
    Unmount,
    /// Unmount and close the volume.
    Close,
}

/// An idempotent operation that never blocks, even while I/O is queued (held) for a failed replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IoHoldOperation {
    /// Reconnect a RAID member whose I/O is held to a new export of its replica.
    Reconnect(CopyId, CopyOffer),
    /// Drop a member and continue without it.
    DropMember(CopyId),
    /// Permanently terminate all pods that use the volume with SIGKILL, and report this reason. For a
    /// shared volume, disconnect its NFS server instead.
    Kill(&'static str),
    /// Drop all RAID members.
    Abandon,
}

/// Formats the operation for logs, omitting export names, which are secret.
impl fmt::Display for DiskOperation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Make { .. } => out.write_str("create the replica"),
            Self::Enlarge(bytes) => write!(out, "expand the replica to {bytes} bytes"),
            Self::Reserve(_) => out.write_str("reserve space for the expansion"),
            Self::Erase => out.write_str("erase the replica"),
            Self::Export => out.write_str("export the replica"),
            Self::Fence => out.write_str("fence the replica"),
            Self::CopyOut { name, .. } => write!(out, "take the snapshot {name}"),
            Self::Open { .. } => out.write_str("open"),
            Self::Join { leg, whole: true, .. } => {
                write!(out, "add replica {leg} with a full resync")
            }
            Self::Join { leg, whole: false, .. } => write!(out, "add replica {leg}"),
            Self::Seed(leg) => write!(out, "seed replica {leg}"),
            Self::SetWidth(width) => write!(out, "set the number of RAID slots to {width}"),
            Self::Grow(bytes) => write!(out, "grow to {bytes} bytes"),
            Self::Freeze => out.write_str("freeze"),
            Self::Thaw => out.write_str("thaw"),
            Self::Mount => out.write_str("mount"),
            Self::Unmount => out.write_str("unmount"),
            Self::Close => out.write_str("close"),
        }
    }
}

/// Formats the operation for logs, omitting export names, which are secret.
impl fmt::Display for IoHoldOperation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reconnect(leg, _) => write!(out, "reconnect replica {leg}"),
            Self::DropMember(leg) => write!(out, "drop replica {leg}"),
            Self::Kill(why) => write!(out, "kill the volume's pods because {why}"),
            Self::Abandon => out.write_str("release all I/O holds"),
        }
    }
}
