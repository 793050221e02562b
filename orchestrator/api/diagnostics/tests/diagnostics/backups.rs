//! Tests of backup diagnoses.

use podium_diagnostics::Reason;
use podium_types::kind::resources;
use serde_json::json;

use crate::fixture::{Fixture, condition, ready, says};

#[test]
fn unrestorable_backup_is_reported() {
    let mut world = Fixture::with(ready());
    let plan = |rehearsed: &str| {
        let said = [
            condition("BackedUp", "True", ""),
            condition("Rehearsed", rehearsed, "chunks/ab is missing"),
        ];
        json!({"spec": {}, "status": {"conditions": said}})
    };
    world.put(resources::BACKUP_PLANS, "cluster", plan("True"));
    assert_eq!(world.listed(), []);
    world.put(resources::BACKUP_PLANS, "cluster", plan("False"));
    let trouble = world.look().survey("").troubles.remove(0);
    says(&trouble, Reason::RehearsalFailed, "chunks/ab is missing", "podium backup now");
}
