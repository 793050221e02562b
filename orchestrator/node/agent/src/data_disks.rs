//! The mount points of the machine's data disks. A path below one that is not mounted would be on the system disk, so
//! a pod would start there without its data.

use std::path::{Path, PathBuf};

use crate::is_mount_point;

/// The mount points of the disks in `machine.disks`.
#[derive(Debug, Clone, Default)]
pub struct DataDisks(pub Vec<PathBuf>);

impl DataDisks {
    /// Lists the mount points at which no disk is mounted.
    pub fn list_missing(&self) -> impl Iterator<Item = &Path> {
        self.0.iter().map(PathBuf::as_path).filter(|path| !is_mount_point(path).unwrap_or(false))
    }

    /// Returns the mount point of the missing disk that `path` is meant to be on, if there is one.
    pub(crate) fn find_missing(&self, path: &Path) -> Option<&Path> {
        self.list_missing().find(|mount_point| path.starts_with(mount_point))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_below_an_unmounted_disk_are_missing() {
        let parent = tempfile::tempdir().unwrap();
        let [absent, empty] = ["absent", "empty"].map(|name| parent.path().join(name));
        std::fs::create_dir(&empty).unwrap();
        let disks = DataDisks(vec![absent.clone(), empty.clone(), "/proc".into()]);
        assert_eq!(disks.find_missing(&absent.join("photos")), Some(absent.as_path()));
        assert_eq!(disks.find_missing(&empty), Some(empty.as_path()));
        for path in [parent.path(), &parent.path().join("absent-too"), Path::new("/proc/self")] {
            assert_eq!(disks.find_missing(path), None, "{path:?}");
        }
    }
}
