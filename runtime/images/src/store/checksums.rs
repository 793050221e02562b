//! Integrity checks of unpacked layers, on first use by each process.
//!
//! The diff ID covers an archive that is not kept, so each layer directory has its own checksum of names, types, modes,
//! owners, extended attributes and contents. It detects accidental corruption. An attacker with disk access could
//! rewrite the checksum too; encrypting STATE prevents that.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use podium_std_ext::MutexExt as _;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use sha2::{Digest as _, Sha256};

use super::{ASIDE, Store, StoreError, read_record};
use crate::reference::Digest;

/// The kernel's limit for an extended attribute's value and for the list of names (xattr(7)).
pub(crate) const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;
/// The errors that indicate corruption. Others may be transient and do not discard a layer.
const DAMAGE: &[Errno] = &[
    Errno::IO,
    #[cfg(target_os = "linux")]
    Errno::UCLEAN,
    Errno::BADMSG,
];

/// Whether this process has verified each layer. A layer's lock is held during verification, so that it runs only once.
#[derive(Debug, Default)]
pub(super) struct VerifiedLayers(Mutex<BTreeMap<Digest, Arc<Mutex<bool>>>>);

impl VerifiedLayers {
    fn get(&self, diff_id: &Digest) -> Arc<Mutex<bool>> {
        let mut all = self.0.lock_unpoisoned();
        Arc::clone(all.entry(diff_id.clone()).or_default())
    }

    /// Keeps only the layers for which `stays` is true.
    pub(super) fn retain(&self, stays: impl Fn(&Digest) -> bool) {
        self.0.lock_unpoisoned().retain(|layer, _| stays(layer));
    }
}

impl Store {
    /// Checksums a synced, unpacked layer and renames it into place, unless it is already stored. Blocks.
    pub(crate) fn adopt_layer(&self, unpacked: &Path, diff_id: &Digest) -> Result<(), StoreError> {
        let path = self.layer(diff_id);
        let state = self.verified.get(diff_id);
        let mut is_verified = state.lock_unpoisoned();
        if path.is_dir() {
            return Ok(());
        }
        let checksum = checksum_tree(unpacked).map_err(StoreError::from_io("read", unpacked))?;
        self.put_record(&self.sum_file(diff_id), &checksum)?;
        fs::rename(unpacked, &path).map_err(StoreError::from_io("store the layer", &path))?;
        *is_verified = true;
        super::sync_folder(&self.root.join("layers"))
    }

    /// Whether the layer is stored and intact. A corrupt layer is removed. Blocks.
    pub(crate) fn is_intact(&self, diff_id: &Digest) -> Result<bool, StoreError> {
        let path = self.layer(diff_id);
        let state = self.verified.get(diff_id);
        let mut is_verified = state.lock_unpoisoned();
        if *is_verified || !path.is_dir() {
            return Ok(path.is_dir());
        }
        let sum_file = self.sum_file(diff_id);
        *is_verified = match checksum_tree(&path) {
            Ok(checksum) if sum_file.exists() => read_record(&sum_file) == Some(checksum),
            // An older version unpacked the layer without a checksum, so record its current one. A full disk must not
            // keep pods from starting.
            Ok(checksum) => {
                let _ = self.put_record(&sum_file, &checksum);
                true
            }
            Err(error)
                if Errno::from_io_error(&error).is_some_and(|errno| DAMAGE.contains(&errno)) =>
            {
                false
            }
            Err(error) => return Err(StoreError::from_io("read", &path)(error)),
        };
        if !*is_verified {
            tracing::warn!(layer = %diff_id, "layer checksum mismatch; the layer must be pulled again");
            fs::rename(&path, self.temporary(ASIDE))
                .map_err(StoreError::from_io("delete", &path))?;
        }
        Ok(*is_verified)
    }

    /// Whether all these layers are stored and intact.
    pub(crate) fn are_intact(&self, diff_ids: &[Digest]) -> Result<bool, StoreError> {
        diff_ids.iter().try_fold(true, |all, diff_id| Ok(self.is_intact(diff_id)? && all))
    }

    fn sum_file(&self, diff_id: &Digest) -> PathBuf {
        self.root.join("sums").join(diff_id.hex())
    }
}

/// Checksums a tree without following symlinks. Times are omitted, because unlisted directories get the time of
/// unpacking.
fn checksum_tree(root: &Path) -> io::Result<Digest> {
    let mut hash = Sha256::new();
    let mut buffer = vec![0; ATTRIBUTE_BYTES_MAX];
    let mut pending = vec![PathBuf::new()];
    let mut hashes_by_inode = BTreeMap::new();
    while let Some(relative) = pending.pop() {
        let path = root.join(&relative);
        let metadata = fs::symlink_metadata(&path)?;
        add_field(&mut hash, relative.as_os_str().as_bytes());
        for number in
            [metadata.mode().into(), metadata.uid().into(), metadata.gid().into(), metadata.rdev()]
        {
            hash.update(u64::to_le_bytes(number));
        }
        add_attributes(&mut hash, &path, &mut buffer)?;
        if metadata.is_dir() {
            let names = fs::read_dir(&path)?.map(|entry| Ok(relative.join(entry?.file_name())));
            let mut names = names.collect::<io::Result<Vec<_>>>()?;
            names.sort_unstable();
            pending.extend(names);
        } else if metadata.is_symlink() {
            add_field(&mut hash, fs::read_link(&path)?.as_os_str().as_bytes());
        } else if metadata.is_file() {
            // Read a hard-linked file only once: busybox has hundreds of links, and links do not count towards any size
            // limit.
            let contents = match hashes_by_inode.get(&metadata.ino()) {
                Some(cached) => *cached,
                None => hash_contents(&path, metadata.len(), &mut buffer)?,
            };
            if metadata.nlink() > 1 {
                hashes_by_inode.insert(metadata.ino(), contents);
            }
            hash.update(contents);
        }
    }
    Ok(Digest::from_bytes(&hash.finalize()))
}

/// Hashes a file's data. Holes are hashed by position and not read: a small layer can hold a sparse file of terabytes.
fn hash_contents(path: &Path, size: u64, buffer: &mut [u8]) -> io::Result<[u8; 32]> {
    let mut hash = Sha256::new();
    let file = File::open(path)?;
    let mut offset = 0;
    while offset < size {
        let hole = seek(&file, SeekFrom::Hole(offset))?;
        seek(&file, SeekFrom::Start(offset))?;
        let mut data = (&file).take(hole.saturating_sub(offset));
        while let length @ 1.. = data.read(buffer)? {
            hash.update(buffer.get(..length).unwrap_or_default());
        }
        if hole >= size {
            break;
        }
        offset = match seek(&file, SeekFrom::Data(hole)) {
            Err(Errno::NXIO) => size,
            next => next?,
        };
        hash.update(hole.to_le_bytes());
        hash.update(offset.to_le_bytes());
    }
    Ok(hash.finalize().into())
}

fn add_attributes(hash: &mut Sha256, path: &Path, buffer: &mut [u8]) -> io::Result<()> {
    let length = rustix::fs::llistxattr(path, &mut *buffer)?;
    let listed = buffer.get(..length).unwrap_or_default().split(|byte| *byte == 0);
    let mut names: Vec<Vec<u8>> =
        listed.filter(|name| !name.is_empty()).map(<[u8]>::to_vec).collect();
    names.sort_unstable();
    hash.update((names.len() as u64).to_le_bytes());
    for name in names {
        let length = rustix::fs::lgetxattr(path, name.as_slice(), &mut *buffer)?;
        add_field(hash, &name);
        add_field(hash, buffer.get(..length).unwrap_or_default());
    }
    Ok(())
}

/// Hashes a length-prefixed field, so that field boundaries are unambiguous.
fn add_field(hash: &mut Sha256, field: &[u8]) {
    hash.update((field.len() as u64).to_le_bytes());
    hash.update(field);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes that this thread has read.
    fn read_bytes() -> usize {
        let counts = fs::read_to_string("/proc/thread-self/io").unwrap();
        counts.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
    }

    #[test]
    fn hard_linked_file_is_read_once() {
        const FILE_BYTES: usize = 1 << 20;
        let layer = tempfile::tempdir().unwrap();
        let (program, applet) = (layer.path().join("busybox"), layer.path().join("7"));
        fs::write(&program, vec![1; FILE_BYTES]).unwrap();
        for number in 0..20 {
            fs::hard_link(&program, layer.path().join(number.to_string())).unwrap();
        }
        let before = read_bytes();
        let whole = checksum_tree(layer.path()).unwrap();
        assert!(read_bytes() - before < 2 * FILE_BYTES);
        fs::remove_file(&applet).unwrap();
        fs::write(&applet, vec![2; FILE_BYTES]).unwrap();
        assert_ne!(checksum_tree(layer.path()).unwrap(), whole);
    }
}
