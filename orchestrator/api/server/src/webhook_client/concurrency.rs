//! A set of FIFO semaphores, one per name, which limits the API server's concurrent outbound calls to each server or
//! node.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use podium_std_ext::MutexExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub(crate) struct KeyedSemaphore {
    permits: usize,
    semaphores: Mutex<BTreeMap<String, Arc<Semaphore>>>,
}

impl KeyedSemaphore {
    pub(crate) fn new(permits: usize) -> Self {
        Self { permits, semaphores: Mutex::default() }
    }

    /// Waits for a permit for `name`. Dropping the result releases it.
    pub(crate) async fn acquire(&self, name: &str) -> Option<OwnedSemaphorePermit> {
        let semaphore = {
            let mut semaphores = self.semaphores.lock_unpoisoned();
            semaphores.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
            let new = || Arc::new(Semaphore::new(self.permits));
            Arc::clone(semaphores.entry(name.to_owned()).or_insert_with(new))
        };
        semaphore.acquire_owned().await.ok()
    }
}
