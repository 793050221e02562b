//! What a bucket has that no backup needs which is to stay.

use std::collections::BTreeSet;

use crate::error::BackupError;
use crate::format::{CHUNKS, ContentId, ROOTS};
use crate::read::Reader;

/// The objects that may go if the latest `keep` backups stay, roots and then chunks: in that order, wherever removing them is cut short,
/// each backup that is left is whole. Nobody may be writing meanwhile. `own`: the name of the backup that was just written.
///
/// # Errors
/// That is not the latest there, or one that stays cannot be followed to its chunks: then nobody knows what is needed.
pub async fn surplus(
    reader: Reader<'_>,
    own: &str,
    keep: usize,
) -> Result<[Vec<String>; 2], BackupError> {
    let names = reader.names().await?;
    let latest = names.last().ok_or(BackupError::Empty)?;
    // A cluster that was built anew has lower revisions, and would remove each of its backups as the oldest.
    if latest != own {
        return Err(BackupError::Bucket(format!(
            "has {latest} as its latest backup, not {own}: if that is another cluster's, give this one another prefix"
        )));
    }
    let (old, staying) = names.split_at(names.len().saturating_sub(keep.max(1)));
    let mut pages = BTreeSet::new();
    for name in staying {
        let root = reader.root(Some(name)).await?;
        pages.extend(root.state);
        pages.extend(root.volumes.into_iter().flat_map(|volume| volume.pages));
    }
    let mut needed = BTreeSet::new();
    reader.mark(&Vec::from_iter(pages), &mut needed).await?;
    let mut chunks = reader.shelf.list(CHUNKS).await?;
    chunks.retain(|name| ContentId::of(name).is_some_and(|id| !needed.contains(&id)));
    Ok([old.iter().map(|name| format!("{ROOTS}{name}")).collect(), chunks])
}
