//! Node drain checks for upgrades: pods, PodDisruptionBudgets, and volumes whose only in-sync replica is on the node.

use podium_types::ObjectKey;
use podium_types::problem::UpgradeWait;

use crate::cache::Cache;
use crate::volumes::volume_drivers::replicated;
use crate::workloads::disruption::{EvictionBlocker, EvictionBudget};

/// The pods to evict before a machine reboots: those that a controller recreates elsewhere.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct DrainState {
    /// The number of pods to evict that are still on the node.
    pub(super) remaining_count: usize,
    /// Pods that may all be evicted now, with their UIDs.
    pub(super) evictable: Vec<(ObjectKey, String)>,
    /// Messages for budgets that allow no eviction and for volumes whose other replicas are catching up.
    pub(super) blockers: Vec<String>,
}

/// Counts the pods and volumes that a node's drain waits for, and sorts out which pods may be evicted now.
pub(super) fn compute_state(cache: &Cache, node: &str) -> DrainState {
    let mut state = DrainState::default();
    let mut eviction_budget = EvictionBudget::default();
    for pod in cache.pods_on(node).filter(|pod| !pod.finished()) {
        if !pod.is_movable() {
            continue;
        }
        state.remaining_count += 1;
        if pod.terminating() {
            continue;
        }
        let name = &pod.key.name;
        match eviction_budget.take(cache, pod) {
            Ok(()) => state.evictable.push(((*pod.key).clone(), pod.metadata.uid.to_string())),
            Err(EvictionBlocker::Later) => {}
            Err(EvictionBlocker::By(budget)) => {
                state
                    .blockers
                    .push(UpgradeWait::Budget { budget: &budget.name, pod: name }.to_string());
            }
            Err(EvictionBlocker::BySeveral) => {
                state.blockers.push(UpgradeWait::Budgets { pod: name }.to_string());
            }
        }
    }
    for claim in replicated::waiting_for(cache, node) {
        state.remaining_count += 1;
        state.blockers.push(format!("the other replicas of PVC {claim} are catching up"));
    }
    state
}
