//! Library of Podium's init (PID 1): machine-level types and protocols shared with other components.
//!
//! - [`Architecture`]: the supported CPU architectures.
//! - [`config`]: the strictly validated YAML machine config.
//! - [`protocol`]: the control socket, through which `node` requests status, config, reboot and power-off.
//! - [`ca_discovery`]: token-based discovery of the cluster CA.
//! - [`ext4`]: file system creation from templates, for STATE and volumes.
//! - [`device_mapper`]: devices for STATE encryption and for holding I/O on [`replicated_volumes`].
//! - [`hardware`]: inventory of NICs, disks, character devices and CPU features.
//! - [`maintenance`]: the protocol for machines that have no config or cannot unlock their disk.
//! - [`sealing`]: key derivation for an encrypted STATE.
//! - [`heap`]: allocator tuning for `node`.
//! - [`host_files`]: the files and directories that add-ons expect on a node.
//! - [`hostname`]: the conversion of a name from DHCP to a valid node name.
//! - [`log_filter`]: the log filter of `node`, set on the kernel command line.
//! - [`native`]: machines that run in namespaces on a host's kernel.
//! - [`os_image`]: OS image metadata, readable without booting the image.
//! - [`slots`]: crash-safe A/B boot slots on the EFI system partition.
//! - [`flight_recorder`]: logs and shutdown causes of recent boots.
//! - [`stderr`]: console output that never fails or blocks.
//! - [`uevent`]: the kernel's hotplug events.
//!
//! Boot phases, disk handling and process supervision are in this crate's binary.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod architecture;
pub mod ca_discovery;
pub mod config;
#[cfg(target_os = "linux")]
pub mod device_mapper;
pub mod ext4;
#[cfg(target_os = "linux")]
pub mod flight_recorder;
pub mod hardware;
#[cfg(target_os = "linux")]
pub mod heap;
pub mod host_files;
pub mod hostname;
pub mod log_filter;
pub mod log_line;
pub mod maintenance;
pub mod native;
pub mod os_image;
pub mod protocol;
pub mod recovery;
pub mod replicated_volumes;
pub mod sealing;
pub mod slots;
pub mod stderr;
#[cfg(target_os = "linux")]
pub mod uevent;

pub use architecture::{Architecture, UnknownArchitecture};
