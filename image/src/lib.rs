//! OS image builder. Produces a unified kernel image (UKI), its kernel and initramfs as separate files, and a bootable
//! disk image.
//!
//! ```text
//! Debian packages ──lock──► fetch ──► deb ──► kernel, modules, stub, boot manager, certificates
//! init, node, shim (static programs) ──► initramfs ──► uki ──► disk (ESP with systemd-boot and the UKI, STATE) ──► export
//! ```
//!
//! [`build`] is reproducible: the same binaries, locked packages and version produce the same bytes, regardless of
//! directory, time or user. The exception is the signing time in an image signed for Secure Boot. The build needs no
//! root, loop device or host tool, and this crate never boots an image. [`publish`] turns built images into a release,
//! and [`bundle`] creates a directory for air-gapped sites.
//!
//! On-disk formats that other components rely on (initramfs paths, partition names and types, the module index and the
//! ext4 template) are documented in the modules that write them. The image manifest and boot slot names are shared with
//! `podium-init`.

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
pub mod extension;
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
mod bios;
mod checksums;
mod file_systems;
mod firmware;
mod graphics;
mod host_tools;
mod microcode;
mod pin;
mod sparse;
mod variant;

pub use assemble::{Artifacts, BuildOptions, build, checksum};
pub use graphics::GpuVendor;
pub use microcode::CpuVendor;
pub use pin::{check_lock, pin};
pub use variant::{Hardware, Variant};
