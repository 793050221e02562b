//! Record of the images in the boot slots that have passed boot assessment on this machine, with the upgrade keys that
//! the machine trusted while each last ran. A return to one needs no signature while those keys are still trusted.
//!
//! The slots themselves do not keep that: a file gets a boot counter again when a rollback starts, or when a rollback
//! leaves it.
//!
//! Each image has a line with its digest, and a line `DIGEST KEY` for each key. 0.4.0 ignores the latter.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_node_common::atomic_file;
use podium_types::OsSlot;

/// The name of the record, in the directory of the boot attempt record.
pub(crate) const FILE_NAME: &str = "previous";
/// Stands for the keys of an image whose record was damaged. It equals no key, so it always counts as removed.
const UNKNOWN_KEY: &str = "unknown";

/// The inactive slot's image, which has run here and passed boot assessment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PreviousImage {
    pub(crate) digest: String,
    /// Whether a key has been removed since it ran, or that is unknown. That key may have signed it.
    pub(crate) needs_signature: bool,
}

/// The keys in base64, by image digest.
type Record = BTreeMap<String, BTreeSet<String>>;

/// Updates the record at `path`, and returns the inactive slot's image if that has passed boot assessment here. Blocks.
pub(crate) fn confirm(
    path: &Path,
    running: &OsSlot,
    other: Option<&OsSlot>,
    keys: &[[u8; 32]],
) -> Option<PreviousImage> {
    let other = other.filter(|slot| !slot.digest.is_empty());
    let blessed_other = other.filter(|slot| slot.blessed);
    let recorded = match fs::read(path) {
        Ok(bytes) => Some(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            // The file is not replaced, because the next attempt may read it.
            tracing::warn!(%error, "cannot read the images that have passed boot assessment");
            let digest = blessed_other?.digest.clone();
            return Some(PreviousImage { digest, needs_signature: true });
        }
    };
    let mut record = recorded.as_deref().map(parse).unwrap_or_default();
    // Releases before 0.4.0 left no record. One that exists but lacks a blessed image is damaged.
    if let Some(other) = blessed_other.filter(|_| recorded.is_some()) {
        let unknown = || BTreeSet::from([UNKNOWN_KEY.to_owned()]);
        record.entry(other.digest.clone()).or_insert_with(unknown);
    }
    let trusted: BTreeSet<String> = keys.iter().map(|key| STANDARD.encode(key)).collect();
    // A slot that cannot be read now may still have its image.
    if let Some(other) = other {
        record.retain(|digest, _| *digest == running.digest || *digest == other.digest);
    }
    for slot in [running].into_iter().chain(other).filter(|slot| slot.blessed) {
        record.entry(slot.digest.clone()).or_default();
    }
    for (digest, keys) in &mut record {
        // 0.4.0 recorded no keys.
        if *digest == running.digest || keys.is_empty() {
            keys.clone_from(&trusted);
        }
    }
    let updated = print(&record);
    if !running.digest.is_empty() && updated != recorded.unwrap_or_default() {
        let directory = fs::create_dir_all(path.parent().unwrap_or(path));
        if let Err(error) = directory.and_then(|()| atomic_file::replace(path, updated.as_bytes()))
        {
            tracing::warn!(%error, "cannot record the images that have passed boot assessment");
        }
    }
    let (digest, keys) = record.remove_entry(&other?.digest)?;
    Some(PreviousImage { digest, needs_signature: !keys.is_subset(&trusted) })
}

fn parse(text: &str) -> Record {
    let mut record = Record::new();
    for line in text.lines() {
        let mut words = line.split(' ').map(str::to_owned);
        if let Some(digest) = words.next() {
            record.entry(digest).or_default().extend(words);
        }
    }
    record
}

fn print(record: &Record) -> String {
    let mut lines = Vec::new();
    for (digest, keys) in record {
        lines.push(digest.clone());
        lines.extend(keys.iter().map(|key| format!("{digest} {key}")));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(digest: &str, blessed: bool) -> OsSlot {
        OsSlot { digest: digest.to_owned(), blessed, ..OsSlot::default() }
    }

    #[test]
    fn previous_image_needs_a_signature_once_a_key_of_its_time_is_removed() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join(FILE_NAME);
        let needs_signature = |running, other, keys: &[[u8; 32]]| {
            let previous = confirm(&path, &slot(running, true), Some(&slot(other, true)), keys);
            previous.expect("it is blessed").needs_signature
        };
        let [first, second, third] = [[1; 32], [2; 32], [3; 32]];
        fs::write(&path, "new\nold").expect("a record of 0.4.0");
        assert!(!needs_signature("new", "old", &[first]));
        assert!(!needs_signature("new", "old", &[first, second]), "a key was added");
        assert_eq!(confirm(&path, &slot("new", true), None, &[second]), None);
        assert!(needs_signature("new", "old", &[second]));
        assert!(needs_signature("new", "old", &[second]), "the removal stays known");

        confirm(&path, &slot("new", true), None, &[third]);
        assert!(!needs_signature("next", "new", &[third]), "a failed upgrade can return");
    }

    #[test]
    fn previous_image_needs_a_signature_if_the_record_is_lost() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join(FILE_NAME);
        let needs_signature = |running, other| {
            let previous =
                confirm(&path, &slot(running, true), Some(&slot(other, true)), &[[1; 32]]);
            previous.expect("it is blessed").needs_signature
        };
        assert!(!needs_signature("new", "old"), "releases before 0.4.0 left no record");

        for damaged in [&b""[..], b"\0\0\0\0", b"\xffld\nnew"] {
            fs::write(&path, damaged).expect("a damaged record");
            assert!(needs_signature("new", "old"), "{damaged:?}");
            assert!(needs_signature("new", "old"), "the loss stays known");
        }
        let record = fs::read_to_string(&path).expect("the record");
        assert!(record.ends_with("\nold\nold unknown"), "later releases must read this: {record}");
        assert!(!needs_signature("next", "new"), "the running image was recorded again");

        fs::remove_file(&path).expect("the record");
        std::os::unix::fs::symlink(FILE_NAME, &path).expect("a link that cannot be read");
        assert!(needs_signature("next", "new"));
        assert!(path.is_symlink(), "a record that cannot be read is not replaced");
    }

    #[test]
    fn image_that_has_passed_stays_known_while_it_is_in_a_slot() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("os/previous");
        let check = |running, other, blessed| {
            confirm(&path, &slot(running, true), Some(&slot(other, blessed)), &[])
                .map(|previous| previous.digest)
        };
        assert_eq!(check("new", "old", false), None);
        assert_eq!(check("new", "old", true).as_deref(), Some("old"));
        assert_eq!(check("new", "old", false).as_deref(), Some("old"), "after a failed rollback");
        assert_eq!(check("old", "new", false).as_deref(), Some("new"), "after a rollback");
        assert_eq!(check("old", "staged", false), None);
        assert_eq!(check("old", "new", false), None, "it has left the slots");
    }

    #[test]
    fn previous_images_format_matches_its_fixtures() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join(FILE_NAME);
        let [running, mut other] = ["cd", "ab"].map(|byte| OsSlot {
            digest: format!("sha256:{}", byte.repeat(32)),
            blessed: true,
            ..OsSlot::default()
        });
        confirm(&path, &running, Some(&other), &[]);
        let text = fs::read(&path).expect("the record");
        other.blessed = false;
        let previous = confirm(&path, &running, Some(&other), &[[7; 32]]);
        assert_eq!(previous, Some(PreviousImage { digest: other.digest, needs_signature: false }));
        podium_formats::Format::new("previous-images", 2)
            .bytes("name", FILE_NAME)
            .bytes("text", text)
            .bytes("keys", fs::read(&path).expect("the record"))
            .check();
    }
}
