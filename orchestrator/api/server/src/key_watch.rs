//! Helper for background tasks that waits until any store key under the given prefixes changes.

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::select_all;
use podium_store::{Revision, StoreHandle, WatchError};

/// Delay before retrying a failed watch. The store does not recover any faster.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Completes when a key under one of the prefixes has or may have changed after revision `since`. Callers must not hold
/// a store snapshot (view) while waiting, because it keeps deleted data in memory.
///
/// # Panics
/// Panics if `prefixes` is empty.
pub async fn of(store: &dyn StoreHandle, prefixes: &[&str], since: Revision) {
    select_all(prefixes.iter().map(|prefix| under(store, prefix, since).boxed())).await;
}

async fn under(store: &dyn StoreHandle, prefix: &str, since: Revision) {
    let event = match store.watch(prefix, since) {
        Ok(mut watch) => watch.next().await,
        Err(_) => Err(WatchError::Closed),
    };
    if matches!(event, Err(WatchError::Closed)) {
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
