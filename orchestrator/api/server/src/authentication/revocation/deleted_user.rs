//! Disconnection of deleted users. Closes their connections, including all watches and exec sessions.
//!
//! [`person::is_still_valid`] rejects a deleted user's new requests. This module terminates the long-running requests
//! that began before the deletion.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared, pending, select};
use podium_store::{StoreHandle, WatchError};

use crate::authentication::{User, person};

/// Delay before disconnecting a user who did not exist when the connection opened. The client must receive its 401, and
/// another server may have just created the user.
const UNKNOWN_USER_GRACE: Duration = Duration::from_secs(5);

/// Shared future that completes when the connection's user is deleted.
pub(crate) type DisconnectSignal = Shared<BoxFuture<'static, ()>>;

/// Returns a future that completes when the user is deleted. It never completes for users that cannot be deleted.
pub(crate) fn watch_deletion(user: &User, store: &Arc<dyn StoreHandle>) -> DisconnectSignal {
    let Some(key) = person::record_of(user) else { return pending().boxed().shared() };
    let user = user.clone();
    let store = Arc::clone(store);
    async move { wait_for_deletion(&user, &key, &*store).await }.boxed().shared()
}

/// Combines two futures into one that completes as soon as either does.
pub(crate) fn combine(
    signal: DisconnectSignal,
    other: impl Future<Output = ()> + Send + 'static,
) -> DisconnectSignal {
    select(signal, other.boxed()).map(drop).boxed().shared()
}

/// Completes when the user is no longer on record, or when the user's record at `key` cannot be watched.
async fn wait_for_deletion(user: &User, key: &str, store: &dyn StoreHandle) {
    if !person::is_still_valid(user, &store.local()) {
        tokio::time::sleep(UNKNOWN_USER_GRACE).await;
    }
    loop {
        let view = store.local();
        if !person::is_still_valid(user, &view) {
            return;
        }
        // If the record cannot be watched, the client must reconnect.
        let Ok(mut watch) = store.watch(key, view.revision()) else { return };
        // Holding the view would pin deleted data for the life of the connection.
        drop(view);
        loop {
            match watch.next().await {
                Ok(event) if *event.key != *key => {}
                Ok(_) | Err(WatchError::TooOld) => break,
                Err(WatchError::Closed) => return,
            }
        }
    }
}
