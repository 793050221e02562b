//! Folders that a layer does not list, and so has from the layers below.
//!
//! An archive may hold `tmp/x` without `tmp`: the folder is then that of the layers below, with its mode and owner. But
//! overlayfs shows a folder as the topmost layer has it, and a layer is unpacked once for all images, whatever is below it
//! in each. So an image that needs it gets one more layer on top: nothing but folders, each as the highest layer that lists
//! it has it.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Timespec, Timestamps, XattrFlags};

use crate::reference::Digest;
use crate::store::{ATTRIBUTE_BYTES_MAX, Store, StoreError};

/// How overlayfs marks a folder that shows nothing of the layers below.
const OPAQUE: &str = "trusted.overlay.opaque";

/// One layer of an image.
struct Layer {
    root: PathBuf,
    implied: BTreeSet<PathBuf>,
}

/// The name of an image's own folders: the same for all images of these layers.
pub(crate) fn digest(diff_ids: &[Digest]) -> Digest {
    let chain: Vec<&str> = diff_ids.iter().map(Digest::as_str).collect();
    Digest::of(format!("folders of {}", chain.join(" ")).as_bytes())
}

/// Makes the layer `own` of folders for an image of these layers, bottom first, if it needs one. Blocks.
pub(crate) fn make_folders(
    store: &Store,
    diff_ids: &[Digest],
    own: &Digest,
) -> Result<bool, StoreError> {
    let mut layers = Vec::new();
    for diff_id in diff_ids.iter().rev() {
        layers.push(Layer { root: store.layer(diff_id), implied: store.implied(diff_id)? });
    }
    let implied: BTreeSet<&PathBuf> = layers.iter().flat_map(|layer| &layer.implied).collect();
    let inherited: Vec<&PathBuf> =
        implied.into_iter().filter(|path| is_inherited(&layers, path)).collect();
    if inherited.is_empty() {
        return Ok(false);
    }
    if store.has_whole(own)? {
        return Ok(true);
    }
    let target = store.unpacking()?;
    let result = make(&layers, &inherited, &target)
        .and_then(|()| fs::File::open(&target))
        .and_then(|folder| Ok(rustix::fs::syncfs(&folder)?))
        .map_err(StoreError::of("make the folders of", &target))
        .and_then(|()| store.adopt_layer(&target, own));
    let _ = fs::remove_dir_all(&target);
    result.map(|()| true)
}

/// What a layer says of a folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Word {
    /// It lists it.
    Listed,
    /// It only has something in it.
    Implied,
    /// Nothing.
    Silent,
    /// Nothing, and what is below does not show.
    Hidden,
}

/// Whether the topmost layer that has this folder does not list it, and one below does.
fn is_inherited(layers: &[Layer], path: &Path) -> bool {
    let top = layers.iter().map(|layer| word(layer, path)).find(|word| *word != Word::Silent);
    top == Some(Word::Implied) && listing(layers, path).is_some()
}

/// The highest layer that lists the folder, as far as the layers show.
fn listing<'a>(layers: &'a [Layer], path: &Path) -> Option<&'a Layer> {
    for layer in layers {
        match word(layer, path) {
            Word::Listed => return Some(layer),
            Word::Hidden => return None,
            Word::Implied if hides_below(layer, path) => return None,
            Word::Implied | Word::Silent => {}
        }
    }
    None
}

/// Follows no link: whatever is not a folder on the way hides what is below.
fn word(layer: &Layer, path: &Path) -> Word {
    for part in ancestors(path) {
        match fs::symlink_metadata(layer.root.join(part)) {
            Ok(found) if found.is_dir() => {}
            Ok(_) => return Word::Hidden,
            Err(_) if hides_below(layer, part) => return Word::Hidden,
            Err(_) => return Word::Silent,
        }
    }
    if layer.implied.contains(path) { Word::Implied } else { Word::Listed }
}

/// Whether a folder above this one shows nothing of the layers below. The folder itself may: it keeps its own attributes.
fn hides_below(layer: &Layer, path: &Path) -> bool {
    let mut above = ancestors(path);
    above.pop();
    above
        .into_iter()
        .any(|part| rustix::fs::lgetxattr(layer.root.join(part), OPAQUE, &mut [0u8; 8][..]).is_ok())
}

/// `a`, `a/b`, `a/b/c`.
fn ancestors(path: &Path) -> Vec<&Path> {
    let mut parts: Vec<&Path> =
        path.ancestors().filter(|part| !part.as_os_str().is_empty()).collect();
    parts.reverse();
    parts
}

/// Makes folders and those above them, each as the image shows it.
fn make(layers: &[Layer], folders: &[&PathBuf], target: &Path) -> io::Result<()> {
    let all: BTreeSet<&Path> = folders.iter().flat_map(|path| ancestors(path)).collect();
    all.iter().try_for_each(|path| fs::create_dir(target.join(path)))?;
    // Inner ones first: what is made in a folder changes its time.
    for path in all.into_iter().rev() {
        let shown = layers.iter().find(|layer| word(layer, path) != Word::Silent);
        if let Some(layer) = listing(layers, path).or(shown) {
            copy_attributes(&layer.root.join(path), &target.join(path))?;
        }
    }
    Ok(())
}

/// Owner, mode, attributes and times, in an order in which none undoes another.
fn copy_attributes(from: &Path, to: &Path) -> io::Result<()> {
    let found = fs::symlink_metadata(from)?;
    std::os::unix::fs::lchown(to, Some(found.uid()), Some(found.gid()))?;
    fs::set_permissions(to, found.permissions())?;
    let mut names = vec![0; ATTRIBUTE_BYTES_MAX];
    let length = rustix::fs::llistxattr(from, &mut names[..])?;
    names.truncate(length);
    let own = names.split(|byte| *byte == 0).filter(|name| name.starts_with(b"user."));
    for name in own.map(OsStr::from_bytes) {
        let mut value = vec![0; ATTRIBUTE_BYTES_MAX];
        let length = rustix::fs::lgetxattr(from, name, &mut value[..])?;
        value.truncate(length);
        rustix::fs::lsetxattr(to, name, &value, XattrFlags::empty())?;
    }
    let time = Timespec { tv_sec: found.mtime(), tv_nsec: found.mtime_nsec() };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(rustix::fs::CWD, to, &times, rustix::fs::AtFlags::SYMLINK_NOFOLLOW)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    /// Layers, top first: each folder with its mode, where 0 means that it is not listed.
    fn layers(root: &Path, all: &[&[(&str, u32)]]) -> Vec<Layer> {
        let layer = |(number, folders): (usize, &&[(&str, u32)])| {
            let root = root.join(number.to_string());
            fs::create_dir(&root).unwrap();
            for (path, mode) in *folders {
                fs::create_dir(root.join(path)).unwrap();
                let mode = if *mode == 0 { 0o755 } else { *mode };
                fs::set_permissions(root.join(path), fs::Permissions::from_mode(mode)).unwrap();
            }
            let implied = folders.iter().filter(|(_, mode)| *mode == 0);
            Layer { root, implied: implied.map(|(path, _)| PathBuf::from(path)).collect() }
        };
        all.iter().enumerate().map(layer).collect()
    }

    fn mode(path: PathBuf) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o7777
    }

    #[test]
    fn a_folder_is_as_the_highest_layer_that_lists_it() {
        let folder = tempfile::tempdir().unwrap();
        let layers = layers(
            folder.path(),
            &[
                &[("var", 0), ("var/tmp", 0), ("tmp", 0)],
                &[("var", 0o750), ("new", 0)],
                &[("var", 0o755), ("var/tmp", 0o1777), ("tmp", 0o1777), ("new", 0)],
            ],
        );
        let is = |path: &str| is_inherited(&layers, Path::new(path));
        assert!(is("tmp") && is("var") && is("var/tmp"));
        assert!(!is("new"), "no layer lists it");
        let target = folder.path().join("own");
        fs::create_dir(&target).unwrap();
        make(&layers, &[&PathBuf::from("var/tmp")], &target).unwrap();
        assert_eq!((mode(target.join("var")), mode(target.join("var/tmp"))), (0o750, 0o1777));
        assert!(!target.join("tmp").exists());
    }

    #[test]
    fn a_folder_that_was_removed_in_between_is_a_new_one() {
        let folder = tempfile::tempdir().unwrap();
        let layers = layers(
            folder.path(),
            &[
                &[("a", 0), ("b", 0), ("b/c", 0)],
                &[("b", 0o755)],
                &[("a", 0o700), ("b", 0o700), ("b/c", 0o700)],
            ],
        );
        // As a whiteout, which is no folder either; and as an opaque folder above.
        fs::write(layers[1].root.join("a"), "").unwrap();
        rustix::fs::setxattr(layers[1].root.join("b"), OPAQUE, b"y", XattrFlags::empty()).unwrap();
        assert!(!is_inherited(&layers, Path::new("a")));
        assert!(!is_inherited(&layers, Path::new("b/c")));
        assert!(is_inherited(&layers, Path::new("b")));
    }
}
