//! Node-side storage for the built-in volume drivers: volume files on local disks, and directories on NFS servers.
//!
//! ```text
//! disk (ext4) ── preallocated file ── loop device (direct I/O) ── snapshot origin ── ext4 or raw block volume
//! ```
//!
//! - [`Disks`] creates, expands, copies, deletes, opens and closes volume files.
//! - [`replicated`] combines files on several machines into one volume.
//! - [`nfs`] mounts exports, with a timeout, and runs the kernel's server for a shared volume.
//!
//! All calls block. This crate has no cluster state; callers decide what to create and delete.
//!
//! # Invariants
//!
//! - Every call is idempotent, and repeating it after a crash or power loss completes it. A copy-on-write snapshot ends
//!   with the process.
//! - A file gets its final name only when it is complete and synced.
//! - A file has at most one loop device, so a file system is never mounted twice.
//! - A volume's capacity is preallocated, and each disk has a reserve that volumes cannot use.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod capture;
mod disk;
mod error;
mod ext4_metadata;
mod files;
mod free_blocks;
mod image;
mod journal;
mod locks;
mod loop_device;
mod mapper;
mod mount;
pub mod nfs;
mod origin;
mod private_node;
mod repair;
pub mod replicated;
mod snapshot;
mod sparse_copy;
mod staging;
mod timestamps;

pub use capture::{Barrier, CaptureStep};
pub use error::DiskError;
pub use files::inventory::ListedVolume;
pub use files::{Checkpoint, Disks, FileSpec, Layout, Part};
pub use image::VolumeImage;
pub use origin::{ModuleLoader, SNAPSHOT_MODULES};
pub use repair::RepairReport;
pub use snapshot::remove_stale_snapshots;
pub use staging::thaw_all;
