//! A set of FIFO semaphores, one per name, which limits the API server's concurrent outbound calls to each server or node.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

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
        let gate = {
            let mut gates = self.semaphores.lock().unwrap_or_else(PoisonError::into_inner);
            gates.retain(|_, gate| Arc::strong_count(gate) > 1);
            let new = || Arc::new(Semaphore::new(self.permits));
            Arc::clone(gates.entry(name.to_owned()).or_insert_with(new))
        };
        gate.acquire_owned().await.ok()
    }
}
