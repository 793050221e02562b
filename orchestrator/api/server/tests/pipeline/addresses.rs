//! Tests of cluster IP allocation, ServiceCIDRs, IPAddresses and dual-stack Services.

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
fn every_cluster_ip_has_an_ipaddress_object() {
    block_on(async {
        let world = Fixture::new().await;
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
        assert_eq!(error_of(world.get(&address_key("10.96.0.77")).await).0, 404);
        world.create(resources::SERVICES, at("b", "10.96.0.77")).await.expect("created");
        world.delete(&service_key("b"), &DeleteOptions::default()).await.expect("deleted");
        assert_eq!(error_of(world.get(&address_key("10.96.0.77")).await).0, 404);
    });
}

#[test]
fn cluster_ip_has_exactly_one_owner() {
    block_on(async {
        let world = Fixture::new().await;
        let create = async |address: &str, resource: &str, name: &str| {
            world.create(resources::IP_ADDRESSES, held(address, resource, name)).await
        };
        create("10.96.0.77", "gateways", "g").await.expect("a user's");
        let refused = error_of(world.create(resources::SERVICES, at("a", "10.96.0.77")).await);
        assert!(refused.2.ends_with("provided IP is already allocated"), "{refused:?}");
        let none = DeleteOptions::default();
        world.delete(&address_key("10.96.0.77"), &none).await.expect("deleted");
        world.create(resources::SERVICES, at("a", "10.96.0.77")).await.expect("free now");

        // The IPAddress is only a view. The Service keeps the address without it.
        world.delete(&address_key("10.96.0.77"), &none).await.expect("deleted");
        assert_eq!(error_of(world.create(resources::SERVICES, at("b", "10.96.0.77")).await).0, 422);
        assert_eq!(error_of(create("10.96.0.77", "gateways", "g").await).1, "AlreadyExists");
        assert_eq!(error_of(create("10.96.0.77", "services", "b").await).1, "AlreadyExists");
        create("10.96.0.77", "services", "a").await.expect("as it was");
    });
}

#[test]
fn added_service_cidr_allocates_until_deleted() {
    block_on(async {
        let config =
            Config { service_cidr: "10.96.0.0/29".parse().expect("a range"), ..Config::default() };
        let world = Fixture::with(config).await;
        let default = world.get(&range_key("kubernetes")).await.expect("the config's");
        assert_eq!(default["spec"]["cidrs"], json!(["10.96.0.0/29"]));
        let address = async |name: &str| {
            let made = world.create(resources::SERVICES, service(name)).await?.object;
            Ok(object::str_at(&made, &["spec", "clusterIP"]).unwrap_or_default().to_owned())
        };
        for name in ["a", "b", "c", "d", "e"] {
            assert!(address(name).await.expect("one is free").starts_with("10.96.0."));
        }
        let full = error_of::<String>(address("f").await);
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
        let outside = error_of(world.create(resources::SERVICES, at("h", "192.0.2.1")).await);
        assert!(outside.2.ends_with("10.96.0.0/29, 203.0.113.0/24"), "{outside:?}");

        // The finalizer keeps the range while an address is in use, but it allocates no more.
        let going =
            world.delete(&range_key("more"), &DeleteOptions::default()).await.expect("going");
        assert_eq!(
            going["metadata"]["finalizers"],
            json!(["networking.k8s.io/service-cidr-finalizer"])
        );
        assert_eq!(error_of::<String>(address("h").await).0, 422);
        assert_eq!(
            error_of(world.create(resources::SERVICES, at("h", "203.0.113.11")).await).0,
            422
        );
        let labels = json!({"metadata": {"labels": {"a": "b"}}});
        world.merge(&service_key("g"), "", labels).await.expect("who has an address keeps it");
    });
}

#[test]
fn service_cidrs_are_validated() {
    block_on(async {
        let pods = podium_api::pipeline::PodRange {
            cidr: "10.244.0.0/16".parse().expect("a range"),
            node_prefix: 24,
        };
        let world = Fixture::with(Config { pods: Some(pods), ..Config::default() }).await;
        let refused = async |cidr: &str| {
            error_of(world.create(resources::SERVICE_CIDRS, range("r", cidr)).await).2
        };
        for (cidr, why) in [
            ("10.0.0.0/8", "overlaps the pods' addresses 10.244.0.0/16"),
            ("10.244.7.0/24", "overlaps the pods' addresses 10.244.0.0/16"),
            ("203.0.113.7/24", "must be in canonical form (\"203.0.113.0/24\")"),
            ("203.0.113.0/31", "of at least 4 addresses"),
            ("2001:db8::/64", "must specify the pod CIDR (e.g. fd00:10:244::/64)"),
        ] {
            let message = refused(cidr).await;
            assert!(message.ends_with(why), "{message}");
        }
        let message = "ServiceCIDR.networking.k8s.io \"kubernetes\" is invalid: spec.cidrs[0]: Invalid value: \"203.0.113.0/24\": field is immutable";
        let other = json!({"spec": {"cidrs": ["203.0.113.0/24"]}});
        assert_eq!(error_of(world.merge(&range_key("kubernetes"), "", other).await).2, message);
        let bare = json!({"metadata": {"finalizers": null}});
        let kept = world.merge(&range_key("kubernetes"), "", bare).await.expect("patched").object;
        assert_eq!(object::finalizers(&kept).count(), 1, "it is protected as long as it stays");
    });
}

/// The previous release stored only an internal reservation key for each address, and no IPAddress object.
#[test]
fn allocations_of_an_older_release_are_kept() {
    block_on(async {
        let world = Fixture::new().await;
        world.create(resources::SERVICES, at("a", "10.96.0.77")).await.expect("created");
        let unknown =
            [address_key("10.96.0.77"), address_key("10.96.0.1"), range_key("kubernetes")];
        let delete = |key: &ObjectKey| Operation::Delete { key: key.storage_key().into() };
        let operations = unknown.iter().map(delete).collect();
        let transaction = Transaction { id: TransactionId(1), guards: Vec::new(), operations };
        world.store.submit(transaction).await.expect("as the version before left it");

        assert_eq!(error_of(world.create(resources::SERVICES, at("b", "10.96.0.77")).await).0, 422);
        world.create(resources::SERVICES, service("c")).await.expect("the config's range counts");
        let labels = json!({"metadata": {"labels": {"a": "b"}}});
        world.merge(&service_key("a"), "", labels).await.expect("changed");
        world.delete(&service_key("a"), &DeleteOptions::default()).await.expect("deleted");
        world.create(resources::SERVICES, at("b", "10.96.0.77")).await.expect("free now");
    });
}

fn ipv6(name: &str, services: &str, pods: &str) -> Value {
    let mut range = range(name, services);
    range["metadata"]["annotations"] = json!({"podium.dev/pod-cidr": pods});
    range
}

async fn add_ipv6(world: &Fixture) {
    let range = ipv6("ipv6", "fd00:96::/112", "fd00:244::/64");
    world.create(resources::SERVICE_CIDRS, range).await.expect("made");
}

fn with(name: &str, spec: &Value) -> Value {
    let mut service = service(name);
    for (field, value) in spec.as_object().expect("a spec") {
        service["spec"][field] = value.clone();
    }
    service
}

/// Returns a Service's IP families in order (`4`, `6`, `46` or `64`), and asserts that its cluster IPs match them.
fn families(service: &Value) -> String {
    let of = |field, is_ipv6: fn(&str) -> bool| -> String {
        let all = object::list_at(service, &["spec", field]).iter().filter_map(Value::as_str);
        all.map(|it| if is_ipv6(it) { '6' } else { '4' }).collect()
    };
    let families = of("ipFamilies", |it| it == "IPv6");
    assert_eq!(of("clusterIPs", |it| it.contains(':')), families, "{service}");
    assert_eq!(service["spec"]["clusterIP"], service["spec"]["clusterIPs"][0]);
    families
}

#[test]
fn ipv6_pod_cidr_can_be_set_only_once_and_never_removed() {
    block_on(async {
        let world = Fixture::new().await;
        let refused = async |range| error_of(world.create(resources::SERVICE_CIDRS, range).await).2;
        for (pods, why) in [
            ("fd00:96::/64", "overlaps the pods' addresses fd00:96::/64"),
            ("fd00:244::/112", "at most 96 bits, (e.g. fd00:10:244::/64)"),
            ("fe80::/64", "must contain only global or unique local addresses"),
        ] {
            let message = refused(ipv6("r", "fd00:96::/112", pods)).await;
            assert!(message.ends_with(why), "{message}");
        }
        add_ipv6(&world).await;
        let second = refused(ipv6("r", "fd00:97::/112", "fd00:245::/64")).await;
        assert!(second.ends_with("already has the IPv6 pod CIDR fd00:244::/64"), "{second}");
        world.create(resources::SERVICE_CIDRS, range("r", "fd00:97::/112")).await.expect("more");
        let bare = json!({"metadata": {"annotations": null}});
        assert_eq!(error_of(world.merge(&range_key("ipv6"), "", bare).await).0, 422);
        let none = DeleteOptions::default();
        assert_eq!(error_of(world.delete(&range_key("ipv6"), &none).await).0, 403);
    });
}

#[test]
fn service_gets_requested_families_that_the_cluster_supports() {
    block_on(async {
        let world = Fixture::new().await;
        let make = async |name: &str, spec: &Value| {
            world.create(resources::SERVICES, with(name, spec)).await.map(|made| made.object)
        };
        let prefer = json!({"ipFamilyPolicy": "PreferDualStack"});
        let require = json!({"ipFamilyPolicy": "RequireDualStack"});
        let only = json!({"ipFamilies": ["IPv6"]});
        assert_eq!(families(&make("early", &prefer).await.expect("made")), "4");
        assert!(error_of(make("a", &require).await).2.ends_with("for dual-stack services"));
        assert!(error_of(make("a", &only).await).2.ends_with("not configured on this cluster"));

        add_ipv6(&world).await;
        let turned = json!({"ipFamilyPolicy": "RequireDualStack", "clusterIP": "fd00:96::7"});
        for (name, spec, expected) in [
            ("a", &json!({}), "4"),
            ("b", &prefer, "46"),
            ("c", &require, "46"),
            ("d", &only, "6"),
            ("e", &turned, "64"),
        ] {
            assert_eq!(families(&make(name, spec).await.expect(name)), expected, "{name}");
        }
        let told = world.get(&address_key("fd00:96::7")).await.expect("its IPAddress");
        assert_eq!(told["metadata"]["labels"]["ipaddress.kubernetes.io/ip-family"], "IPv6");
        for (spec, why) in [
            (turned, "already allocated"),
            (json!({"clusterIP": "fd00:96:0::8"}), "canonical form (\"fd00:96::8\")"),
            (json!({"ipFamilies": ["IPv4", "IPv6"]}), "multiple IP families are specified"),
            (json!({"ipFamilies": ["IPv6"], "clusterIP": "10.96.0.77"}), "by `ipFamilies[0]`"),
        ] {
            let message = error_of(make("f", &spec).await).2;
            assert!(message.ends_with(why), "{message}");
        }
        let labels = json!({"metadata": {"labels": {"a": "b"}}});
        let early = world.merge(&service_key("early"), "", labels).await.expect("patched");
        assert_eq!(families(&early.object), "4", "what it has got stays");
    });
}

#[test]
fn service_secondary_ip_family_follows_the_policy_and_primary_is_immutable() {
    block_on(async {
        let world = Fixture::new().await;
        add_ipv6(&world).await;
        world.create(resources::SERVICES, at("a", "10.96.0.77")).await.expect("made");
        let change = async |spec: Value| {
            world.merge(&service_key("a"), "", json!({"spec": spec})).await.map(|it| it.object)
        };
        let both = change(json!({"ipFamilyPolicy": "PreferDualStack"})).await.expect("both");
        assert_eq!(families(&both), "46");
        let second = address_key(both["spec"]["clusterIPs"][1].as_str().expect("an address"));
        let unsaid = json!({"ipFamilyPolicy": null, "ipFamilies": null, "clusterIPs": null});
        assert_eq!(change(unsaid).await.expect("as it was")["spec"], both["spec"]);
        for spec in [
            json!({"clusterIPs": ["10.96.0.77"]}),
            json!({"clusterIPs": ["10.96.0.77", "fd00:96::7"]}),
            json!({"ipFamilies": ["IPv6", "IPv4"]}),
        ] {
            assert_eq!(error_of(change(spec.clone()).await).0, 422, "{spec}");
        }
        let one = change(json!({"ipFamilyPolicy": "SingleStack"})).await.expect("one");
        assert_eq!(one["spec"]["clusterIPs"], json!(["10.96.0.77"]));
        assert_eq!(error_of(world.get(&second).await).0, 404);
    });
}
