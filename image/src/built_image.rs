//! An image that was built before, as releases and bundles take it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::host_tools;

/// What [`crate::build`] leaves beside an image: the lock with the packages that it has really taken.
pub const PACKAGES: &str = "packages.lock";

/// The files of an image.
#[derive(Clone, Debug)]
pub struct BuiltImage {
    /// The unified kernel image.
    pub uki: PathBuf,
    /// The raw disk.
    pub disk: PathBuf,
    /// What else the rig needs to boot it.
    pub rest: Vec<PathBuf>,
}

impl BuiltImage {
    /// Copies them into a new folder, with the signature and the list of packages where there are such.
    pub(crate) fn copy_to(&self, folder: &Path) -> anyhow::Result<()> {
        fs::create_dir_all(folder).with_context(|| folder.display().to_string())?;
        let beside = [self.uki.with_extension("efi.sig"), self.uki.with_file_name(PACKAGES)];
        let beside = beside.iter().filter(|file| file.exists());
        let mut all = [&self.uki, &self.disk].into_iter().chain(&self.rest).chain(beside);
        all.try_for_each(|file| host_tools::copy_sparse(file, folder))
    }
}

/// Has `fill` make a folder that appears whole or not at all.
pub(crate) fn new_folder<T>(
    out: &Path,
    fill: impl FnOnce(&Path) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    anyhow::ensure!(!out.exists(), "{} exists already", out.display());
    let out = std::path::absolute(out)?;
    let parent = out.parent().context("the folder needs a name")?;
    fs::create_dir_all(parent).with_context(|| parent.display().to_string())?;
    let work = tempfile::tempdir_in(parent)?;
    let folder = work.path().join("out");
    fs::create_dir(&folder)?;
    let made = fill(&folder)?;
    fs::rename(&folder, &out).with_context(|| out.display().to_string())?;
    Ok(made)
}
