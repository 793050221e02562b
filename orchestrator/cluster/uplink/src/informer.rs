//! A part of the store, followed without gaps: everything there is, then every change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use podium_store::{Record, Revision, StoreHandle, View, Watch, WatchEvent};
use podium_types::ObjectKey;
use serde::de::DeserializeOwned;

/// More than this is handed over in several batches, so that a flood does not delay the first of it.
const BATCH_MAX: usize = 512;
/// A watch ends early only when the store stops, or when this node lagged by the whole history; neither mends faster.
const PAUSE: Duration = Duration::from_millis(200);

/// A namespace and a name.
pub type Id = (String, String);

/// What a follower learns.
pub enum InformerEvent {
    /// Everything there is under the prefix. Comes first, and again after a gap.
    All(Vec<Arc<Record>>),
    /// Changes, in order.
    Changes(Vec<Arc<WatchEvent>>),
}

/// Follows one prefix of the store, as far as this member has applied it.
pub struct Informer {
    store: Arc<dyn StoreHandle>,
    prefix: String,
    watch: Option<Watch>,
}

impl Informer {
    /// Starts with everything there is.
    pub fn new(store: Arc<dyn StoreHandle>, prefix: String) -> Self {
        Self { store, prefix, watch: None }
    }

    /// Everything up to this revision has been handed over.
    pub fn progress(&self) -> Revision {
        self.watch.as_ref().map_or(Revision(0), Watch::progress)
    }

    /// Waits for news. Safe to cancel: nothing is lost.
    pub async fn next(&mut self) -> InformerEvent {
        loop {
            let Some(watch) = &mut self.watch else {
                let view = first_known(&*self.store).await;
                match self.store.watch(&self.prefix, view.revision()) {
                    Ok(watch) => {
                        self.watch = Some(watch);
                        return InformerEvent::All(all(&view, &self.prefix));
                    }
                    Err(error) => {
                        tracing::warn!(prefix = %self.prefix, %error, "cannot watch the store");
                        tokio::time::sleep(PAUSE).await;
                        continue;
                    }
                }
            };
            match watch.next().await {
                Ok(first) => {
                    let mut events = vec![first];
                    while events.len() < BATCH_MAX {
                        match watch.next().now_or_never() {
                            Some(Ok(event)) => events.push(event),
                            // An error comes again at the next call.
                            Some(Err(_)) | None => break,
                        }
                    }
                    return InformerEvent::Changes(events);
                }
                Err(error) => {
                    tracing::info!(prefix = %self.prefix, %error, "starting over");
                    self.watch = None;
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    }
}

/// The state, as soon as there is one. A worker's mirror is empty until a voter has spoken, and that is not a cluster without pods
/// and Services: who believed it would end what runs.
pub async fn first_known(store: &dyn StoreHandle) -> View {
    loop {
        let view = store.local();
        if view.revision() > Revision(0) {
            return view;
        }
        let told = match store.watch("", view.revision()) {
            Ok(mut watch) => watch.next().await.is_ok(),
            Err(_) => false,
        };
        if !told {
            tokio::time::sleep(PAUSE).await;
        }
    }
}

fn all(view: &View, prefix: &str) -> Vec<Arc<Record>> {
    view.range(prefix).cloned().collect()
}

/// Keeps what `read` makes of each object that there is.
pub fn take<T: DeserializeOwned, U>(
    known: &mut BTreeMap<Id, U>,
    news: &InformerEvent,
    read: impl Fn(T) -> U,
) {
    for (id, object) in with_gone::<T>(news, known.keys()) {
        match object {
            Some(object) => drop(known.insert(id, read(object))),
            None => drop(known.remove(&id)),
        }
    }
}

/// The [`objects`] in the news, and before them as gone those that are known but not in a new list of everything.
pub fn with_gone<'a, T: DeserializeOwned>(
    news: &InformerEvent,
    known: impl Iterator<Item = &'a Id>,
) -> Vec<(Id, Option<T>)> {
    stale(news, known).into_iter().map(|id| (id, None)).chain(objects(news)).collect()
}

fn stale<'a>(news: &InformerEvent, known: impl Iterator<Item = &'a Id>) -> Vec<Id> {
    let InformerEvent::All(records) = news else { return Vec::new() };
    let there: BTreeSet<Id> = records.iter().filter_map(|record| id_of(&record.key)).collect();
    known.filter(|id| !there.contains(*id)).cloned().collect()
}

fn id_of(key: &str) -> Option<Id> {
    ObjectKey::parse(key).map(|key| (key.namespace, key.name))
}

/// The objects in the news; `None` for those that are gone, or that do not fit their kind.
pub fn objects<T: DeserializeOwned>(news: &InformerEvent) -> Vec<(Id, Option<T>)> {
    let decode = |key: &str, value: Option<&[u8]>| {
        let object = value.and_then(|value| match serde_json::from_slice(value) {
            Ok(object) => Some(object),
            Err(error) => {
                tracing::error!(key, %error, "an object does not fit its kind");
                None
            }
        });
        Some((id_of(key)?, object))
    };
    match news {
        InformerEvent::All(records) => {
            records.iter().filter_map(|it| decode(&it.key, Some(&it.value))).collect()
        }
        InformerEvent::Changes(events) => {
            let value = |event: &Arc<WatchEvent>| event.record.clone();
            events
                .iter()
                .filter_map(|it| decode(&it.key, value(it).as_ref().map(|record| &*record.value)))
                .collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use podium_store::{HistoryLimits, MemberId, WatchCache};

    use super::*;

    #[tokio::test]
    async fn a_mirror_that_nobody_has_spoken_to_is_no_empty_cluster() {
        let mirror = WatchCache::new(MemberId(1), HistoryLimits::default());
        let mut follower = Informer::new(Arc::new(mirror.clone()), "/pods/".to_owned());
        let mut first = std::pin::pin!(follower.next());
        assert!(first.as_mut().now_or_never().is_none());
        let (key, value, at) = ("/pods/a".into(), "{}".into(), Revision(3));
        let pod = Record { key, value, create_revision: at, mod_revision: at, version: 1 };
        assert!(mirror.reset(Revision(7), vec![pod]));
        assert!(matches!(first.await, InformerEvent::All(records) if records.len() == 1));
    }
}
