//! The files of a bind mount as they were last deployed. The record is a file in the claim, beside the data, so that
//! snapshots and backups keep both in step.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;
use podium_volume_files::digest;
use serde::{Deserialize, Serialize};

use super::listing::Stamp;

/// The start of the file, with the version of its format. A list of checkouts, paths and entries follows, in
/// postcard. The deployed entries have an empty checkout.
const HEADER: &[u8] = b"podium-deployed 1\n";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) stamp: Stamp,
    /// See [`digest::of_path`].
    pub(super) digest: String,
}

/// The entries by their paths below the mount.
pub(super) type Record = BTreeMap<PathBuf, Entry>;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct History {
    pub(super) deployed: Record,
    /// What `podium stack cp` has written into each checkout of the project. Another checkout still has the deployed
    /// versions, which must not count as edits.
    pub(super) fetched: BTreeMap<String, Record>,
}

/// Names the copy of a mount's source that this computer has.
pub(super) fn name_checkout(source: &Path) -> String {
    let source = source.canonicalize().unwrap_or_else(|_| source.to_owned());
    format!("{}:{}", rustix::system::uname().nodename().to_string_lossy(), source.display())
}

impl History {
    /// Returns the versions with which the files of a checkout are compared.
    pub(super) fn read_base(&self, checkout: &str) -> Record {
        let mut base = self.deployed.clone();
        base.extend(self.fetched.get(checkout).cloned().unwrap_or_default());
        base
    }

    /// Stores a checkout's new base. An entry that is still as it was fetched stays that checkout's own.
    pub(super) fn set_base(&mut self, checkout: &str, base: Record) {
        let fetched = self.fetched.entry(checkout.to_owned()).or_default();
        fetched.retain(|path, entry| base.get(path).is_some_and(|new| new.digest == entry.digest));
        self.deployed.retain(|path, _| base.contains_key(path));
        for (path, entry) in base {
            let record =
                if fetched.contains_key(&path) { &mut *fetched } else { &mut self.deployed };
            record.insert(path, entry);
        }
    }

    pub(super) fn encode(&self) -> anyhow::Result<Vec<u8>> {
        let fetched = self.fetched.iter().map(|(checkout, record)| (checkout.as_str(), record));
        let mut entries: Vec<(&str, &[u8], &Entry)> = Vec::new();
        for (checkout, record) in fetched.chain([("", &self.deployed)]) {
            entries.extend(
                record.iter().map(|(path, entry)| (checkout, path.as_os_str().as_bytes(), entry)),
            );
        }
        Ok(postcard::to_extend(&entries, HEADER.to_vec())?)
    }

    pub(super) fn decode(content: &[u8]) -> anyhow::Result<Self> {
        let body =
            content.strip_prefix(HEADER).context("it is damaged, or from a later release")?;
        let entries: Vec<(String, Vec<u8>, Entry)> =
            postcard::from_bytes(body).context("it is damaged")?;
        let mut history = Self::default();
        for (checkout, path, entry) in entries {
            let record = if checkout.is_empty() {
                &mut history.deployed
            } else {
                history.fetched.entry(checkout).or_default()
            };
            record.insert(OsString::from_vec(path).into(), entry);
        }
        Ok(history)
    }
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
        let stored = b"podium-deployed 1\n\x01\0\x03a/\xff\0\0\0\0\0\0\0\x09directory";
        let path = PathBuf::from(OsString::from_vec(b"a/\xff".to_vec()));
        let record = Record::from([(
            path,
            Entry { stamp: Stamp::default(), digest: digest::DIRECTORY.to_owned() },
        )]);
        let history = History { deployed: record, ..History::default() };
        assert_eq!(History::decode(stored).unwrap(), history);
        assert_eq!(history.encode().unwrap(), stored);
        assert!(History::decode(b"podium-deployed 2\n\0").is_err());
        assert!(History::decode(&stored[..25]).is_err());
    }

    #[test]
    fn fetched_version_is_the_base_of_its_own_checkout_until_an_edit_is_deployed() {
        let record = |digest: &str| {
            Record::from([(
                "a".into(),
                Entry { stamp: Stamp::default(), digest: digest.to_owned() },
            )])
        };
        let mut history = History {
            deployed: record("old"),
            fetched: [("own".to_owned(), record("fetched"))].into(),
        };
        for (deployed, other) in [("fetched", "old"), ("edited", "edited")] {
            history.set_base("own", record(deployed));
            assert_eq!(
                ["own", "other"].map(|checkout| history.read_base(checkout)),
                [deployed, other].map(record)
            );
        }
    }
}
