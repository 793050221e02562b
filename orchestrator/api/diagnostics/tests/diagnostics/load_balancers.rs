//! Tests of LoadBalancer Service diagnoses.

use podium_diagnostics::Reason;
use podium_types::event_record::WRITE_REFUSED;
use podium_types::kind::resources;
use podium_types::kinds::podium::address_pool::{ADDRESS_ASSIGNED, PUBLISHED};
use serde_json::{Value, json};

use crate::fixture::{Fixture, ago, condition, ready, says};

#[test]
fn load_balancer_reports_missing_or_unannounced_address() {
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
    says(&world.at("service.web"), Reason::NoAddress, "no AddressPool selects it", "AddressPool");
    serve(
        &mut world,
        json!({"conditions": [condition(ADDRESS_ASSIGNED, "False", "192.0.2.7 is in use")]}),
    );
    says(&world.at("service.web"), Reason::NoAddress, "192.0.2.7 is in use", "addresspools");
    serve(&mut world, json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.8"}]}}));
    assert_eq!(world.listed(), [], "a cloud's");
    let given =
        |nodes| json!({"spec": {"service": {"uid": "web"}, "announce": "Link", "nodes": nodes}});
    world.put(resources::ANNOUNCEMENTS, "192.0.2.8", given(json!([])));
    says(
        &world.at("service.web"),
        Reason::NotAnnounced,
        "an interface in that subnet",
        "addresses",
    );
    world.put(resources::ANNOUNCEMENTS, "192.0.2.8", given(json!(["n1"])));
    assert_eq!(world.listed(), []);
}

#[test]
fn missing_load_balancer_address_is_reported_even_if_the_service_has_no_endpoints() {
    let mut world = Fixture::with(ready());
    world.put(resources::SERVICES, "shop/web", json!({"spec": {"type": "LoadBalancer"}}));
    let reasons: Vec<_> = world.listed().iter().map(|it| world.at(&it.0).reason).collect();
    assert_eq!(reasons, [Reason::NoEndpoints, Reason::NoAddress]);
}

#[test]
fn conflict_is_reported_while_another_controllers_status_stands() {
    for (rewrites, ingress, is_reported) in [
        (3, json!([]), true),
        (3, json!([{"hostname": "lb.example.com"}]), true),
        (3, json!([{"ip": "192.0.2.8"}]), false),
        (2, json!([]), false),
    ] {
        let mut world = Fixture::with(ready());
        let record = json!({"addresses": ["192.0.2.8"], "time": 0, "rewrites": rewrites});
        let service = json!({
            "metadata": {"annotations": {PUBLISHED: record.to_string()}},
            "spec": {"type": "LoadBalancer"}, "status": {"loadBalancer": {"ingress": ingress}},
        });
        world.put(resources::SERVICES, "shop/web", service);
        let reasons: Vec<_> =
            world.listed().iter().map(|listed| world.at(&listed.0).reason).collect();
        assert_eq!(reasons.contains(&Reason::AddressConflict), is_reported, "{rewrites} {ingress}");
    }
}

#[test]
fn refused_status_write_is_not_blamed_on_the_pools() {
    let mut world = Fixture::with(ready());
    world.put(resources::SERVICES, "shop/web", json!({"spec": {"type": "LoadBalancer"}}));
    let subject = json!({"apiVersion": "v1", "kind": "Service", "namespace": "shop", "name": "web", "uid": "web"});
    let event =
        json!({"involvedObject": subject, "reason": WRITE_REFUSED, "lastTimestamp": ago(1)});
    world.put(resources::EVENTS, "shop/refused.web.1", event);
    let reasons: Vec<_> = world.listed().iter().map(|listed| listed.2).collect();
    assert_eq!(reasons, [Reason::WriteRefused, Reason::NoEndpoints]);
}
