//! What keeps a machine from going down: its pods, their disruption budgets, and volumes of which it has the only copy in sync.

use podium_types::ObjectKey;

use crate::cache::Cache;
use crate::disruption::{EvictionBlocker, EvictionBudget};
use crate::volume_drivers::replicated;

/// The pods that have to leave a machine before it goes down: those that somebody makes anew elsewhere.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct DrainState {
    /// How many are still there.
    pub(super) left: usize,
    /// Those that may be evicted now, all of them, with their uids.
    pub(super) free: Vec<(ObjectKey, String)>,
    /// Budgets that let none of theirs go, and volumes whose other copies are catching up, in words.
    pub(super) blocked: Vec<String>,
}

/// Looks at the pods of a node.
pub(super) fn leaving(world: &Cache, node: &str) -> DrainState {
    let mut leaving = DrainState::default();
    let mut allowance = EvictionBudget::default();
    for pod in world.pods_on(node).filter(|pod| !pod.finished()) {
        if !pod.is_movable() {
            continue;
        }
        leaving.left += 1;
        if pod.terminating() {
            continue;
        }
        let name = &pod.key.name;
        match allowance.take(world, pod) {
            Ok(()) => leaving.free.push(((*pod.key).clone(), pod.metadata.uid.to_string())),
            Err(EvictionBlocker::Later) => {}
            Err(EvictionBlocker::By(budget)) => {
                leaving.blocked.push(format!("disruption budget {} keeps {name}", budget.name));
            }
            Err(EvictionBlocker::BySeveral) => {
                leaving.blocked.push(format!("several disruption budgets keep {name}"));
            }
        }
    }
    for claim in replicated::waiting_for(world, node) {
        leaving.left += 1;
        leaving.blocked.push(format!("the other copies of the claim {claim} are catching up"));
    }
    leaving
}
