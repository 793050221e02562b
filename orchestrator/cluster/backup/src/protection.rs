//! Keeps a backup from being pruned: while it is pinned, and while it is being restored.
//!
//! Either is a copy of the backup's root whose name starts with a word instead of the time. Release 0.4.0 takes such a
//! root for another cluster's backup, and retains it with its data.

use futures::TryStreamExt as _;
use jiff::{SignedDuration, Timestamp};

use crate::error::BackupError;
use crate::format::{self, revision_of};
use crate::{Key, ObjectSource, ObjectStore, Reader, packed};

const PINNED: &str = "pinned";
const HELD: &str = "held";
/// Long enough for a slow restore, and to repeat an interrupted one.
const HOLD_TIME: SignedDuration = SignedDuration::from_hours(7 * 24);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protection {
    Pin,
    /// A restore holds the backup until this Unix time.
    Hold(i64),
}

impl Protection {
    #[must_use]
    pub fn hold_from(now: Timestamp) -> Self {
        Self::Hold(now.as_second().saturating_add(HOLD_TIME.as_secs()))
    }

    #[must_use]
    pub fn applies_at(self, now: Timestamp) -> bool {
        match self {
            Self::Pin => true,
            Self::Hold(end) => now.as_second() < end,
        }
    }

    fn format_object(self, backup: &str) -> String {
        match self {
            Self::Pin => format!("{}{PINNED}{backup}", packed::ROOTS),
            Self::Hold(end) => format!("{}{HELD}{end}x{backup}", packed::ROOTS),
        }
    }
}

/// One of the root objects of a backup.
#[derive(Debug)]
pub struct ListedRoot {
    pub backup: String,
    pub protection: Option<Protection>,
    pub(crate) object: String,
}

fn parse_name(name: &str) -> (&str, Option<Protection>) {
    let hold = name.strip_prefix(HELD).and_then(|rest| {
        let (end, backup) = rest.split_once('x')?;
        Some((backup, Some(Protection::Hold(end.parse().ok()?))))
    });
    let pin = name.strip_prefix(PINNED).map(|backup| (backup, Some(Protection::Pin)));
    hold.or(pin).unwrap_or((name, None))
}

pub async fn list_roots(storage: &dyn ObjectSource) -> Result<Vec<ListedRoot>, BackupError> {
    let mut roots = Vec::new();
    for prefix in [format::ROOTS, packed::ROOTS] {
        let mut listing = storage.list(prefix);
        while let Some(object) = listing.try_next().await? {
            let (backup, protection) =
                parse_name(object.name.strip_prefix(prefix).unwrap_or_default());
            if revision_of(backup).is_some() {
                roots.push(ListedRoot {
                    backup: backup.to_owned(),
                    protection,
                    object: object.name,
                });
            }
        }
    }
    Ok(roots)
}

/// Fails if a prune has deleted the backup meanwhile. A prune that has yet to do so looks for protections afterwards.
pub async fn protect(
    key: &Key,
    store: &dyn ObjectStore,
    backup: &str,
    protection: Protection,
) -> Result<(), BackupError> {
    let object = protection.format_object(backup);
    let was_protected = list_roots(store).await?.iter().any(|root| root.object == object);
    copy_root(key, store, backup, &object).await?;
    let roots = list_roots(store).await?;
    if was_protected || roots.iter().any(|root| root.backup == backup && root.object != object) {
        return Ok(());
    }
    store.delete(&object).await?;
    Err(BackupError::Missing(backup.to_owned()))
}

/// Removes a protection. The backup stays until the retention expires it.
pub async fn release(
    key: &Key,
    store: &dyn ObjectStore,
    backup: &str,
    protection: Protection,
) -> Result<(), BackupError> {
    let roots = list_roots(store).await?;
    // Release 0.4.0 may have deleted the original.
    if !roots.iter().any(|root| root.backup == backup && root.protection.is_none()) {
        copy_root(key, store, backup, &format!("{}{backup}", packed::ROOTS)).await?;
    }
    store.delete(&protection.format_object(backup)).await
}

async fn copy_root(
    key: &Key,
    store: &dyn ObjectStore,
    backup: &str,
    object: &str,
) -> Result<(), BackupError> {
    let root = Reader { key, storage: store }.root(Some(backup)).await?;
    store.put(object, key.seal(object, &root.encode()?, false).into()).await
}
