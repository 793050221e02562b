//! Where the addresses of Services come from, and what tells of them.

use podium_store::{Operation, Transaction, TransactionId};

use super::*;

fn address_key(address: &str) -> ObjectKey {
    ObjectKey::new(resources::IP_ADDRESSES, "", address)
}

fn range_key(name: &str) -> ObjectKey {
    ObjectKey::new(resources::SERVICE_CIDRS, "", name)
}

fn service_key(name: &str) -> ObjectKey {
    ObjectKey::new(resources::SERVICES, "default", name)
}

fn at(name: &str, address: &str) -> Value {
    let mut service = service(name);
    service["spec"]["clusterIP"] = json!(address);
    service
}

fn held(address: &str, resource: &str, name: &str) -> Value {
    let parent = json!({"resource": resource, "namespace": "default", "name": name});
    json!({"metadata": {"name": address}, "spec": {"parentRef": parent}})
}

fn range(name: &str, cidr: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"cidrs": [cidr]}})
}

#[test]
fn every_address_of_a_service_has_its_ip_address() {
    block_on(async {
        let world = World::new().await;
        let first = world.get(&address_key("10.96.0.1")).await.expect("that of kubernetes");
        let parent = json!({"resource": "services", "namespace": "default", "name": "kubernetes"});
        assert_eq!(first["spec"]["parentRef"], parent);
        let label = &first["metadata"]["labels"]["ipaddress.kubernetes.io/managed-by"];
        assert_eq!(label, "ipallocator.k8s.io");

        world.create(resources::SERVICES, at("a", "10.96.0.77")).await.expect("created");
        assert_eq!(
            object::uid(&world.get(&address_key("10.96.0.77")).await.expect("made")).len(),
            36
        );
        let external = json!({"spec": {"type": "ExternalName", "externalName": "x.example", "clusterIP": null, "clusterIPs": null, "ports": null}});
        world.merge(&service_key("a"), "", external).await.expect("patched");
        assert_eq!(told_of(world.get(&address_key("10.96.0.77")).await).0, 404);
        world.create(resources::SERVICES, at("b", "10.96.0.77")).await.expect("created");
        world.delete(&service_key("b"), &DeleteOptions::default()).await.expect("deleted");
        assert_eq!(told_of(world.get(&address_key("10.96.0.77")).await).0, 404);
    });
}

#[test]
fn an_address_is_kept_by_whoever_has_it_and_nobody_else() {
    block_on(async {
        let world = World::new().await;
        let create = async |address: &str, resource: &str, name: &str| {
            world.create(resources::IP_ADDRESSES, held(address, resource, name)).await
        };
        create("10.96.0.77", "gateways", "g").await.expect("a user's");
        let refused = told_of(world.create(resources::SERVICES, at("a", "10.96.0.77")).await);
        assert!(refused.2.ends_with("provided IP is already allocated"), "{refused:?}");
        let none = DeleteOptions::default();
        world.delete(&address_key("10.96.0.77"), &none).await.expect("deleted");
        world.create(resources::SERVICES, at("a", "10.96.0.77")).await.expect("free now");

        // The object only tells who has the address: without it, the Service has it still.
        world.delete(&address_key("10.96.0.77"), &none).await.expect("deleted");
        assert_eq!(told_of(world.create(resources::SERVICES, at("b", "10.96.0.77")).await).0, 422);
        assert_eq!(told_of(create("10.96.0.77", "gateways", "g").await).1, "AlreadyExists");
        assert_eq!(told_of(create("10.96.0.77", "services", "b").await).1, "AlreadyExists");
        create("10.96.0.77", "services", "a").await.expect("as it was");
    });
}

#[test]
fn a_range_that_is_added_gives_addresses_until_it_is_deleted() {
    block_on(async {
        let config =
            Config { service_cidr: "10.96.0.0/29".parse().expect("a range"), ..Config::default() };
        let world = World::with(config).await;
        let default = world.get(&range_key("kubernetes")).await.expect("the config's");
        assert_eq!(default["spec"]["cidrs"], json!(["10.96.0.0/29"]));
        let address = async |name: &str| {
            let made = world.create(resources::SERVICES, service(name)).await?.object;
            Ok(object::str_at(&made, &["spec", "clusterIP"]).unwrap_or_default().to_owned())
        };
        for name in ["a", "b", "c", "d", "e"] {
            assert!(address(name).await.expect("one is free").starts_with("10.96.0."));
        }
        let full = told_of::<String>(address("f").await);
        assert!(full.2.ends_with("range is full"), "{full:?}");

        world
            .create(resources::SERVICE_CIDRS, range("more", "203.0.113.0/24"))
            .await
            .expect("made");
        assert!(address("f").await.expect("room again").starts_with("203.0.113."));
        world
            .create(resources::SERVICES, at("g", "203.0.113.10"))
            .await
            .expect("one that is named");
        let outside = told_of(world.create(resources::SERVICES, at("h", "192.0.2.1")).await);
        assert!(outside.2.ends_with("10.96.0.0/29, 203.0.113.0/24"), "{outside:?}");

        // Its finalizer keeps it as long as somebody has an address of it; it gives no more.
        let going =
            world.delete(&range_key("more"), &DeleteOptions::default()).await.expect("going");
        assert_eq!(
            going["metadata"]["finalizers"],
            json!(["networking.k8s.io/service-cidr-finalizer"])
        );
        assert_eq!(told_of::<String>(address("h").await).0, 422);
        assert_eq!(
            told_of(world.create(resources::SERVICES, at("h", "203.0.113.11")).await).0,
            422
        );
        let labels = json!({"metadata": {"labels": {"a": "b"}}});
        world.merge(&service_key("g"), "", labels).await.expect("who has an address keeps it");
    });
}

#[test]
fn ranges_are_checked() {
    block_on(async {
        let pods = podium_api::pipeline::PodRange {
            cidr: "10.244.0.0/16".parse().expect("a range"),
            node_prefix: 24,
        };
        let world = World::with(Config { pods: Some(pods), ..Config::default() }).await;
        let refused = async |cidr: &str| {
            told_of(world.create(resources::SERVICE_CIDRS, range("r", cidr)).await).2
        };
        for (cidr, why) in [
            ("10.0.0.0/8", "overlaps the pods' addresses 10.244.0.0/16"),
            ("10.244.7.0/24", "overlaps the pods' addresses 10.244.0.0/16"),
            ("203.0.113.7/24", "must be in canonical form (\"203.0.113.0/24\")"),
            ("203.0.113.0/31", "of at least 4 addresses"),
            ("2001:db8::/64", "not supported by Podium yet"),
        ] {
            let message = refused(cidr).await;
            assert!(message.ends_with(why), "{message}");
        }
        let message = "ServiceCIDR.networking.k8s.io \"kubernetes\" is invalid: spec.cidrs: Invalid value: [\"203.0.113.0/24\"]: field is immutable";
        let other = json!({"spec": {"cidrs": ["203.0.113.0/24"]}});
        assert_eq!(told_of(world.merge(&range_key("kubernetes"), "", other).await).2, message);
        let bare = json!({"metadata": {"finalizers": null}});
        let kept = world.merge(&range_key("kubernetes"), "", bare).await.expect("patched").object;
        assert_eq!(object::finalizers(&kept).count(), 1, "it is protected as long as it stays");
    });
}

/// The version before knew claims alone.
#[test]
fn addresses_of_an_earlier_version_stay_given() {
    block_on(async {
        let world = World::new().await;
        world.create(resources::SERVICES, at("a", "10.96.0.77")).await.expect("created");
        let unknown =
            [address_key("10.96.0.77"), address_key("10.96.0.1"), range_key("kubernetes")];
        let delete = |key: &ObjectKey| Operation::Delete { key: key.storage_key().into() };
        let operations = unknown.iter().map(delete).collect();
        let transaction = Transaction { id: TransactionId(1), guards: Vec::new(), operations };
        world.store.submit(transaction).await.expect("as the version before left it");

        assert_eq!(told_of(world.create(resources::SERVICES, at("b", "10.96.0.77")).await).0, 422);
        world.create(resources::SERVICES, service("c")).await.expect("the config's range counts");
        let labels = json!({"metadata": {"labels": {"a": "b"}}});
        world.merge(&service_key("a"), "", labels).await.expect("changed");
        world.delete(&service_key("a"), &DeleteOptions::default()).await.expect("deleted");
        world.create(resources::SERVICES, at("b", "10.96.0.77")).await.expect("free now");
    });
}
