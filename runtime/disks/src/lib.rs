//! The bytes of volumes, as far as a machine has to do with them: files on its disks, and folders of NFS servers.
//!
//! ```text
//!   a disk's ext4 ── a file, all of it reserved ── a loop device, direct I/O ──┬── an ext4 of its own
//!                                                                              └── nothing: a block volume
//! ```
//!
//! | module | job |
//! |---|---|
//! | [`Disks`] | makes, grows, copies and erases the files; opens and closes them |
//! | [`replicated`] | joins such files on several machines into one volume |
//! | [`nfs`] | mounts exports, and never waits long for their servers |
//!
//! Everything here blocks, and knows nothing of the cluster: what is to be made or erased, and why, is decided elsewhere.
//!
//! # Invariants
//!
//! - Every call may be repeated, also after the process was killed or the power cut in the middle of it, and then completes it.
//!   There is no record beside the files and what the kernel has.
//! - A file has its name only when it is whole and on the disk.
//! - A file has at most one loop device, so a file system is never mounted twice over.
//! - What a volume was promised is reserved, and all volumes together leave a part of each disk alone.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod disk;
mod error;
mod files;
mod locks;
mod loop_device;
mod mount;
pub mod nfs;
pub mod replicated;
mod sparse_copy;
mod staging;

pub use error::DiskError;
pub use files::{Disks, FileSpec, Layout};
pub use staging::thaw_all;
