//! Image variants: build options that distinguish images of the same version.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use crate::lock::Role;
use crate::secure_boot::Signer;
use crate::uki::CMDLINE;

/// Target hardware of an image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Hardware {
    /// A small image for virtual machines.
    #[default]
    Cloud,
    /// Servers and mini PCs, and virtual machines too.
    Metal,
}

impl Hardware {
    pub(crate) fn kernel(self) -> Role {
        match self {
            Self::Cloud => Role::Kernel,
            Self::Metal => Role::MetalKernel,
        }
    }

    /// Size of the EFI system partition: two images plus a third being written, allowing for device firmware on bare metal.
    pub fn esp_bytes(self) -> u64 {
        match self {
            Self::Cloud => 128 << 20,
            Self::Metal => 256 << 20,
        }
    }
}

/// The default is the image that `make image` builds.
#[derive(Clone, Debug, Default)]
pub struct Variant {
    pub hardware: Hardware,
    /// A directory laid out like `/lib/firmware`, with the firmware that the machines' devices need.
    pub firmware: Option<PathBuf>,
    /// Additional modules from the kernel package.
    pub modules: Vec<String>,
    /// The files that describe the [extensions](crate::extension).
    pub extensions: Vec<PathBuf>,
    /// URL from which an unconfigured machine fetches its config.
    pub config_url: Option<String>,
    /// Key for the Secure Boot and TPM policy signatures.
    pub signer: Option<Signer>,
    /// Whether the boot manager automatically enrolls the signer's keys in firmware that has none.
    pub enrols: bool,
}

impl Variant {
    /// Returns the size of the EFI system partition. Extensions get as much space as bare-metal firmware.
    pub(crate) fn esp_bytes(&self) -> u64 {
        if self.extensions.is_empty() { self.hardware } else { Hardware::Metal }.esp_bytes()
    }

    pub(crate) fn command_line(&self) -> anyhow::Result<String> {
        let Some(url) = &self.config_url else { return Ok(CMDLINE.to_owned()) };
        let is_url = url.starts_with("https://") || url.starts_with("http://");
        let is_word = url.chars().all(|c| c.is_ascii_graphic() && c != '"');
        ensure!(
            is_url && is_word,
            "{url:?} is not an HTTP(S) URL that can be put on the kernel command line"
        );
        Ok(format!("{CMDLINE} {}={url}", podium_init::maintenance::CONFIG_URL))
    }

    /// Reads the files in [`Variant::firmware`], keyed by relative path.
    pub(crate) fn firmware_files(&self) -> anyhow::Result<BTreeMap<String, Vec<u8>>> {
        let mut files = BTreeMap::new();
        self.firmware.iter().try_for_each(|folder| gather(folder, "", &mut files))?;
        Ok(files)
    }
}

/// Reads a directory recursively. Follows symlinks, because many firmware files have several names.
pub(crate) fn gather(
    folder: &Path,
    at: &str,
    files: &mut BTreeMap<String, Vec<u8>>,
) -> anyhow::Result<()> {
    for entry in fs::read_dir(folder).with_context(|| folder.display().to_string())? {
        let entry = entry?;
        let (path, name) = (entry.path(), format!("{at}{}", entry.file_name().display()));
        if path.is_dir() {
            gather(&path, &format!("{name}/"), files)?;
        } else {
            files.insert(name, fs::read(&path).with_context(|| path.display().to_string())?);
        }
    }
    Ok(())
}
