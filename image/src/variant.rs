//! How one image may differ from another of the same version.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use crate::lock::Role;
use crate::secure_boot::Signer;
use crate::uki::CMDLINE;

/// What an image runs on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Hardware {
    /// Virtual machines: small.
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

    /// The size of the EFI system partition: two images and a third while it is written, with room for firmware on metal.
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
    /// What it runs on.
    pub hardware: Hardware,
    /// A folder as `/lib/firmware`, with what the machines' cards ask for.
    pub firmware: Option<PathBuf>,
    /// More modules of the kernel's package.
    pub modules: Vec<String>,
    /// Where a machine without a config fetches one.
    pub config_url: Option<String>,
    /// Who signs it for Secure Boot and for TPMs.
    pub signer: Option<Signer>,
    /// Whether the boot manager gives the signer's keys to firmware that has none, without being asked.
    pub enrols: bool,
}

impl Variant {
    pub(crate) fn command_line(&self) -> anyhow::Result<String> {
        let Some(url) = &self.config_url else { return Ok(CMDLINE.to_owned()) };
        let is_url = url.starts_with("https://") || url.starts_with("http://");
        let is_word = url.chars().all(|c| c.is_ascii_graphic() && c != '"');
        ensure!(is_url && is_word, "{url:?} is no URL for the kernel's command line");
        Ok(format!("{CMDLINE} {}={url}", podium_init::maintenance::CONFIG_URL))
    }

    /// The files of [`Variant::firmware`], by their paths in it.
    pub(crate) fn firmware_files(&self) -> anyhow::Result<BTreeMap<String, Vec<u8>>> {
        let mut files = BTreeMap::new();
        self.firmware.iter().try_for_each(|folder| gather(folder, "", &mut files))?;
        Ok(files)
    }
}

/// Links are followed: much firmware is known by several names.
fn gather(folder: &Path, at: &str, files: &mut BTreeMap<String, Vec<u8>>) -> anyhow::Result<()> {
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
