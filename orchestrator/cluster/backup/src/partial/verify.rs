//! The check that precedes the removal of a trash entry.

use std::collections::BTreeMap;

use podium_types::kind::resources;
use podium_types::storage::is_bound_to;
use podium_types::{object, trash};
use serde_json::Value;

use super::plan::{classify, has_storage, holds_data};
use super::{Destination, Item, Objects, Reference, RestoreError, State};

/// Whether nothing would be lost by removing a deletion's objects from the trash. Objects with data are read from the cluster again.
pub async fn is_undone(
    cluster: &impl Destination,
    deleted: &Objects,
    items: &[Item],
) -> Result<bool, RestoreError> {
    let restored: BTreeMap<&str, &Item> = items
        .iter()
        .filter(|item| item.state == State::Restored)
        .map(|item| (object::uid(&item.original), item))
        .collect();
    for (key, saved) in deleted {
        let claim = object::str_at(saved, &["spec", "claimRef", "uid"])
            .filter(|_| key.resource == resources::PERSISTENT_VOLUMES)
            .and_then(|uid| restored.get(uid));
        let is_in_place = match (restored.get(object::uid(saved)), claim) {
            (Some(item), _) if holds_data(item) => {
                let live = cluster.get(Reference::to(&item.object)).await?;
                live.is_some_and(|live| classify(item, &live) == State::Restored)
            }
            (Some(_), _) => true,
            (None, Some(claim)) => has_volume(cluster, claim, saved).await?,
            (None, None) => false,
        };
        if !is_in_place {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a restored claim has the storage of the `saved` PersistentVolume.
async fn has_volume(
    cluster: &impl Destination,
    claim: &Item,
    saved: &Value,
) -> Result<bool, RestoreError> {
    let Some(claim) = cluster.get(Reference::to(&claim.object)).await? else { return Ok(false) };
    let Some(volume) = cluster.get(Reference::to(saved)).await? else { return Ok(false) };
    let storage = trash::find_storage(saved);
    if !is_bound_to(&volume, &claim) || trash::find_storage(&volume) != storage {
        return Ok(false);
    }
    match storage {
        Some(storage) => has_storage(cluster, &storage).await,
        None => Ok(true),
    }
}
