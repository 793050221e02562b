//! A set of FIFO semaphores, one per name, which limits the API server's concurrent outbound calls to each server or node.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

#[derive(Default)]
pub(crate) struct KeyedSemaphore<const PLACES: usize>(Mutex<BTreeMap<String, Arc<Semaphore>>>);

impl<const PLACES: usize> KeyedSemaphore<PLACES> {
    /// Waits for a permit for `name`. Dropping the result releases it.
    pub(crate) async fn acquire(&self, name: &str) -> Option<OwnedSemaphorePermit> {
        let gate = {
            let mut gates = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            gates.retain(|_, gate| Arc::strong_count(gate) > 1);
            let new = || Arc::new(Semaphore::new(PLACES));
            Arc::clone(gates.entry(name.to_owned()).or_insert_with(new))
        };
        gate.acquire_owned().await.ok()
    }
}
