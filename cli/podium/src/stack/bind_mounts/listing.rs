//! The files of a bind mount on this computer.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use podium_compose::BindMount;
use serde::{Deserialize, Serialize};

/// What changes with any edit of a file, and is known without reading it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stamp {
    pub(super) size_bytes: u64,
    mode: u32,
    /// The user and the group.
    owner: (u32, u32),
    inode: u64,
    /// The inode's change time in seconds and nanoseconds, which no tool can set back. A directory has none.
    changed: (i64, i64),
}

/// The entries by their paths below the mount. The mount itself has the empty path.
pub(super) type Listing = BTreeMap<PathBuf, Stamp>;

/// Lists a mount's directories, files and symbolic links. A missing path and an empty directory have none.
pub(super) fn read(mount: &BindMount) -> anyhow::Result<Listing> {
    let mut listing = Listing::new();
    if !mount.path.try_exists().with_context(|| describe_failure(&mount.path))? {
        return Ok(listing);
    }
    let root = fs::metadata(&mount.path)?;
    if !root.is_dir() {
        anyhow::ensure!(
            mount.is_file,
            "{} is a file now, but claim {} holds a directory; give the file another name",
            mount.portable,
            mount.claim
        );
        return Ok([(PathBuf::new(), Stamp::of(&root))].into());
    }
    // Docker creates a directory in place of a missing file.
    let mut pending = if mount.is_file { Vec::new() } else { vec![mount.path.clone()] };
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(&directory).with_context(|| describe_failure(&directory))? {
            let path = entry?.path();
            let metadata = fs::symlink_metadata(&path).with_context(|| describe_failure(&path))?;
            let is_skipped = mount.skipped.contains(&path);
            let is_special = !(metadata.is_dir() || metadata.is_file() || metadata.is_symlink());
            // The other skipped paths are needed as mount points.
            if is_special || (is_skipped && path.ends_with(".git")) {
                continue;
            }
            listing.insert(path.strip_prefix(&mount.path)?.to_owned(), Stamp::of(&metadata));
            if metadata.is_dir() && !is_skipped {
                pending.push(path);
            }
        }
    }
    if !listing.is_empty() {
        listing.insert(PathBuf::new(), Stamp::of(&root));
    }
    Ok(listing)
}

pub(super) fn describe_failure(path: &Path) -> String {
    format!(
        "cannot read {}; deploy as a user who may, such as root for the data that Docker has written",
        path.display()
    )
}

/// Returns a text that differs for other files, and for another volume, which may not have them.
pub(super) fn summarize(listing: &Listing, volume: &str) -> String {
    let mut hasher = blake3::Hasher::new();
    hasher.update(volume.as_bytes());
    for (
        path,
        Stamp { size_bytes, mode, owner: (user, group), changed: (seconds, nanoseconds), .. },
    ) in listing
    {
        hasher.update(path.as_os_str().as_bytes());
        hasher.update(
            format!("\0{size_bytes} {mode} {user} {group} {seconds} {nanoseconds}\0").as_bytes(),
        );
    }
    hasher.finalize().to_hex()[..32].to_owned()
}

impl Stamp {
    fn of(metadata: &Metadata) -> Self {
        let stamp = Self {
            mode: metadata.mode(),
            owner: (metadata.uid(), metadata.gid()),
            inode: metadata.ino(),
            ..Self::default()
        };
        if metadata.is_dir() {
            return stamp;
        }
        Self {
            size_bytes: metadata.len(),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
            ..stamp
        }
    }

    /// Returns a stamp that no file has, so that the file is read.
    pub(super) fn unknown(mode: u32) -> Self {
        Self { size_bytes: u64::MAX, mode, ..Self::default() }
    }

    pub(super) fn forget(&mut self) {
        *self = Self::unknown(self.mode);
    }

    pub(super) fn is_known(&self) -> bool {
        self.size_bytes != u64::MAX
    }

    /// Whether this file was last changed before `other` was. It then is no edit of that.
    pub(super) fn precedes(&self, other: &Self) -> bool {
        self.changed < other.changed
    }

    /// Whether `chmod` or `chown` has changed the entry. Another checkout has other owners and another umask, so only its
    /// executable bits count.
    pub(super) fn has_new_attributes(&self, before: &Self) -> bool {
        if before.is_known() && self.inode == before.inode {
            return (self.mode, self.owner) != (before.mode, before.owner);
        }
        (self.mode ^ before.mode) & 0o100 != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_precedes_only_a_known_later_one() {
        let at = |seconds| Stamp { changed: (seconds, 0), ..Stamp::default() };
        assert_eq!(
            [at(3), at(1), Stamp::unknown(0)].map(|other| at(2).precedes(&other)),
            [true, false, false]
        );
    }

    #[test]
    fn owner_counts_only_if_it_has_changed_in_place() {
        let before = Stamp { mode: 0o644, inode: 1, ..Stamp::default() };
        let checkout = Stamp { mode: 0o664, owner: (1000, 1000), inode: 2, ..before };
        let stamps = [checkout, Stamp { inode: 1, ..checkout }, Stamp { mode: 0o775, ..checkout }];
        assert_eq!(stamps.map(|stamp| stamp.has_new_attributes(&before)), [false, true, true]);
    }
}
