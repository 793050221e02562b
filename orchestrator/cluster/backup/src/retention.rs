//! Backup retention: finds the objects in a bucket that no retained backup references.

use std::collections::BTreeSet;

use crate::error::BackupError;
use crate::format::{CHUNKS, ContentId, ROOTS};
use crate::read::Reader;

/// Returns the root objects and the chunks that can be deleted while retaining the latest `keep` backups. Deleting the roots first leaves
/// every remaining backup complete, even if deletion is interrupted. No backup may be written concurrently. `own` names the backup just
/// written.
///
/// # Errors
/// `own` is not the latest backup, or a retained backup cannot be traversed, so its references are unknown.
pub async fn prunable(
    reader: Reader<'_>,
    own: &str,
    keep: usize,
) -> Result<[Vec<String>; 2], BackupError> {
    let names = reader.names().await?;
    let latest = names.last().ok_or(BackupError::Empty)?;
    // A rebuilt cluster has lower revisions and would prune each of its own backups as the oldest.
    if latest != own {
        return Err(BackupError::Bucket(format!(
            "has {latest} as its latest backup, not {own}: if another cluster wrote it, give this cluster another prefix"
        )));
    }
    let (old, retained) = names.split_at(names.len().saturating_sub(keep.max(1)));
    let mut pages = BTreeSet::new();
    for name in retained {
        let root = reader.root(Some(name)).await?;
        pages.extend(root.state);
        pages.extend(root.volumes.into_iter().flat_map(|volume| volume.pages));
    }
    let mut needed = BTreeSet::new();
    reader.mark(&Vec::from_iter(pages), &mut needed).await?;
    let mut chunks = reader.storage.list(CHUNKS).await?;
    chunks.retain(|name| ContentId::of(name).is_some_and(|id| !needed.contains(&id)));
    Ok([old.iter().map(|name| format!("{ROOTS}{name}")).collect(), chunks])
}

/// Returns how many of the latest backups must be retained to include every one taken since `cutoff`. `names` is ordered oldest first.
#[must_use]
pub fn count_since(names: &[String], cutoff: jiff::Timestamp) -> usize {
    let cutoff = cutoff.strftime("%Y%m%dT%H%M%SZ").to_string();
    names.iter().skip_while(|name| **name < cutoff).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_since_the_cutoff_are_counted_despite_a_clock_that_went_back() {
        let names = [
            "20270101T030000Z-1",
            "20270102T030000Z-2",
            "19700101T000000Z-3",
            "20270104T030000Z-4",
        ]
        .map(String::from);
        let count = |cutoff: &str| count_since(&names, cutoff.parse().unwrap());
        assert_eq!(
            ["2027-01-02T03:00:00Z", "2027-01-02T03:00:01Z", "2028-01-01T00:00:00Z"].map(count),
            [3, 1, 0]
        );
    }
}
