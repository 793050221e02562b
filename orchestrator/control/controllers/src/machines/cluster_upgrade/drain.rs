//! What the drain of a node waits for: its pods, their PodDisruptionBudgets, and volumes whose only in-sync replica is
//! on the node.
//!
//! A budget does not prevent the cordon, because an operator may release its pod only once the node is cordoned. No pod
//! is evicted while a budget blocks.

use std::collections::BTreeMap;
use std::time::Duration;

use podium_types::ObjectKey;
use podium_types::problem::UpgradeWait;

use crate::cache::Cache;
use crate::pod::Pod;
use crate::scheduler;
use crate::volumes::volume_drivers::replicated;
use crate::workloads::disruption::{
    Budget, EvictionBlocker, EvictionBudget, find_budget, has_unready_pod_elsewhere,
};

/// The time that an operator gets to react to a cordon, such as by promoting a standby, before its pod is stopped in
/// place.
const OPERATOR_DELAY: Duration = Duration::from_mins(2);

/// The pods to evict before a machine reboots: those that a controller recreates elsewhere.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct DrainState {
    /// The number of pods to evict that are still on the node.
    pub(super) remaining_count: usize,
    /// Pods that their budgets allow to be evicted together, with their UIDs.
    pub(super) evictable: Vec<(ObjectKey, String)>,
    /// Messages for obstacles that also prevent the cordon, such as volumes whose other replicas are catching up.
    pub(super) obstacles: Vec<String>,
    /// A message for each pod whose budget allows no eviction now.
    pub(super) blocked: Vec<String>,
    /// A message for each pod that fits no other node, and whose budget will therefore not allow the drain.
    pub(super) immovable: Vec<String>,
    pub(super) is_only_node: bool,
}

impl DrainState {
    /// Leaves the immovable pods for the machine to stop, once their budgets have blocked for long enough.
    pub(super) fn stop_in_place(&mut self, blocked_for: Duration) {
        if self.is_only_node || blocked_for >= OPERATOR_DELAY {
            self.remaining_count -= self.immovable.len();
            self.immovable.clear();
        }
    }

    /// Whether a PodDisruptionBudget holds up the drain.
    pub(super) fn is_blocked(&self) -> bool {
        !self.blocked.is_empty() || !self.immovable.is_empty()
    }

    /// The pods to evict now.
    pub(super) fn list_evictions(&self) -> Vec<(ObjectKey, String)> {
        if self.is_blocked() { Vec::new() } else { self.evictable.clone() }
    }

    /// The messages for everything that holds up the drain.
    pub(super) fn list_waits(&self) -> impl Iterator<Item = &String> {
        self.obstacles.iter().chain(&self.immovable).chain(&self.blocked)
    }
}

/// Counts the pods and volumes that a node's drain waits for, and sorts out which pods may be evicted now.
pub(super) fn compute_state(cache: &Cache, node: &str) -> DrainState {
    let is_only_node = cache.nodes().count() == 1;
    let mut state = DrainState { is_only_node, ..DrainState::default() };
    let pods = cache.pods_on(node).filter(|pod| !pod.finished() && pod.is_movable());
    let pods: Vec<&Pod> = pods.map(|pod| &**pod).collect();
    state.remaining_count = pods.len();
    let running: Vec<&Pod> = pods.into_iter().filter(|pod| !pod.terminating()).collect();
    let immovable = find_immovable(cache, node, &running);
    let mut eviction_budget = EvictionBudget::default();
    for pod in running {
        let name = &pod.key.name;
        if let Some(budget) = immovable.get(&*pod.key) {
            if has_unready_pod_elsewhere(cache, budget, node) {
                state
                    .blocked
                    .push(UpgradeWait::Budget { budget: &budget.name, pod: name }.to_string());
            } else {
                let wait = UpgradeWait::Immovable { budget: &budget.name, pod: name };
                state.immovable.push(wait.to_string());
            }
            continue;
        }
        match eviction_budget.take(cache, pod) {
            Ok(()) => state.evictable.push(((*pod.key).clone(), pod.metadata.uid.to_string())),
            Err(EvictionBlocker::Later) => {}
            Err(EvictionBlocker::By(budget)) => {
                state
                    .blocked
                    .push(UpgradeWait::Budget { budget: &budget.name, pod: name }.to_string());
            }
            Err(EvictionBlocker::BySeveral) => {
                state.blocked.push(UpgradeWait::Budgets { pod: name }.to_string());
            }
        }
    }
    for claim in replicated::waiting_for(cache, node) {
        state.remaining_count += 1;
        state.obstacles.push(format!("the other replicas of PVC {claim} are catching up"));
    }
    state
}

/// Finds the pods that fit no other node, if they are more than their budget allows to be down. Returns each one's
/// budget. Evicting some of them would only interrupt them, because their replacements cannot start.
fn find_immovable<'a>(
    cache: &'a Cache,
    node: &str,
    pods: &[&'a Pod],
) -> BTreeMap<&'a ObjectKey, &'a ObjectKey> {
    let mut pods_by_budget = BTreeMap::<_, Vec<&Pod>>::new();
    for pod in pods {
        if let Budget::Some { key, allowed } = find_budget(cache, pod) {
            let allowed = usize::try_from(allowed).unwrap_or_default();
            pods_by_budget.entry((key, allowed)).or_default().push(pod);
        }
    }
    let mut immovable = BTreeMap::new();
    for ((budget, allowed), mut covered) in pods_by_budget {
        // The first check saves the scan of the nodes.
        if covered.len() > allowed {
            covered.retain(|pod| !scheduler::fits_other_node(cache, pod, node));
        }
        if covered.len() > allowed {
            immovable.extend(covered.into_iter().map(|pod| (&*pod.key, budget)));
        }
    }
    immovable
}
