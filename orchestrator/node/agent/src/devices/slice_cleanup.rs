//! Deletes this node's ResourceSlices of a DRA driver that has stopped, so that the scheduler sends no more pods to its
//! devices (the kubelet's `wipeResourceSlices`).
//!
//! A driver counts as running while it is registered and accepts connections. After a process restart, the drivers of
//! the existing slices get the same delay as a driver that has just stopped. A driver that returns publishes its slices
//! again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use podium_types::kind::resources;
use podium_types::object::{self, str_at};
use podium_types::{Propagation, Step};
use serde_json::Value;
use tokio::task::JoinError;
use tokio::time::Instant;

use super::DeviceManager;
use crate::volume_manager::StorageError;

/// The time for which a stopped driver keeps its slices. It is the kubelet's, and covers a container restart.
const CLEANUP_DELAY: Duration = Duration::from_secs(30);
/// The interval between checks of the drivers' sockets. It adds up to twice its length to the delay.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
enum CleanupError {
    #[error(transparent)]
    List(#[from] JoinError),
    #[error(transparent)]
    Delete(#[from] StorageError),
}

/// The drivers that may have ResourceSlices on this node, each with the time since which it has not been running.
#[derive(Default)]
pub(super) struct SliceOwners(BTreeMap<String, Option<Instant>>);

impl SliceOwners {
    /// Records which drivers are running. Returns those whose slices are due for deletion.
    fn observe(&mut self, running: &BTreeSet<String>, now: Instant) -> Vec<String> {
        self.0.extend(running.iter().map(|driver| (driver.clone(), None)));
        let mut due = Vec::new();
        for (driver, stopped_at) in &mut self.0 {
            if !running.contains(driver)
                && now.duration_since(*stopped_at.get_or_insert(now)) >= CLEANUP_DELAY
            {
                due.push(driver.clone());
            }
        }
        due
    }
}

impl DeviceManager {
    /// Notes that a driver may have ResourceSlices, and restarts its delay.
    pub(super) fn track_driver(&self, driver: &str) {
        self.state().slice_owners.0.insert(driver.to_owned(), None);
        self.driver_tracked.notify_one();
    }

    /// Deletes the ResourceSlices of DRA drivers that have stopped on this node, forever. The node's cache must be
    /// filled.
    pub(crate) async fn clean_up_slices(self: Arc<Self>, node: String) {
        match self.list_slices(&node).await {
            Ok(slices) => slices.iter().for_each(|slice| self.track_driver(driver_of(slice))),
            Err(error) => tracing::error!(%error, "cannot list the node's ResourceSlices"),
        }
        loop {
            let running = self.find_running_drivers().await;
            let expired_drivers = self.state().slice_owners.observe(&running, Instant::now());
            for driver in expired_drivers {
                match self.delete_slices(&node, &driver).await {
                    Ok(()) => drop(self.state().slice_owners.0.remove(&driver)),
                    Err(error) => {
                        tracing::warn!(driver, %error, "cannot delete ResourceSlices; will retry");
                    }
                }
            }
            if self.has_no_drivers() {
                self.driver_tracked.notified().await;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    fn has_no_drivers(&self) -> bool {
        let state = self.state();
        state.drivers.is_empty() && state.slice_owners.0.is_empty()
    }

    async fn find_running_drivers(&self) -> BTreeSet<String> {
        let registered: Vec<_> = self
            .state()
            .drivers
            .iter()
            .map(|driver| (driver.name.clone(), driver.service.clone()))
            .collect();
        let mut running = BTreeSet::new();
        for (driver, service) in registered {
            if service.is_listening().await {
                running.insert(driver);
            }
        }
        running
    }

    async fn list_slices(&self, node: &str) -> Result<Vec<Value>, JoinError> {
        let api = Arc::clone(&self.api);
        let node = node.to_owned();
        podium_tasks::spawn_blocking(move || api.list_on_node(&resources::RESOURCE_SLICES, &node))
            .await
    }

    async fn delete_slices(&self, node: &str, driver: &str) -> Result<(), CleanupError> {
        for slice in self.list_slices(node).await? {
            if driver_of(&slice) != driver {
                continue;
            }
            let delete = Step::Delete {
                key: object::key_of(resources::RESOURCE_SLICES, &slice),
                uid: object::uid(&slice).to_owned(),
                grace_seconds: None,
                propagation: Propagation::Background,
            };
            self.api.write(delete).await?;
            tracing::info!(
                driver,
                slice = object::name(&slice),
                "deleted a ResourceSlice of a stopped DRA driver"
            );
        }
        Ok(())
    }
}

fn driver_of(slice: &Value) -> &str {
    str_at(slice, &["spec", "driver"]).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_are_due_only_after_an_uninterrupted_absence() {
        let start = Instant::now();
        let mut owners = SliceOwners::default();
        for (seconds, running, due) in [
            (0, &["gpu", "nic"][..], &[][..]),
            (5, &[], &[]),
            (30, &["gpu"], &[]),
            (34, &[], &[]),
            (35, &[], &["nic"]),
            (63, &[], &["nic"]),
            (64, &["nic"], &["gpu"]),
        ] {
            let running = running.iter().map(|driver| (*driver).to_owned()).collect();
            let due: &[&str] = due;
            assert_eq!(
                owners.observe(&running, start + Duration::from_secs(seconds)),
                due,
                "{seconds}"
            );
        }
    }
}
