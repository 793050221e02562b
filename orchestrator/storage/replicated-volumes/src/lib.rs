//! Replicated volume state machine (synchronous replication, comparable to DRBD): one node's decisions as primary or
//! secondary. It does no I/O, so both the node and the simulator run it.
//!
//! The primary is the node that writes to the volume. The record is the volume's ReplicatedVolume object in the store.
//! An I/O hold queues the I/O to a failed replica instead of failing it. Fencing a replica cuts other nodes off from
//! it.
//!
//! ```text
//! stored record ───────┐             ┌──► store call: read or commit
//! kernel state ────────┼──► plan ────┼──► disk operation: may block on held I/O
//! mount request, time ─┘             └──► I/O hold operation: never blocks on held I/O
//! ```
//!
//! One operation of each kind runs at a time and the three kinds run concurrently, so held I/O never prevents its own
//! release.
//!
//! # Rules
//!
//! **1. Takeover.** A node with an in-sync replica commits that it is the primary, fences its own replica, commits that
//! only this replica is in sync, and opens the volume. The old primary needs every in-sync replica for each write, so
//! this single fence stops it.
//!
//! **2. Replica failure.** I/O to the replica is held. The primary commits that it is stale, and drops the RAID member
//! once a record confirms this and still names the same primary. The last in-sync replica is never marked stale.
//!
//! **3. Rejoin.** The primary commits that the replica is joining, resyncs it, and commits that it is in sync. A
//! joining replica is dropped no earlier than an in-sync one, because an unacknowledged commit may still be applied.
//! Replicas resync one at a time.
//!
//! **4. Replica reboot.** The replica may have lost unflushed writes, so it is not exported again until it is marked
//! stale. Until then it may take over.
//!
//! **5. Self-fencing.** A primary kills its pods if it has a successor, or if I/O is held while it is partitioned or
//! for too long. Only then does it release held I/O.
//!
//! **6. Pods start on a redundant volume.** The mount waits for the secondaries to rejoin. Below its minimum of in-sync
//! replicas the volume is not mounted, and rule 5 applies if it already is.
//!
//! **7. A hung local disk.** Its I/O cannot be aborted. If another replica is in sync, the primary commits that its own
//! is stale and hung, and applies rule 5.
//!
//! **8. Store rollback.** A node saves the newest record that it has seen. If the store later returns an older one, all
//! nodes close the volume until one replica is proven to be the newest, or is chosen. A quorum recovery starts
//! the same procedure, because the only nodes that have seen a newer record may be down.
//!
//! **9. Shared volumes.** The node that the record names as the NFS server mounts the volume, and no other does. Rule 5
//! disconnects that server and kills no pod.
//!
//! The reconciler never acts on an older record than before. It reads the first one directly from the store, because
//! the node's cache may predate a previous reconciler's actions. Otherwise its state may be lost at any time.
//!
//! The record and its valid transitions are in `podium_types`, replica and pod placement in `podium_controllers`, and
//! kernel operations in `podium_disks::replicated`.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod interface;
pub mod planted_bugs;
mod reconciler;

pub use interface::{
    ClusterView, DiskOperation, Identity, IoHoldOperation, MountRequest, ObservedVolume,
    OpenVolume, Plan, RaidMember, RaidMemberState, Record, StoreCall, Timings,
};
pub use reconciler::VolumeReconciler;
