//! The end of a user: connections of a person who is removed are cut, with every watch and program on them.
//!
//! New requests are refused by themselves ([`person::is_on_record`]); what has been answered and goes on has to be ended.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared, pending, select};
use podium_store::{StoreHandle, WatchError};

use crate::authentication::{User, person};

/// Who is unknown when it comes stays so long: it is to be told 401, or was let in a moment ago by another server.
const HEARING: Duration = Duration::from_secs(5);

/// Done when the user of a connection is none any more. Clones are the same.
pub(crate) type DisconnectSignal = Shared<BoxFuture<'static, ()>>;

/// Of a user that may be removed; of others it never is.
pub(crate) fn of(user: &User, store: &Arc<dyn StoreHandle>) -> DisconnectSignal {
    let Some(key) = person::record_of(user) else { return pending().boxed().shared() };
    let (user, store) = (user.clone(), Arc::clone(store));
    async move { removed(&user, &key, &*store).await }.boxed().shared()
}

/// Whichever comes first.
pub(crate) fn or(
    one: DisconnectSignal,
    other: impl Future<Output = ()> + Send + 'static,
) -> DisconnectSignal {
    select(one, other.boxed()).map(drop).boxed().shared()
}

async fn removed(user: &User, key: &str, store: &dyn StoreHandle) {
    if !person::is_on_record(user, &store.local()) {
        tokio::time::sleep(HEARING).await;
    }
    loop {
        let view = store.local();
        if !person::is_on_record(user, &view) {
            return;
        }
        // Who cannot be watched has to connect anew.
        let Ok(mut watch) = store.watch(key, view.revision()) else { return };
        // It would keep all that is deleted for as long as the connection lasts.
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
