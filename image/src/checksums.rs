//! `SHA256SUMS` file: checksums of all files in a directory tree, in `sha256sum` format.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, bail};
use ring::digest::{Context, SHA256};

pub(crate) const SUMS: &str = "SHA256SUMS";

/// Writes the checksum file and returns its contents.
pub(crate) fn write(folder: &Path) -> anyhow::Result<String> {
    let line = |(name, checksum): (String, String)| format!("{checksum}  {name}\n");
    let text: String = hash_tree(folder)?.into_iter().map(line).collect();
    fs::write(folder.join(SUMS), &text)?;
    Ok(text)
}

/// Verifies that every listed file exists and matches its checksum. Unlisted files are ignored.
pub(crate) fn check(folder: &Path) -> anyhow::Result<()> {
    let path = folder.join(SUMS);
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    for line in text.lines() {
        let (checksum, name) = line.split_once("  ").context("SHA256SUMS is damaged")?;
        let file = folder.join(name);
        if hash_file(&file)? != checksum {
            bail!(
                "{} does not match its checksum in {SUMS}: it was damaged or changed",
                file.display()
            );
        }
    }
    Ok(())
}

fn hash_tree(folder: &Path) -> anyhow::Result<BTreeMap<String, String>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(folder).with_context(|| folder.display().to_string())? {
        let entry = entry?;
        let path = entry.path();
        let name = entry.file_name().display().to_string();
        if path.is_dir() {
            let children = hash_tree(&path)?.into_iter();
            files.extend(children.map(|(rest, checksum)| (format!("{name}/{rest}"), checksum)));
        } else {
            files.insert(name, hash_file(&path)?);
        }
    }
    Ok(files)
}

/// Hashes a file in chunks, because it may be a large disk image.
fn hash_file(path: &Path) -> anyhow::Result<String> {
    let mut file = File::open(path).with_context(|| path.display().to_string())?;
    let mut hash = Context::new(&SHA256);
    let mut chunk = vec![0; 1 << 20];
    while let length @ 1.. = file.read(&mut chunk)? {
        hash.update(&chunk[..length]);
    }
    Ok(hex::encode(hash.finish().as_ref()))
}
