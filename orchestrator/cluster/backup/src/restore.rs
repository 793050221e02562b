//! What becomes of a backup on other machines: pure.
//!
//! ```text
//!   a new cluster ──► cleared, its revisions raised ──► volumes ──► objects, rewritten ──► identity, in one transaction
//! ```
//!
//! The new cluster keeps its machines, and nothing else. Volumes come before the objects that name them, so no node misses one, and no
//! pod starts without. Each step may be repeated.

mod hold;
mod keys;
mod objects;
mod placement;

pub use hold::{needs_hold, set_hold};
pub use keys::{KeyScope, belongs, shows_use};
pub use objects::ObjectRewriter;
pub use placement::{FreeSpace, place};

use crate::format::BackupManifest;

/// A store that writes a thousand times a second needs eleven days for so many revisions.
const GAP: u64 = 1_000_000_000;

/// Where revisions go on: behind all that the old cluster may have given out after the backup, and any that was restored from it before.
#[must_use]
pub fn next_revision(root: &BackupManifest, now: jiff::Timestamp) -> u64 {
    let seconds = u64::try_from(now.as_second().saturating_sub(root.taken)).unwrap_or_default();
    root.revision.saturating_add(GAP).saturating_add(seconds.saturating_mul(1000))
}
