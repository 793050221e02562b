//! Encrypted, deduplicated backups of the cluster store and volume data.
//!
//! ```text
//!   writer ──► bucket, file or worker
//!   bucket or file ──► reader ──► rehearsal (verification) or restore
//! ```
//!
//! - [`Key`]: encryption, decryption and content addressing.
//! - [`format`]: the manifest, and the loose layout of files and of buckets up to 0.3.0.
//! - [`packed`]: the layout of buckets.
//! - [`archive`], [`Bucket`]: storage in a single file or in S3.
//! - [`schedule`], [`Retention`]: job scheduling and the choice of backups to keep, without I/O.
//! - [`series`]: the latest backup of each cluster that has used a bucket, without I/O.
//! - [`restore`]: adapting a backup to different machines, without I/O.
//! - [`wire`]: the protocol between the CLI, voters and workers.
//!
//! The backup service reads and writes the live state and volumes.
//!
//! # Invariants
//!
//! - Only authenticated data is parsed, except for archive framing and bucket listings.
//! - A root is written after everything it references, and deleted before any of it.
//! - Unreadable data is never treated as empty: nothing is deleted while a retained backup cannot be traversed.
//! - Only an answer of the storage proves damage. An outage never does ([`BackupError::is_damage`]).

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

pub mod archive;
pub mod bucket;
mod directory;
mod error;
pub mod format;
#[doc(hidden)]
pub mod fuzz;
pub mod gaps;
mod key;
mod loose;
mod object_store;
pub mod packed;
pub mod protection;
mod prune;
mod random_access;
mod read;
pub mod restore;
mod retention;
pub mod schedule;
pub mod series;
mod verify;
pub mod wire;
mod write;

pub use bucket::Bucket;
pub use directory::Directory;
pub use error::BackupError;
pub use key::Key;
pub use object_store::{ListedObject, ObjectSink, ObjectSource, ObjectStore, Repository};
pub use prune::{PruneReport, Pruner, delete_backup};
pub use random_access::VolumeReader;
pub use read::{Batch, Reader};
pub use retention::{Expiry, Retention};
pub use verify::VerifyReport;
pub use write::Writer;
