//! OS image files on the host, located through the manifest that `podium image build` writes.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use podium_init::Architecture;
use podium_init::os_image::OsVersion;
use serde::{Deserialize, Serialize};

/// The manifest's file name.
pub const MANIFEST: &str = "image.json";

/// Boot method: UEFI or BIOS from a disk, as on bare metal, or QEMU's faster direct kernel boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Firmware {
    /// QEMU loads kernel and initramfs itself.
    Direct,
    /// UEFI firmware, systemd-boot and the UKI on the machine's first disk.
    Uefi,
    /// SeaBIOS, GRUB and the UKI on the machine's first disk. Only for amd64.
    Bios,
}

/// File names within an image directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// The unified kernel image.
    pub uki: String,
    pub kernel: String,
    pub initramfs: String,
    /// The raw disk image.
    pub disk: String,
    /// The kernel command line that the UKI carries.
    pub command_line: String,
}

impl Manifest {
    /// Writes the manifest into the image directory.
    pub fn write(&self, folder: &Path) -> anyhow::Result<()> {
        let path = folder.join(MANIFEST);
        std::fs::write(&path, serde_json::to_string_pretty(self)?)
            .with_context(|| path.display().to_string())
    }
}

/// An OS image directory on the host.
#[derive(Clone, Debug)]
pub struct OsImage {
    folder: PathBuf,
    manifest: Manifest,
}

impl OsImage {
    /// Opens the image in `folder` and checks that all its files exist.
    pub fn open(folder: &Path) -> anyhow::Result<Self> {
        let path = folder.join(MANIFEST);
        let text = std::fs::read_to_string(&path).with_context(|| {
            format!("cannot read {}: build an image with `podium image build`", path.display())
        })?;
        let manifest = serde_json::from_str(&text).with_context(|| path.display().to_string())?;
        let image = Self { folder: folder.canonicalize()?, manifest };
        for path in [image.uki(), image.kernel(), image.initramfs(), image.disk()] {
            ensure!(
                path.is_file(),
                "{} is missing: build it with `podium image build`",
                path.display()
            );
        }
        Ok(image)
    }

    #[must_use]
    pub fn kernel(&self) -> PathBuf {
        self.folder.join(&self.manifest.kernel)
    }

    #[must_use]
    pub fn initramfs(&self) -> PathBuf {
        self.folder.join(&self.manifest.initramfs)
    }

    /// The unified kernel image.
    #[must_use]
    pub fn uki(&self) -> PathBuf {
        self.folder.join(&self.manifest.uki)
    }

    /// Returns the hex SHA-256 digest of the unified kernel image.
    pub fn digest(&self) -> anyhow::Result<String> {
        let uki = std::fs::read(self.uki()).with_context(|| self.uki().display().to_string())?;
        let digest = ring::digest::digest(&ring::digest::SHA256, &uki);
        Ok(hex::encode(digest))
    }

    /// Returns the version recorded in the unified kernel image.
    pub fn version(&self) -> anyhow::Result<OsVersion> {
        let uki = std::fs::read(self.uki()).with_context(|| self.uki().display().to_string())?;
        Ok(podium_init::os_image::Manifest::read(&uki)?.version)
    }

    /// Returns the architecture in the PE header of the unified kernel image.
    pub fn architecture(&self) -> anyhow::Result<Architecture> {
        let uki = self.uki();
        let mut head = Vec::new();
        let read =
            std::fs::File::open(&uki).and_then(|file| file.take(4096).read_to_end(&mut head));
        read.with_context(|| uki.display().to_string())?;
        pe_architecture(&head)
            .with_context(|| format!("{} is not a UEFI program for amd64 or arm64", uki.display()))
    }

    /// The raw disk image.
    #[must_use]
    pub fn disk(&self) -> PathBuf {
        self.folder.join(&self.manifest.disk)
    }

    /// The kernel command line that the UKI carries.
    #[must_use]
    pub fn command_line(&self) -> &str {
        &self.manifest.command_line
    }
}

fn pe_architecture(head: &[u8]) -> Option<Architecture> {
    let signature_offset = u32::from_le_bytes(*head.get(0x3c..)?.first_chunk()?);
    let header = head.get(usize::try_from(signature_offset).ok()?..)?.strip_prefix(b"PE\0\0")?;
    Architecture::from_pe_machine(u16::from_le_bytes(*header.first_chunk()?))
}
