//! Disk management: scans disks, selects the STATE partition, and creates, grows and mounts it. Also finds the EFI
//! system partition.
//!
//! - [`scan`] reads the disks.
//! - [`selection`] decides, as a pure function, which disk is safe to use, and [`state`] carries out the decision.
//! - [`gpt`] and [`ext4`] implement the on-disk formats.
//! - [`partition_table`] writes and erases partition tables.
//! - [`encryption`] handles an encrypted STATE: its header and dm-crypt.
//! - [`storage`] manages additional disks for pods.
//! - [`trim`] discards the free blocks of STATE and the data disks.
//! - [`media`] finds read-only file systems by label.

pub(crate) mod encryption;
pub(crate) mod ext4;
pub(crate) mod gpt;
mod ioctl;
pub(crate) mod media;
pub(crate) mod partition_table;
mod removable;
mod repair;
pub(crate) mod scan;
pub(crate) mod selection;
pub(crate) mod state;
pub(crate) mod storage;
pub(crate) mod trim;
