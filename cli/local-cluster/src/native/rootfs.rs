//! The root file system of native machines: an image's initramfs without modules and firmware, unpacked once and shared
//! read-only.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Component, Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use podium_image::cpio::{Node, Tree};
use podium_init::native;

use super::try_lock;
use crate::boot::OsImage;

#[derive(Debug)]
pub(super) struct Rootfs {
    pub(super) path: PathBuf,
    /// A shared lock, which keeps other processes from pruning the directory.
    _in_use: File,
}

impl Rootfs {
    /// Finds the image in `cache`. Otherwise unpacks it, in place of the images that no cluster uses.
    pub(super) fn unpack(image: &OsImage, cache: &Path) -> anyhow::Result<Self> {
        let initramfs = image.initramfs();
        let context = || format!("unpack {} into {}", initramfs.display(), cache.display());
        let archive = fs::read(&initramfs).with_context(context)?;
        let rootfs = Self::cached(&archive, cache).with_context(context)?;
        let init = rootfs.path.join("init");
        let probe = Command::new(&init).arg(native::PROBE_ARGUMENT).output();
        ensure!(
            probe.with_context(|| format!("run {}", init.display()))?.status.success(),
            "{} predates the native provider; use a newer image or --provider qemu",
            initramfs.display()
        );
        Ok(rootfs)
    }

    /// Returns the unpacked initramfs `archive` from `cache`. If it is missing, removes the unused entries and unpacks
    /// it. A shared lock marks an entry as in use.
    fn cached(archive: &[u8], cache: &Path) -> anyhow::Result<Self> {
        let digest = ring::digest::digest(&ring::digest::SHA256, archive);
        let name = hex::encode(&digest.as_ref()[..16]);
        let path = cache.join(name);
        fs::create_dir_all(cache)?;
        let exclusive = File::open(cache)?;
        exclusive.lock()?;
        if !path.exists() {
            for entry in fs::read_dir(cache)? {
                let old = entry?.path();
                if try_lock(&old)?.is_some() {
                    fs::remove_dir_all(old)?;
                }
            }
            let partial = cache.join("partial");
            write_tree(podium_image::initramfs::unpack(archive)?, &partial)?;
            fs::rename(partial, &path)?;
        }
        let in_use = File::open(&path)?;
        in_use.lock_shared()?;
        Ok(Self { path, _in_use: in_use })
    }
}

fn write_tree(mut tree: Tree, root: &Path) -> anyhow::Result<()> {
    tree.retain(|name, _| !name.starts_with("lib/modules") && !name.starts_with("lib/firmware"));
    for directory in ["", native::DIRECTORY.trim_start_matches('/')] {
        tree.insert(directory.to_owned(), Node::Folder(0o755));
    }
    for (name, node) in &tree {
        let parent = name.rsplit_once('/').map_or("", |(parent, _)| parent);
        ensure!(
            Path::new(name).components().all(|part| matches!(part, Component::Normal(_)))
                && matches!(tree.get(parent), Some(Node::Folder(_))),
            "the entry {name:?} is not inside a directory of the archive"
        );
        let path = root.join(name);
        let set_mode = |mode: u32| fs::set_permissions(&path, Permissions::from_mode(mode & 0o755));
        match node {
            Node::Folder(mode) => fs::create_dir(&path).and_then(|()| set_mode(*mode))?,
            Node::File(mode, bytes) => fs::write(&path, bytes).and_then(|()| set_mode(*mode))?,
            Node::Link(target) => symlink(target, &path)?,
            Node::Device(..) => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn archive(file: &str) -> Vec<u8> {
        let tree = Tree::from([
            ("link".to_owned(), Node::Link("..".to_owned())),
            (file.to_owned(), Node::File(0o644, Vec::new())),
        ]);
        zstd::encode_all(&podium_image::cpio::write(&tree)[..], 1).unwrap()
    }

    #[test]
    fn cache_prunes_only_unused_images() {
        let cache = tempfile::tempdir().unwrap();
        let unpack = |file| Rootfs::cached(&archive(file), cache.path()).unwrap();
        let used = unpack("a");
        let unused = unpack("b").path;
        assert!(unpack("c").path.join("c").exists());
        assert!(used.path.join("a").exists() && !unused.exists());
    }

    #[test]
    fn entries_outside_the_root_are_rejected() {
        let cache = tempfile::tempdir().unwrap();
        for file in ["../outside", "link/outside"] {
            assert!(Rootfs::cached(&archive(file), cache.path()).is_err());
            assert!(!cache.path().join("outside").exists());
        }
    }
}
