//! Tests of the per-namespace read budget of diagnostics.

use podium_diagnostics::Reason;
use podium_types::kind::resources;
use serde_json::json;

use crate::fixture::{Fixture, NO_TAG, says, unpulled};

#[test]
fn read_budget_is_per_namespace_and_exhaustion_is_reported() {
    let mut world = Fixture::new(16);
    let mut large = unpulled(NO_TAG);
    large["spec"]["containers"][0]["args"] = json!(["x".repeat(256 << 10)]);
    for n in 0..16 {
        world.put(resources::PODS, &format!("shop/p{n}"), large.clone());
    }
    let service = json!({"spec": {"selector": {"app": "web"}}});
    for n in 0..20 {
        world.put(resources::SERVICES, &format!("shop/s{n}"), service.clone());
    }
    world.put(resources::NAMESPACES, "tail", json!({}));
    world.put(resources::PODS, "tail/a", unpulled(NO_TAG));
    world.put(resources::SERVICES, "tail/last", service);

    let listed = world.listed();
    let troubles = world.look().survey("").troubles;
    let reason = |name: &str| {
        let found = troubles.iter().find(|trouble| {
            trouble.also_affects.iter().chain([&trouble.subject]).any(|object| object.name == name)
        });
        found.map(|trouble| trouble.reason)
    };
    assert_eq!(reason("shop"), Some(Reason::Incomplete));
    assert_eq!(reason("s0"), Some(Reason::ImageNotFound));
    assert_eq!(reason("s9"), None);
    assert_eq!(reason("last"), Some(Reason::ImageNotFound));
    let is_true = |it: Reason| matches!(it, Reason::ImageNotFound | Reason::Incomplete);
    assert!(listed.iter().all(|it| is_true(it.2)), "{listed:?}");
    says(&world.at("namespace.shop"), Reason::Incomplete, "incomplete", "Query a single");
}
