//! Previously built OS image, used as input for releases and offline bundles.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::sparse;

/// Lock file that [`crate::build`] writes next to an image. It lists the packages actually used.
pub const PACKAGES: &str = "packages.lock";

/// The files of an image.
#[derive(Clone, Debug)]
pub struct BuiltImage {
    /// The unified kernel image.
    pub uki: PathBuf,
    /// The raw disk.
    pub disk: PathBuf,
    /// Other files that the local QEMU cluster needs to boot the image.
    pub rest: Vec<PathBuf>,
}

impl BuiltImage {
    /// Copies the image files into a new directory, along with the signature and package list if they exist.
    pub(crate) fn copy_to(&self, folder: &Path) -> anyhow::Result<()> {
        fs::create_dir_all(folder).with_context(|| folder.display().to_string())?;
        let optional = [self.uki.with_extension("efi.sig"), self.uki.with_file_name(PACKAGES)];
        let existing = optional.iter().filter(|file| file.exists());
        let mut files = [&self.uki, &self.disk].into_iter().chain(&self.rest).chain(existing);
        files.try_for_each(|file| {
            sparse::copy(file, &folder.join(file.file_name().unwrap_or_default()))
        })
    }
}

/// Creates a directory atomically: `fill` populates a temporary directory, which is then renamed.
pub(crate) fn create_dir_atomically<T>(
    out: &Path,
    fill: impl FnOnce(&Path) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    anyhow::ensure!(!out.exists(), "{} exists already", out.display());
    let out = std::path::absolute(out)?;
    let parent = out.parent().context("the output path must end in a directory name")?;
    fs::create_dir_all(parent).with_context(|| parent.display().to_string())?;
    let work = tempfile::tempdir_in(parent)?;
    let folder = work.path().join("out");
    fs::create_dir(&folder)?;
    let result = fill(&folder)?;
    fs::rename(&folder, &out).with_context(|| out.display().to_string())?;
    Ok(result)
}
