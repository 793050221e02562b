//! Record of the images in the boot slots that have passed boot assessment on this machine. A return to one needs no
//! signature.
//!
//! The slots themselves do not keep that: a file gets a boot counter again when a rollback starts, or when a rollback
//! leaves it.

use std::fs;
use std::path::Path;

use podium_node_common::atomic_file;
use podium_types::OsSlot;

/// The name of the record, in the directory of the boot attempt record.
pub(crate) const FILE_NAME: &str = "previous";

/// Updates the record at `path`, and returns the digest of the inactive slot's image if that has passed boot assessment
/// here. Blocks.
pub(crate) fn confirm(path: &Path, running: &OsSlot, other: Option<&OsSlot>) -> Option<String> {
    // Without a readable record, the image only needs a signature again.
    let recorded = fs::read_to_string(path).unwrap_or_default();
    let has_passed =
        |slot: &&OsSlot| slot.blessed || recorded.lines().any(|digest| digest == slot.digest);
    let passed = [running].into_iter().chain(other).filter(has_passed);
    let mut digests: Vec<&str> = passed.map(|slot| slot.digest.as_str()).collect();
    digests.sort_unstable();
    let updated = digests.join("\n");
    if !running.digest.is_empty() && updated != recorded {
        let directory = fs::create_dir_all(path.parent().unwrap_or(path));
        if let Err(error) = directory.and_then(|()| atomic_file::replace(path, updated.as_bytes()))
        {
            tracing::warn!(%error, "cannot record the images that have passed boot assessment");
        }
    }
    other.filter(has_passed).map(|slot| slot.digest.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_that_has_passed_stays_known_while_it_is_in_a_slot() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("os/previous");
        let slot = |digest: &str, blessed| OsSlot {
            digest: digest.to_owned(),
            blessed,
            ..OsSlot::default()
        };
        let check = |running, other, blessed| {
            confirm(&path, &slot(running, true), Some(&slot(other, blessed)))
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
        confirm(&path, &running, Some(&other));
        let text = fs::read(&path).expect("the record");
        other.blessed = false;
        assert_eq!(confirm(&path, &running, Some(&other)), Some(other.digest));
        podium_formats::Format::new("previous-images", 1)
            .bytes("name", FILE_NAME)
            .bytes("text", text)
            .check();
    }
}
