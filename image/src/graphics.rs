//! GPU drivers and their firmware, for pods that use a render node.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Result, ensure};

use crate::deb::{self, Tree};
use crate::firmware;
use crate::lock::Role;

/// The firmware stays in memory. Higher levels take minutes and save little.
const ZSTD_LEVEL: i32 = 12;

/// A GPU vendor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GpuVendor {
    Intel,
    Amd,
}

impl GpuVendor {
    pub(crate) fn role(self) -> Role {
        match self {
            Self::Intel => Role::IntelGraphics,
            Self::Amd => Role::AmdGraphics,
        }
    }

    pub(crate) fn modules(self) -> &'static [&'static str] {
        match self {
            // Recent GPUs authenticate their media firmware through the management engine interface.
            Self::Intel => &["i915", "xe", "mei-me", "mei-gsc", "mei_gsc_proxy", "mei_pxp"],
            Self::Amd => &["amdgpu"],
        }
    }

    /// Returns the firmware that the vendor's drivers name, and its licence, by path in the root file system.
    pub(crate) fn extract_firmware(
        self,
        package: &[u8],
        names_by_module: &BTreeMap<String, Vec<String>>,
    ) -> Result<Tree> {
        let name = self.role().series();
        // The package has symlinks, which only a file system resolves.
        let root = tempfile::tempdir()?;
        deb::extract(package, root.path())?;
        let mut wanted = names_by_module.clone();
        wanted.retain(|module, _| self.modules().contains(&module.as_str()));
        let selected =
            firmware::select(&root.path().join("usr/lib/firmware"), &wanted, &mut Vec::new())?;
        ensure!(!selected.is_empty(), "{name} has no file that its drivers name");
        let licence = format!("usr/share/doc/{name}/copyright");
        let licence_text = fs::read(root.path().join(&licence))?;
        let mut files = Tree::from([(licence, licence_text)]);
        for (path, bytes) in selected {
            let compressed = zstd::bulk::compress(&bytes, ZSTD_LEVEL)?;
            files.insert(format!("lib/firmware/{path}.zst"), compressed);
        }
        Ok(files)
    }
}
