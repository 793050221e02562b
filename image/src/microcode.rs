//! Early CPU microcode: an uncompressed cpio archive in front of the initramfs (Linux's
//! `Documentation/arch/x86/microcode.rst`).

use anyhow::{Context as _, Result, ensure};

use crate::bytes;
use crate::cpio::{self, Node};
use crate::deb::{self, Tree};
use crate::lock::Role;

/// A vendor of x86 CPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CpuVendor {
    Intel,
    Amd,
}

impl CpuVendor {
    pub(crate) fn role(self) -> Role {
        match self {
            Self::Intel => Role::IntelMicrocode,
            Self::Amd => Role::AmdMicrocode,
        }
    }
}

const INTEL: &str = "kernel/x86/microcode/GenuineIntel.bin";
const AMD: &str = "kernel/x86/microcode/AuthenticAMD.bin";

/// The microcode of an image.
#[derive(Debug, Default)]
pub(crate) struct Microcode {
    updates: Tree,
    /// Files for the root file system.
    pub(crate) files: Tree,
}

impl Microcode {
    /// Adds the updates in a vendor's Debian package.
    pub(crate) fn add(&mut self, vendor: CpuVendor, package: &[u8]) -> Result<()> {
        let is_licence = |path: &str| path.ends_with("/copyright") || path.ends_with("/license");
        let is_update = |path: &str| {
            path.contains("/intel-ucode/") || path.contains("/amd-ucode/") && path.ends_with(".bin")
        };
        let mut files = deb::files(package, |path| is_licence(path) || is_update(path))?.files;
        // Both licences permit redistribution only together with their text.
        self.files.extend(files.extract_if(.., |path, _| is_licence(path)));
        let (path, updates) = match vendor {
            CpuVendor::Intel => (INTEL, distinct_intel_updates(&files)?),
            CpuVendor::Amd => (AMD, files.into_values().collect::<Vec<_>>().concat()),
        };
        ensure!(!updates.is_empty(), "{} contains no microcode", vendor.role().series());
        self.updates.insert(path.to_owned(), updates);
        // The kernel also unpacks the early archive into memory. An empty file of the same name frees that copy.
        self.files.insert(path.to_owned(), Vec::new());
        Ok(())
    }

    /// Returns the early archive, which is empty if there are no updates.
    pub(crate) fn archive(&self) -> Vec<u8> {
        if self.updates.is_empty() {
            return Vec::new();
        }
        let folders = ["kernel", "kernel/x86", "kernel/x86/microcode"];
        let mut tree: cpio::Tree =
            folders.map(|path| (path.to_owned(), Node::Folder(0o755))).into();
        let files = self.updates.iter();
        tree.extend(files.map(|(path, bytes)| (path.clone(), Node::File(0o644, bytes.clone()))));
        // Intel CPUs read an update in place, at a multiple of 16 bytes. The length of an earlier entry's name provides
        // the padding.
        let padding = |length| (format!("kernel/{}", "_".repeat(length)), Node::Folder(0o755));
        let is_aligned = |length: &usize| {
            let mut head = tree.clone();
            head.extend([padding(*length), (INTEL.to_owned(), Node::File(0o644, Vec::new()))]);
            let head = cpio::write(&head);
            let name = head.windows(INTEL.len()).rposition(|bytes| bytes == INTEL.as_bytes());
            name.is_some_and(|offset| bytes::align(offset + INTEL.len() + 1, 4).is_multiple_of(16))
        };
        let length = [4, 8, 12, 16].into_iter().find(is_aligned);
        tree.extend(length.map(padding));
        cpio::write(&tree)
    }
}

/// Concatenates the updates. An update for several CPU models is in the file of each, which would add megabytes.
fn distinct_intel_updates(files: &Tree) -> Result<Vec<u8>> {
    let mut updates = Vec::new();
    for (path, file) in files {
        let mut rest = file.as_slice();
        while !rest.is_empty() {
            // The header's total size; 0 in the oldest format.
            let size = bytes::u32_le(rest, 32).ok().map(|size| if size == 0 { 2048 } else { size });
            let split = size.and_then(|size| rest.split_at_checked(size as usize));
            let (update, later) = split.with_context(|| format!("{path} is truncated"))?;
            if !updates.contains(&update) {
                updates.push(update);
            }
            rest = later;
        }
    }
    Ok(updates.concat())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::initramfs::{self, CompressionLevel};

    fn update(fill: u8) -> Vec<u8> {
        [&[fill; 32][..], &1024_u32.to_le_bytes(), &[fill; 988]].concat()
    }

    #[test]
    fn early_archive_has_distinct_aligned_updates_and_precedes_the_root() {
        let both = [update(1), update(2)].concat();
        let intel = deb::tests::package(&[
            ("lib/firmware/intel-ucode/06-01-01", &both),
            ("lib/firmware/intel-ucode/06-01-02.initramfs", &update(2)),
            ("usr/share/doc/intel-microcode/copyright", b"licence"),
        ]);
        for amd_bytes in [4, 8, 12, 16] {
            let mut microcode = Microcode::default();
            let amd = [("lib/firmware/amd-ucode/a.bin", &[9; 16][..amd_bytes])];
            microcode.add(CpuVendor::Amd, &deb::tests::package(&amd)).expect("added");
            microcode.add(CpuVendor::Intel, &intel).expect("added");
            let archive = microcode.archive();
            let offset = archive.windows(32).position(|it| it == [1; 32]).expect("uncompressed");
            assert_eq!(offset % 16, 0);
            assert_eq!(
                cpio::read(&archive).expect("valid")[INTEL],
                Node::File(0o644, both.clone())
            );
            assert_eq!(microcode.files["usr/share/doc/intel-microcode/copyright"], b"licence");

            let root: cpio::Tree = [("init".to_owned(), Node::File(0o755, vec![1]))].into();
            let packed = initramfs::pack(&root, CompressionLevel::Fast).expect("packed");
            assert_eq!(initramfs::unpack(&[archive, packed].concat()).expect("unpacked"), root);
        }
    }
}
