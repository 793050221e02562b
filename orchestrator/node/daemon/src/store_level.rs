//! Decides which store feature level this voter offers. The cluster's level never falls, so a level waits until no
//! rollback needs a lower one; see docs/operate/consistency.md.

use std::sync::Arc;

use podium_control_plane::RaftStore;
use podium_store::{FeatureLevel, StoreHandle as _};
use podium_types::kind::resources;
use podium_types::kinds::podium::machine::STORE_LEVEL;
use podium_types::{ObjectKey, object};
use podium_upgrade::SlotInventory;
use podium_uplink::informer::Informer;
use serde_json::Value;
use tokio::sync::watch;

/// Offers the other Raft members the store format version (feature level) that this machine supports, whenever the boot
/// slots or the Machine's annotation change.
pub(crate) async fn run(
    name: String,
    store: Arc<RaftStore>,
    mut slots: watch::Receiver<SlotInventory>,
) {
    let key = ObjectKey::new(resources::MACHINES, "", name).storage_key();
    let mut machines = Informer::new(store.clone(), key.clone());
    loop {
        let requested = store.local().get(&key).and_then(|record| read_request(&record.value));
        if let Some(level) = choose_offer(&slots.borrow_and_update(), requested) {
            store.offer(level);
        }
        tokio::select! {
            _ = machines.next() => {}
            Ok(()) = slots.changed() => {}
        }
    }
}

fn read_request(machine: &[u8]) -> Option<u32> {
    let machine: Value = serde_json::from_slice(machine).ok()?;
    let text = object::annotation(&machine, STORE_LEVEL)?;
    let level = text.trim().parse();
    level
        .inspect_err(|_| {
            tracing::warn!(text, "ignoring the annotation {STORE_LEVEL}, which is not a number");
        })
        .ok()
}

/// Returns `None` to leave the offer unchanged: during boot assessment, and on a machine without boot slots or a
/// request.
fn choose_offer(slots: &SlotInventory, requested: Option<u32>) -> Option<FeatureLevel> {
    if slots.store_level.max(requested)? < FeatureLevel::SUPPORTED.0 {
        return Some(FeatureLevel::OFFERED);
    }
    slots.running.blessed.then_some(FeatureLevel::SUPPORTED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_level_waits_for_both_slots_or_a_request() {
        let choose = |blessed, slot_level, requested| {
            let mut slots = SlotInventory::default();
            slots.running.blessed = blessed;
            slots.store_level = slot_level;
            choose_offer(&slots, requested).map(|level| level.0)
        };
        assert_eq!(choose(true, Some(3), None), Some(2));
        assert_eq!(choose(true, Some(4), None), Some(4));
        assert_eq!(choose(true, Some(3), Some(4)), Some(4));
        assert_eq!(choose(false, Some(3), Some(4)), None);
        assert_eq!(choose(true, None, None), None);
        assert_eq!(choose(true, None, Some(4)), Some(4));
    }
}
