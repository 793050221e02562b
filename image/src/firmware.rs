//! Device firmware selection: reads the files that the image's drivers name from a directory laid out like
//! `/lib/firmware`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use podium_init::hardware::matches;

use crate::deb::{self, Tree};

/// Drivers that fail without their firmware, or in the case of `ice` fall back to a single queue without offloads.
const ESSENTIAL: [&str; 4] = ["bnx2", "bnx2x", "ice", "qed"];
/// In the kernel's order of preference.
const SUFFIXES: [&str; 3] = ["", ".zst", ".xz"];

/// Returns the decompressed files by the names under which drivers request them. `patterns_by_module` has each module's `firmware=`
/// values.
pub(crate) fn select(
    directory: &Path,
    patterns_by_module: &BTreeMap<String, Vec<String>>,
    notes: &mut Vec<String>,
) -> Result<Tree> {
    fs::read_dir(directory).with_context(|| format!("--firmware {}", directory.display()))?;
    // As in the kernel, `updates` takes precedence.
    let roots = [directory.join("updates"), directory.to_owned()];
    let mut files = Tree::new();
    let mut drivers_without_firmware = Vec::new();
    for (module, patterns) in patterns_by_module {
        let mut is_found = false;
        for root in &roots {
            for name in patterns.iter().flat_map(|pattern| expand_glob(root, pattern)) {
                if !files.contains_key(&name) {
                    files.extend(read(root, &name)?.map(|bytes| (name.clone(), bytes)));
                }
                is_found |= files.contains_key(&name);
            }
        }
        if !is_found && ESSENTIAL.contains(&module.as_str()) {
            drivers_without_firmware.push(module.as_str());
        }
    }
    let directory = directory.display();
    if files.is_empty() {
        notes.push(format!("{directory} has no file that a driver of this image names"));
    } else if !drivers_without_firmware.is_empty() {
        notes.push(format!(
            "{directory} has no firmware for the drivers {}",
            drivers_without_firmware.join(", ")
        ));
    }
    Ok(files)
}

/// Returns the existing names that a glob matches, without compression suffixes.
fn expand_glob(root: &Path, pattern: &str) -> BTreeSet<String> {
    let mut paths = BTreeSet::from([String::new()]);
    for part in pattern.split('/').filter(|part| !part.is_empty()) {
        let mut children = BTreeSet::new();
        for parent in &paths {
            for entry in fs::read_dir(root.join(parent)).into_iter().flatten().flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                // The plain name comes last, so that a final `*` does not match the suffix.
                let mut names =
                    SUFFIXES.iter().rev().filter_map(|suffix| name.strip_suffix(suffix));
                if let Some(name) = names.find(|name| matches(part, name)) {
                    children.insert(Path::new(parent).join(name).to_string_lossy().into_owned());
                }
            }
        }
        paths = children;
    }
    paths
}

/// Follows symlinks. Returns `None` for a directory or a dangling symlink.
fn read(root: &Path, name: &str) -> Result<Option<Vec<u8>>> {
    let paths = SUFFIXES.map(|suffix| (suffix, root.join(format!("{name}{suffix}"))));
    let Some((suffix, path)) = paths.iter().find(|(_, path)| path.is_file()) else {
        return Ok(None);
    };
    let decode = || match *suffix {
        ".zst" => Ok(zstd::decode_all(fs::File::open(path)?)?),
        ".xz" => Ok(deb::unxz(&fs::read(path)?)?),
        _ => anyhow::Ok(fs::read(path)?),
    };
    decode().map(Some).with_context(|| format!("reading the firmware {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_named_firmware_is_selected() {
        let directory = tempfile::tempdir().expect("a directory");
        let root = directory.path();
        for (name, bytes) in [
            ("ice/ice-1.3.pkg.zst", zstd::encode_all(&b"ddp"[..], 1).expect("compressed")),
            ("wild/a.1.xz", liblzma::encode_all(&b"one"[..], 1).expect("compressed")),
            ("wild/a.2", b"old".to_vec()),
            ("updates/wild/a.2", b"two".to_vec()),
            ("wild/b.1", b"unnamed".to_vec()),
            ("gpu.bin", b"unnamed".to_vec()),
        ] {
            fs::create_dir_all(root.join(name).parent().expect("a parent")).expect("created");
            fs::write(root.join(name), bytes).expect("written");
        }
        symlink("ice-1.3.pkg.zst", root.join("ice/ice.pkg.zst")).expect("linked");
        symlink("wild", root.join("alias")).expect("linked");
        symlink("absent", root.join("dangling")).expect("linked");
        let patterns_by_module =
            [("ice", "ice/ice.pkg"), ("a", "wild/a.* alias/a.1"), ("qed", "dangling ../*")].map(
                |(module, names)| (module.to_owned(), names.split(' ').map(Into::into).collect()),
            );
        let mut notes = Vec::new();
        let files = select(root, &patterns_by_module.into(), &mut notes).expect("selected");
        let text = |(name, bytes): (_, Vec<u8>)| format!("{name}={}", bytes.escape_ascii());
        assert_eq!(
            files.into_iter().map(text).collect::<Vec<_>>(),
            ["alias/a.1=one", "ice/ice.pkg=ddp", "wild/a.1=one", "wild/a.2=two"]
        );
        assert_eq!(notes, [format!("{} has no firmware for the drivers qed", root.display())]);
    }
}
