//! Waiting for a change of a few keys of the store.

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::select_all;
use podium_store::{Revision, StoreHandle, WatchError};

/// After a watch that has failed: the store mends no faster.
const AGAIN: Duration = Duration::from_secs(1);

/// Done when something under one of the prefixes has changed after a revision, or may have. Who waits here holds no view: it would
/// keep all that is deleted meanwhile.
///
/// # Panics
/// Without any prefix.
pub async fn of(store: &dyn StoreHandle, prefixes: &[&str], since: Revision) {
    select_all(prefixes.iter().map(|prefix| under(store, prefix, since).boxed())).await;
}

async fn under(store: &dyn StoreHandle, prefix: &str, since: Revision) {
    let event = match store.watch(prefix, since) {
        Ok(mut watch) => watch.next().await,
        Err(_) => Err(WatchError::Closed),
    };
    if matches!(event, Err(WatchError::Closed)) {
        tokio::time::sleep(AGAIN).await;
    }
}
