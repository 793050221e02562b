//! PID 1's library: what other programs need to know about the machine they run on.
//!
//! - [`config`]: the machine config, one YAML document, decoded strictly.
//! - [`protocol`]: the control socket by which `node` asks PID 1 for status, config, reboot and power-off.
//! - [`ca_discovery`]: how somebody who holds a cluster's token learns the cluster's authority.
//! - [`ext4`]: file systems from templates, for STATE and for volumes.
//! - [`device_mapper`]: its devices, for an encrypted STATE and for the gates of [`replicated_volumes`], the volumes that are on several machines.
//! - [`hardware`]: the machine's network cards, disks and processor, as the kernel shows them.
//! - [`maintenance`]: what is said to a machine that has no config, or cannot open its disk.
//! - [`sealing`]: what the keys of an encrypted STATE are made of.
//! - [`heap`]: how `node` keeps no more memory than it uses.
//! - [`log_filter`]: how the kernel's command line says what `node` logs.
//! - [`native`]: machines that run in namespaces on a host's kernel.
//! - [`os_image`]: what an image of the operating system says of itself, before it runs.
//! - [`slots`]: the versions on a machine's EFI system partition, and how they are written so that one always boots.
//! - [`flight_recorder`]: what a machine said in its last boots, and how each of them ended.
//! - [`stderr`]: console output that never fails or blocks.
//!
//! The program itself (boot phases, disks, supervision) is in the binary, next to this library.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod ca_discovery;
pub mod config;
pub mod device_mapper;
pub mod ext4;
pub mod flight_recorder;
pub mod hardware;
pub mod heap;
pub mod log_filter;
pub mod maintenance;
pub mod native;
pub mod os_image;
pub mod protocol;
pub mod recovery;
pub mod replicated_volumes;
pub mod sealing;
pub mod slots;
pub mod stderr;
