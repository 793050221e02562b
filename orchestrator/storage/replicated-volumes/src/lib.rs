//! What a node decides about one replicated volume, as its writer or for its copy. Pure: the node and the simulation run it.
//!
//! ```text
//!   the record ───────────┐                    ┌──► the store: read, or commit      one call at a time in each of the three,
//!   what the kernel shows ├──► Keeper::plan ───┼──► Work: may wait for a gate       side by side: a gate that holds keeps
//!   what pods wish, now ──┘                    └──► GateWork: waits for none        nobody from releasing it
//! ```
//!
//! # The rules
//!
//! 1. **Taking over.** A node whose copy is in sync commits that it is the writer, fences its own file, commits that it alone is in
//!    sync, and opens. Its predecessor needs every copy in sync for each write, so this one fence stops it.
//! 2. **A copy fails.** Its gate holds. The writer commits that it is stale, and gives the leg up when a record says so that still
//!    names this writer. The last copy in sync is never called stale.
//! 3. **A copy returns.** The writer commits that it is joining, has it brought up to date, and commits that it is in sync. A copy that
//!    is joining is given up no sooner than one in sync: a commit that was not answered may still be made.
//! 4. **A copy has rebooted**, and may lack writes that were not flushed. It is not offered again before it is stale. Until then it
//!    may take over.
//! 5. **A writer that cannot go on**, because it has a successor, or a gate holds while it is cut off or for too long, kills its
//!    pods, and only then lets its gates go.
//! 6. **Pods start on a redundant volume.** The mount waits for the secondaries to rejoin. Below the volume's minimum of in-sync
//!    replicas it is not mounted, and rule 5 applies if it already is.
//!
//! The record that a keeper acts on never goes back, and the first is read from the store itself: a node's own part of the state
//! may be older than what its predecessor has done. Beyond that a keeper may be forgotten at any moment.
//!
//! Deliberately elsewhere: the record and its legal changes (`podium_types`), where copies are and where pods run (`podium_controllers`),
//! and the kernel's side (`podium_disks::replicated`).

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod interface;
pub mod planted_bugs;
mod reconciler;

pub use interface::{
    ClusterView, DiskOperation, Identity, IoHoldOperation, MountRequest, ObservedVolume,
    OpenVolume, Plan, RaidMember, RaidMemberState, Record, StoreCall, Timings,
};
pub use reconciler::VolumeReconciler;
