//! `SHA256SUMS` file: checksums of all files in a directory tree, in `sha256sum` format.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, bail};
use ring::digest::{Context, SHA256};

use crate::bytes::hex;

pub(crate) const SUMS: &str = "SHA256SUMS";

/// Writes the checksum file and returns its contents.
pub(crate) fn write(folder: &Path) -> anyhow::Result<String> {
    let line = |(name, digits): (String, String)| format!("{digits}  {name}\n");
    let text: String = found(folder)?.into_iter().map(line).collect();
    fs::write(folder.join(SUMS), &text)?;
    Ok(text)
}

/// Verifies that every listed file exists and matches its checksum. Unlisted files are ignored.
pub(crate) fn check(folder: &Path) -> anyhow::Result<()> {
    let path = folder.join(SUMS);
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    for line in text.lines() {
        let (digits, name) = line.split_once("  ").context("SHA256SUMS is damaged")?;
        let file = folder.join(name);
        if digest(&file)? != digits {
            bail!(
                "{} does not match its checksum in {SUMS}: it was damaged or changed",
                file.display()
            );
        }
    }
    Ok(())
}

fn found(folder: &Path) -> anyhow::Result<BTreeMap<String, String>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(folder).with_context(|| folder.display().to_string())? {
        let entry = entry?;
        let (path, name) = (entry.path(), entry.file_name().display().to_string());
        if path.is_dir() {
            let below = found(&path)?.into_iter();
            files.extend(below.map(|(rest, digits)| (format!("{name}/{rest}"), digits)));
        } else {
            files.insert(name, digest(&path)?);
        }
    }
    Ok(files)
}

/// Hashes a file in chunks, because it may be a large disk image.
fn digest(path: &Path) -> anyhow::Result<String> {
    let mut file = File::open(path).with_context(|| path.display().to_string())?;
    let (mut hash, mut chunk) = (Context::new(&SHA256), vec![0; 1 << 20]);
    while let length @ 1.. = file.read(&mut chunk)? {
        hash.update(&chunk[..length]);
    }
    Ok(hex(hash.finish().as_ref()))
}
