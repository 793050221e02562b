//! Path resolution in the tree that overlayfs would show for the layer being unpacked and its lower layers.
//!
//! Symbolic links are resolved here, as in a chroot. The kernel is only given paths whose parents are known to be
//! directories.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::io::Errno;

/// The overlayfs attribute of a directory that hides the same directory in lower layers.
pub(super) const OPAQUE: &str = "trusted.overlay.opaque";

/// The maximum number of symbolic links that Linux follows in one path.
const LINKS_MAX: usize = 40;

/// `PATH_MAX` of Linux.
const PATH_BYTES_MAX: usize = 4096;

/// A read-only view of a stack of layers.
pub(super) struct MergedView {
    /// The layer directories, top first. Index 0 is the layer being unpacked.
    roots: Vec<PathBuf>,
    /// Whether any lookup so far could have had a different result with different lower layers.
    pub(super) depends_on_lower: bool,
    /// The paths of the lower layers' files that have several names, by inode. Filled on first use.
    linked: Option<BTreeMap<u64, Vec<PathBuf>>>,
}

/// A path in the merged tree, which need not exist.
pub(super) struct Node {
    /// The path relative to the root. None of its parents is a symbolic link.
    pub(super) path: PathBuf,
    /// The file that is visible at this path, if any.
    pub(super) file: Option<VisibleFile>,
    /// For a directory, the layers that contribute entries to it.
    layers: Vec<usize>,
}

/// The topmost file at a path.
pub(super) struct VisibleFile {
    pub(super) host_path: PathBuf,
    pub(super) metadata: Metadata,
    pub(super) is_lower: bool,
}

/// Lists the files that have several names, by inode, with paths relative to their layer.
fn index_hard_links(layers: &[PathBuf]) -> io::Result<BTreeMap<u64, Vec<PathBuf>>> {
    let mut linked = BTreeMap::<u64, Vec<PathBuf>>::new();
    let mut pending: Vec<_> = layers.iter().map(|layer| (layer, PathBuf::new())).collect();
    while let Some((layer, directory)) = pending.pop() {
        for entry in layer.join(&directory).read_dir()? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            let path = directory.join(entry.file_name());
            if metadata.is_dir() {
                pending.push((layer, path));
            } else if metadata.nlink() > 1 {
                linked.entry(metadata.ino()).or_default().push(path);
            }
        }
    }
    Ok(linked)
}

impl MergedView {
    pub(super) fn new(upper: &Path, lower: &[PathBuf]) -> Self {
        Self { roots: [&[upper.to_owned()], lower].concat(), depends_on_lower: false, linked: None }
    }

    /// Returns the paths at which a hard-linked file of a lower layer is still visible in the merged view.
    pub(super) fn find_lower_names(&mut self, file: &VisibleFile) -> io::Result<Vec<PathBuf>> {
        if file.metadata.nlink() == 1 {
            return Ok(Vec::new());
        }
        if self.linked.is_none() {
            self.linked = Some(index_hard_links(&self.roots[1..])?);
        }
        let inode = file.metadata.ino();
        let mut paths =
            self.linked.as_mut().and_then(|linked| linked.remove(&inode)).unwrap_or_default();
        let mut visible_paths = Vec::new();
        while let Some(path) = paths.pop() {
            // Look up the path component by component: an upper layer may hide or replace it.
            let mut node = None;
            for name in &path {
                node = Some(self.child(node.as_ref(), name)?);
            }
            if node
                .and_then(|node| node.file)
                .is_some_and(|topmost| topmost.metadata.ino() == inode)
            {
                visible_paths.push(path);
            }
        }
        Ok(visible_paths)
    }

    /// Follows all symbolic links in `path`. Returns one node for each component of the result, and so none for the
    /// root.
    pub(super) fn resolve(&mut self, path: &Path) -> io::Result<Vec<Node>> {
        let mut pending: Vec<OsString> = path.iter().rev().map(OsStr::to_owned).collect();
        let mut nodes = Vec::new();
        let mut links = 0;
        while let Some(name) = pending.pop() {
            match name.as_encoded_bytes() {
                b"." => {}
                b"/" => nodes.clear(),
                b".." => drop(nodes.pop()),
                _ => match self.child(nodes.last(), &name)? {
                    Node { file: Some(link), .. } if link.metadata.is_symlink() => {
                        links += 1;
                        if links > LINKS_MAX {
                            return Err(Errno::LOOP.into());
                        }
                        let target = fs::read_link(link.host_path)?;
                        pending.extend(target.iter().rev().map(OsStr::to_owned));
                    }
                    node => nodes.push(node),
                },
            }
        }
        Ok(nodes)
    }

    /// Looks up one name in `parent`, or in the root, without following a symbolic link. As in overlayfs, the topmost
    /// entry wins, and directories merge down to the first that is opaque.
    pub(super) fn child(&mut self, parent: Option<&Node>, name: &OsStr) -> io::Result<Node> {
        let (path, layers) = match parent {
            Some(parent) => (parent.path.join(name), parent.layers.clone()),
            None => (name.into(), (0..self.roots.len()).collect()),
        };
        if path.as_os_str().len() >= PATH_BYTES_MAX {
            return Err(Errno::NAMETOOLONG.into());
        }
        let mut node = Node { path, file: None, layers: Vec::new() };
        for layer in layers {
            let host_path = self.roots[layer].join(&node.path);
            let metadata = match fs::symlink_metadata(&host_path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                metadata => metadata?,
            };
            // Whiteouts are the only devices in a layer.
            if metadata.file_type().is_char_device() {
                break;
            }
            let hides_lower = !metadata.is_dir() || is_opaque(&host_path);
            if metadata.is_dir() {
                node.layers.push(layer);
            }
            node.file.get_or_insert(VisibleFile { host_path, metadata, is_lower: layer > 0 });
            if hides_lower {
                break;
            }
        }
        self.depends_on_lower |= node.file.as_ref().is_none_or(|file| file.is_lower);
        Ok(node)
    }

    /// The names in the root directories of the lower layers, with duplicates.
    pub(super) fn lower_names(&mut self) -> io::Result<Vec<OsString>> {
        self.depends_on_lower = true;
        let mut names = Vec::new();
        for root in self.roots.iter().skip(1) {
            for entry in fs::read_dir(root)? {
                names.push(entry?.file_name());
            }
        }
        Ok(names)
    }
}

pub(super) fn is_opaque(directory: &Path) -> bool {
    rustix::fs::lgetxattr(directory, OPAQUE, &mut [0_u8; 8][..]).is_ok()
}
