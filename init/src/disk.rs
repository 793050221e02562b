//! Disks: what is on them, which partition becomes STATE, and how it is made, grown and mounted.
//!
//! [`selection`] is the safety rule, a pure function of what was read; [`gpt`] and [`ext4`] are the formats; [`scan`]
//! reads the disks and [`state`] carries the decision out. The EFI system partition is found here too.
//!
//! | module | job |
//! |---|---|
//! | [`partition_table`] | writes partition tables, and takes them away |
//! | [`encryption`] | an encrypted STATE: its head, and dm-crypt behind it |
//! | [`storage`] | more disks, for pods |
//! | [`media`] | file systems that are known by their label, and only read |

pub(crate) mod encryption;
pub(crate) mod ext4;
pub(crate) mod gpt;
mod ioctl;
pub(crate) mod media;
pub(crate) mod partition_table;
pub(crate) mod scan;
pub(crate) mod selection;
pub(crate) mod state;
pub(crate) mod storage;
