//! A store in memory, with a quota, and a point at which its client loses power.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use futures::stream::{self, BoxStream};
use podium_backup::{BackupError, ListedObject, ObjectSink, ObjectSource, ObjectStore, Repository};

#[derive(Default)]
pub(crate) struct Contents {
    pub(crate) objects: BTreeMap<String, Bytes>,
    pub(crate) quota: Option<usize>,
    pub(crate) uploaded_bytes: usize,
    /// After this many changes, all further ones fail and stay in `in_flight`.
    pub(crate) changes_left: Option<u64>,
    /// A deletion has no data.
    pub(crate) in_flight: Vec<(String, Option<Bytes>)>,
}

impl Contents {
    pub(crate) fn measure(&self, prefix: &str) -> usize {
        self.objects
            .iter()
            .filter(|(name, _)| name.starts_with(prefix))
            .map(|(_, data)| data.len())
            .sum()
    }

    pub(crate) fn change(&mut self, name: &str, data: Option<Bytes>) -> Result<(), BackupError> {
        if self.changes_left == Some(0) {
            self.in_flight.push((name.to_owned(), data));
            return Err(BackupError::Stalled);
        }
        self.changes_left = self.changes_left.map(|left| left - 1);
        let Some(data) = data else {
            self.objects.remove(name);
            return Ok(());
        };
        if self.quota.is_some_and(|quota| self.measure("") + data.len() > quota) {
            return Err(BackupError::Rejected {
                message: String::new(),
                status: 403,
                code: "QuotaExceeded".into(),
                name: name.into(),
            });
        }
        self.uploaded_bytes += data.len();
        self.objects.insert(name.to_owned(), data);
        Ok(())
    }
}

#[derive(Default)]
pub(crate) struct Memory(Mutex<Contents>);

impl Memory {
    pub(crate) fn create() -> (Arc<Self>, Repository) {
        let memory = Arc::new(Self::default());
        (memory.clone(), crate::open_repository(memory))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap()
    }
}

impl ObjectSource for Memory {
    fn list<'a>(&'a self, prefix: &'a str) -> BoxStream<'a, Result<ListedObject, BackupError>> {
        let objects = self
            .lock()
            .objects
            .clone()
            .into_iter()
            .filter(move |(name, _)| name.starts_with(prefix));
        Box::pin(stream::iter(
            objects.map(|(name, data)| Ok(ListedObject { name, bytes: data.len() as u64 })),
        ))
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<u8>, BackupError>> {
        Box::pin(ready(
            self.lock()
                .objects
                .get(name)
                .map(|data| data.to_vec())
                .ok_or_else(|| BackupError::Missing(name.into())),
        ))
    }
}

impl ObjectSink for Memory {
    fn put<'a>(&'a self, name: &'a str, sealed: Bytes) -> BoxFuture<'a, Result<(), BackupError>> {
        Box::pin(ready(self.lock().change(name, Some(sealed))))
    }
}

impl ObjectStore for Memory {
    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), BackupError>> {
        Box::pin(ready(self.lock().change(name, None)))
    }
}
