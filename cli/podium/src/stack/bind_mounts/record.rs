//! The files of a bind mount as they were last deployed. The record is a file in the claim, beside the data, so that
//! snapshots and backups keep both in step.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Component, PathBuf};

use anyhow::Context as _;
use podium_volume_files::digest;
use serde::{Deserialize, Serialize};

use super::listing::Stamp;

/// The start of the file, with the version of its format. A list of paths and entries follows, in postcard.
const HEADER: &[u8] = b"podium-deployed 1\n";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) stamp: Stamp,
    /// See [`digest::of_path`].
    pub(super) digest: String,
}

/// The entries by their paths below the mount.
pub(super) type Record = BTreeMap<PathBuf, Entry>;

pub(super) fn encode(record: &Record) -> anyhow::Result<Vec<u8>> {
    let entries: Vec<(&[u8], &Entry)> =
        record.iter().map(|(path, entry)| (path.as_os_str().as_bytes(), entry)).collect();
    Ok(postcard::to_extend(&entries, HEADER.to_vec())?)
}

pub(super) fn decode(content: &[u8]) -> anyhow::Result<Record> {
    let body = content.strip_prefix(HEADER).context("it is damaged, or from a later release")?;
    let entries: Vec<(Vec<u8>, Entry)> = postcard::from_bytes(body).context("it is damaged")?;
    Ok(entries.into_iter().map(|(path, entry)| (OsString::from_vec(path).into(), entry)).collect())
}

/// Describes the tar archive from which a node has filled a claim.
pub(super) fn from_archive(content: &[u8], is_file: bool) -> anyhow::Result<Record> {
    let mut record = Record::new();
    for entry in tar::Archive::new(content).entries()? {
        let entry = entry?;
        let path = entry
            .path()?
            .components()
            .filter(|part| *part != Component::CurDir && !is_file)
            .collect();
        let mode = entry.header().mode()?;
        let digest = if entry.header().entry_type().is_dir() {
            digest::DIRECTORY.to_owned()
        } else if let Some(target) = entry.link_name()? {
            digest::of_link(&target)
        } else {
            digest::of_content(entry)?
        };
        record.insert(path, Entry { stamp: Stamp::unknown(mode), digest });
    }
    Ok(record)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_of_format_1_is_read_and_a_later_one_is_refused() {
        let stored = b"podium-deployed 1\n\x01\x03a/\xff\0\0\0\0\0\0\0\x09directory";
        let path = PathBuf::from(OsString::from_vec(b"a/\xff".to_vec()));
        let record = Record::from([(
            path,
            Entry { stamp: Stamp::default(), digest: digest::DIRECTORY.to_owned() },
        )]);
        assert_eq!(decode(stored).unwrap(), record);
        assert_eq!(encode(&record).unwrap(), stored);
        assert!(decode(b"podium-deployed 2\n\0").is_err() && decode(&stored[..25]).is_err());
    }
}
