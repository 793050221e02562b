//! Restore planning: adapts a backup to the machines of a new cluster, without I/O. The diagram shows the order of the
//! steps.
//!
//! ```text
//!   a new cluster ──► cleared, its revisions raised ──► volumes
//!     ──► objects, rewritten ──► identity, in one transaction
//! ```
//!
//! The new cluster keeps its own machines, and everything else comes from the backup. Volumes are restored before the
//! objects that reference them, so that no node finds a volume missing and no pod starts without its data. Each step is
//! idempotent.

mod hold;
mod keys;
pub mod machines;
mod objects;
mod placement;

pub use hold::{needs_hold, pause, reserve_claims, set_hold};
pub use keys::{KeyScope, belongs, shows_use};
pub use objects::{ObjectRewriter, describe_file, name_source};
pub use placement::{
    FirstReplica, FreeSpace, PlacementError, Places, assign_disks, find_place, place,
};

use crate::format::BackupManifest;

/// Number of store revisions skipped on restore: eleven days' worth at 1,000 writes per second.
const GAP: u64 = 1_000_000_000;

/// Returns the store revision at which the restored cluster starts. It exceeds any revision that the original cluster,
/// or an earlier restore of this backup, may have issued.
#[must_use]
pub fn next_revision(root: &BackupManifest, now: jiff::Timestamp) -> u64 {
    let seconds = u64::try_from(now.as_second().saturating_sub(root.taken)).unwrap_or_default();
    root.revision.saturating_add(GAP).saturating_add(seconds.saturating_mul(1000))
}
