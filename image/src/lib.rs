//! Builds the OS image: one UKI, its kernel and initramfs apart, and a disk image that boots it.
//!
//! ```text
//! Debian packages ──lock──► fetch ──► deb ──► kernel, modules, stub, boot manager, certificates
//! init, node, shim (static programs) ──► initramfs ──► uki ──► disk (ESP with systemd-boot and the UKI, STATE) ──► export
//! ```
//!
//! [`build`] is a function of its inputs: the same programs, the same locked packages and the same version give the
//! same bytes, in any folder, at any time, by any user. An image that is signed for Secure Boot has the
//! time of its signature in it. It needs no root and no loop device. Nothing here boots
//! anything: that is the rig's job. [`publish`] makes a release of images that are built, [`bundle`] a folder for places without internet.
//!
//! The on-disk facts that other programs rely on (file names in the initramfs, partition names and types, the format
//! of the module index and of the ext4 template) are documented where they are written. What an image says of itself, and the names of
//! slots, are shared with `podium-init`.

pub mod built_image;
pub mod bundle;
pub mod bytes;
pub mod cpio;
pub mod deb;
pub mod derive;
pub mod disk;
pub mod elf;
pub mod export;
pub mod ext4_template;
pub mod fetch;
pub mod initramfs;
pub mod lock;
pub mod modules;
pub mod os_release;
pub mod pe;
pub mod publish;
pub mod secure_boot;
pub mod sign;
pub mod uki;

mod assemble;
mod checksums;
mod host_tools;
mod variant;

pub use assemble::{Artifacts, BuildOptions, build, checksum, pin};
pub use fetch::FetchError;
pub use variant::{Hardware, Variant};
