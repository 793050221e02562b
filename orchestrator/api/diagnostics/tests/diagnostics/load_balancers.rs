//! Load balancers.

use podium_diagnostics::Reason;
use podium_types::kind::resources;
use podium_types::kinds::podium::address_pool::GIVEN;
use serde_json::{Value, json};

use crate::fixture::{Fixture, condition, ready, says};

#[test]
fn a_load_balancer_says_why_it_has_no_address_or_nobody_announces_it() {
    let mut world = Fixture::with(ready());
    let slice = json!({
        "metadata": {"labels": {"kubernetes.io/service-name": "web"}},
        "endpoints": [{"conditions": {"ready": true}}],
    });
    world.put(resources::ENDPOINT_SLICES, "shop/web-x", slice);
    let serve = |world: &mut Fixture, status: Value| {
        let service = json!({"spec": {"type": "LoadBalancer"}, "status": status});
        world.put(resources::SERVICES, "shop/web", service);
    };
    serve(&mut world, json!({}));
    says(&world.at("service.web"), Reason::NoAddress, "no AddressPool is for it", "AddressPool");
    serve(&mut world, json!({"conditions": [condition(GIVEN, "False", "192.0.2.7 is in use")]}));
    says(&world.at("service.web"), Reason::NoAddress, "192.0.2.7 is in use", "addresspools");
    serve(&mut world, json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.8"}]}}));
    assert_eq!(world.listed(), [], "a cloud's");
    let given =
        |nodes| json!({"spec": {"service": {"uid": "web"}, "announce": "Link", "nodes": nodes}});
    world.put(resources::ANNOUNCEMENTS, "192.0.2.8", given(json!([])));
    says(&world.at("service.web"), Reason::NotAnnounced, "a link in its network", "addresses");
    world.put(resources::ANNOUNCEMENTS, "192.0.2.8", given(json!(["n1"])));
    assert_eq!(world.listed(), []);
}

#[test]
fn pending_load_balancer_is_reported_without_endpoints() {
    let mut world = Fixture::with(ready());
    world.put(resources::SERVICES, "shop/web", json!({"spec": {"type": "LoadBalancer"}}));
    let reasons: Vec<_> = world.listed().iter().map(|it| world.at(&it.0).reason).collect();
    assert_eq!(reasons, [Reason::NoEndpoints, Reason::NoAddress]);
}
