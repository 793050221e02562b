//! Encrypted, deduplicated backups of the cluster store and volume data.
//!
//! ```text
//!   backups/<name> ─ root ──► index pages ──► chunks       chunks/<id> ─ content-addressed, stored once
//!
//!   writer ──► bucket, file or worker                      bucket or file ──► reader ──► rehearsal (verification) or restore
//! ```
//!
//! - [`Key`]: encryption, decryption and content addressing.
//! - [`format`]: roots, index pages and chunks.
//! - [`archive`], [`Bucket`]: storage in a single file or in S3.
//! - [`schedule`]: job scheduling, without I/O.
//! - [`restore`]: adapting a backup to different machines, without I/O.
//! - [`partial`]: restoring some objects into a running cluster.
//! - [`wire`]: the protocol between the CLI, voters and workers.
//!
//! The backup service reads and writes the live state and volumes.
//!
//! # Invariants
//!
//! - Only authenticated data is parsed, except for archive framing and bucket listings.
//! - A root is written after everything it references, and deleted before any of it.
//! - Unreadable data is never treated as empty: nothing is deleted while a retained backup cannot be traversed.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

pub mod archive;
mod bucket;
mod error;
pub mod format;
#[doc(hidden)]
pub mod fuzz;
mod key;
mod object_store;
pub mod partial;
mod read;
pub mod restore;
mod retention;
pub mod schedule;
pub mod wire;
mod write;

pub use bucket::Bucket;
pub use error::BackupError;
pub use key::Key;
pub use object_store::{ObjectSink, ObjectSource};
pub use read::{Reader, VerifyReport};
pub use retention::{count_since, prunable};
pub use write::{Index, Writer};
