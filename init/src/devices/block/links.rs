//! The symlinks to block devices in `/dev`.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, symlink};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// These exist even while they are empty, because pods mount them.
const PERMANENT_DIRECTORIES: [&str; 7] = [
    "disk/by-id",
    "disk/by-label",
    "disk/by-partlabel",
    "disk/by-partuuid",
    "disk/by-path",
    "disk/by-uuid",
    "mapper",
];

/// The links that this process has created. As with udev, any other link stays unless a device needs its name.
pub(super) struct Links {
    dev: PathBuf,
    /// The targets, by path relative to `dev`.
    created: BTreeMap<String, PathBuf>,
}

impl Links {
    /// `inherited` are the links of an earlier process.
    pub(super) fn open(dev: &Path, inherited: Vec<String>) -> io::Result<Self> {
        PERMANENT_DIRECTORIES.iter().try_for_each(|name| fs::create_dir_all(dev.join(name)))?;
        let add_target = |link: String| fs::read_link(dev.join(&link)).ok().map(|to| (link, to));
        let created = inherited.into_iter().filter_map(add_target).collect();
        Ok(Self { dev: dev.to_owned(), created })
    }

    /// Replaces the created links. `nodes` has the node for each link, both relative to `/dev`. Continues after an
    /// error, and returns the first.
    pub(super) fn replace(&mut self, nodes: BTreeMap<String, String>) -> io::Result<()> {
        let to_target = |(link, node): (String, String)| {
            let to_dev = "../".repeat(link.matches('/').count());
            (link, Path::new(&to_dev).join(node))
        };
        let desired = nodes.into_iter().map(to_target).collect();
        let mut result = Ok(());
        for (link, target) in std::mem::replace(&mut self.created, desired) {
            if !self.created.contains_key(&link) {
                result = result.and(self.remove(&link, &target));
            }
        }
        for (link, target) in &self.created {
            result = result.and(create(&self.dev.join(link), target));
        }
        result
    }

    fn remove(&self, link: &str, target: &Path) -> io::Result<()> {
        let path = self.dev.join(link);
        if points_to(&path, target) {
            fs::remove_file(path)?;
        }
        let directory = link.rsplit_once('/').map(|(directory, _)| directory);
        if let Some(directory) = directory.filter(|name| !PERMANENT_DIRECTORIES.contains(name)) {
            // `vgcreate` refuses a name that exists in `/dev`. This fails while the group has other volumes.
            let _ = fs::remove_dir(self.dev.join(directory));
        }
        Ok(())
    }
}

fn points_to(link: &Path, target: &Path) -> bool {
    fs::read_link(link).is_ok_and(|current| current == target)
}

/// Creates a link, unless the path already leads to the device: libdevmapper creates nodes and links by itself.
fn create(link: &Path, target: &Path) -> io::Result<()> {
    let directory = link.parent().unwrap_or(link);
    let block_number = |path: &Path| {
        let metadata = fs::metadata(path).ok()?;
        metadata.file_type().is_block_device().then(|| metadata.rdev())
    };
    let is_same_device =
        || block_number(link).is_some_and(|it| Some(it) == block_number(&directory.join(target)));
    if points_to(link, target) || is_same_device() {
        return Ok(());
    }
    fs::create_dir_all(directory)?;
    if link.is_symlink() || block_number(link).is_some() {
        fs::remove_file(link)?;
    }
    match symlink(target, link) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && is_same_device() => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};

    use super::*;

    fn replace(links: &mut Links, nodes: &[(&str, &str)]) -> io::Result<()> {
        links.replace(
            nodes.iter().map(|(link, node)| (link.to_string(), node.to_string())).collect(),
        )
    }

    #[test]
    fn links_of_others_are_kept() -> io::Result<()> {
        let dev = tempfile::tempdir()?;
        let find_path = |name: &str| dev.path().join("mapper").join(name);
        let mut links = Links::open(dev.path(), Vec::new())?;
        let nodes = [("mapper/moved", "sda"), ("mapper/removed", "sdb"), ("mapper/taken", "sdc")];
        replace(&mut links, &nodes)?;
        fs::remove_file(find_path("taken"))?;
        for name in ["google-data", "taken"] {
            symlink("sdx", find_path(name))?;
        }
        replace(&mut links, &[("mapper/moved", "sdd")])?;
        let targets = ["moved", "removed", "taken", "google-data"]
            .map(|name| fs::read_link(find_path(name)).ok());
        assert_eq!(targets, [Some("../sdd".into()), None, Some("sdx".into()), Some("sdx".into())]);
        Ok(())
    }

    #[test]
    fn only_node_of_another_block_device_is_replaced() -> io::Result<()> {
        let dev = tempfile::tempdir()?;
        let mut links = Links::open(dev.path(), Vec::new())?;
        for (path, kind, minor) in [
            ("dm-0", FileType::BlockDevice, 0),
            ("mapper/same", FileType::BlockDevice, 0),
            ("mapper/stale", FileType::BlockDevice, 1),
            ("mapper/control", FileType::CharacterDevice, 0),
        ] {
            // Linux reserves this major number for local use.
            mknodat(CWD, dev.path().join(path), kind, Mode::empty(), makedev(60, minor))?;
        }
        let paths = ["mapper/control", "mapper/same", "mapper/stale"];
        let result = replace(&mut links, &paths.map(|path| (path, "dm-0")));
        assert_eq!(result.map_err(|error| error.kind()), Err(io::ErrorKind::AlreadyExists));
        assert_eq!(paths.map(|path| dev.path().join(path).is_symlink()), [false, false, true]);
        Ok(())
    }

    #[test]
    fn directory_of_a_volume_group_goes_with_its_last_link() -> io::Result<()> {
        let dev = tempfile::tempdir()?;
        let mut links = Links::open(dev.path(), Vec::new())?;
        replace(&mut links, &[("vg/a", "dm-0"), ("mapper/vg-a", "dm-0")])?;
        assert_eq!(fs::read_link(dev.path().join("vg/a"))?, Path::new("../dm-0"));
        replace(&mut links, &[])?;
        assert!(!dev.path().join("vg").exists() && dev.path().join("mapper").exists());
        Ok(())
    }
}
