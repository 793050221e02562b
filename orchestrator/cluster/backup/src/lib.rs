//! Backups of a cluster: all that its store has, and the bytes of its volumes.
//!
//! ```text
//!   backups/<name> ─ a root ──► pages ──► chunks          chunks/<id> ─ named by what they hold, so each is kept once
//!
//!   Writer ──► Sink: a bucket, a file, a worker          Shelf: a bucket, a file ──► Reader ──► a rehearsal, a restore
//! ```
//!
//! | module | job |
//! |---|---|
//! | [`Key`] | seals, opens and names all of it |
//! | [`format`] | roots, pages and chunks |
//! | [`archive`], [`Bucket`] | where they lie: in one file, or at a server that speaks S3 |
//! | [`schedule`] | what is due: pure |
//! | [`restore`] | what becomes of a backup on other machines: pure |
//! | [`wire`] | what the command line, voters and workers say to each other |
//!
//! Deliberately elsewhere: where state and volumes come from, and where they go (`node::backup`).
//!
//! # Invariants
//!
//! - Nothing is parsed that the key has not vouched for, but for the frames of a file and a bucket's list of names.
//! - A root is written after all that it leads to, and removed before any of it.
//! - What cannot be read is never taken for empty: nothing is removed while a backup that stays cannot be followed.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

pub mod archive;
mod bucket;
mod error;
pub mod format;
#[doc(hidden)]
pub mod fuzz;
mod key;
mod object_store;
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
pub use retention::surplus;
pub use write::{Index, Writer};
