use podium_types::kind::resources::RESOURCE_CLAIMS;
use podium_types::object::list_at;
use podium_types::{ObjectKey, Step};
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::objects;
use crate::{assert_at_rest, cluster};

fn object(kind: &str, name: &str, spec: Value) -> Value {
    let object = json!({"apiVersion": "resource.k8s.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec});
    if kind.starts_with("ResourceClaim") { objects::within("default", object) } else { object }
}

/// Publishes a pool on n2 with one slice for each of these partial specs.
fn publish(cluster: &mut Cluster, specs: &[Value], slice_count: usize) {
    for (index, mut spec) in specs.iter().cloned().enumerate() {
        spec["pool"] = json!({"name": "pool", "generation": 1, "resourceSliceCount": slice_count});
        (spec["driver"], spec["nodeName"]) = (json!("example.com"), json!("n2"));
        cluster.put(object("ResourceSlice", &format!("slice-{index}"), spec));
    }
    cluster.settle();
}

fn with_devices(devices: Value) -> Cluster {
    let mut cluster = cluster(2);
    cluster.put(object("DeviceClass", "any", json!({})));
    publish(&mut cluster, &[json!({"devices": devices})], 1);
    cluster
}

fn exactly(mut request: Value) -> Value {
    request["deviceClassName"] = json!("any");
    json!({"requests": [{"name": "r", "exactly": request}]})
}

fn add_pod(cluster: &mut Cluster, name: &str, field: &str, source: &str) {
    cluster.make_with(
        objects::pod(name, name, 100),
        json!({"resourceClaims": [{"name": "e", field: source}]}),
    );
}

/// Creates a claim and a pod of the same name, and returns the claim's devices.
fn allocate(cluster: &mut Cluster, name: &str, devices: Value) -> String {
    cluster.put(object("ResourceClaim", name, json!({"devices": devices})));
    add_pod(cluster, name, "resourceClaimName", name);
    cluster.settle();
    assert_at_rest(cluster);
    devices_of(cluster, name)
}

fn devices_of(cluster: &Cluster, claim: &str) -> String {
    let claim =
        cluster.api.get(&ObjectKey::new(RESOURCE_CLAIMS, "default", claim)).expect("a claim");
    let results = list_at(&claim, &["status", "allocation", "devices", "results"]);
    results.iter().filter_map(|it| it["device"].as_str()).collect::<Vec<_>>().join(" ")
}

#[test]
fn generated_claims_never_share_a_device_and_end_with_their_pods() {
    let mut cluster = with_devices(json!([{"name": "x"}, {"name": "y"}]));
    ["a", "b", "c"]
        .into_iter()
        .for_each(|it| add_pod(&mut cluster, it, "resourceClaimTemplateName", "t"));
    cluster.put(object(
        "ResourceClaimTemplate",
        "t",
        json!({"spec": {"devices": exactly(json!({}))}}),
    ));
    cluster.scramble(|cluster| {
        let all: String =
            cluster.names(&RESOURCE_CLAIMS).iter().map(|it| devices_of(cluster, it)).collect();
        assert!(all.matches('x').count() <= 1 && all.matches('y').count() <= 1, "{all}");
    });
    assert_eq!(cluster.hosts(), ["", "n2", "n2"]);
    assert!(
        cluster
            .event_messages("FailedScheduling")
            .contains(&json!("0/2 nodes are available: 2 cannot allocate all claims."))
    );
    let running =
        cluster.active().into_iter().find(|it| cluster.pod(it)["spec"]["nodeName"] == "n2");
    cluster.exit(&running.expect("a pod"), 0);
    cluster.settle();
    assert_eq!(cluster.hosts(), ["n2", "n2"]);
    assert_eq!(cluster.names(&RESOURCE_CLAIMS).len(), 2);
    cluster.active().iter().for_each(|it| cluster.delete_pod(it));
    cluster.settle();
    assert_eq!(cluster.names(&RESOURCE_CLAIMS).len(), 0);
    assert_at_rest(&cluster);
}

#[test]
fn shared_claim_is_deallocated_after_its_last_pod() {
    let mut cluster = with_devices(json!([{"name": "x"}]));
    add_pod(&mut cluster, "b", "resourceClaimName", "a");
    assert_eq!(allocate(&mut cluster, "a", exactly(json!({}))), "x");
    assert_eq!(cluster.hosts(), ["n2", "n2"]);
    for (pod, devices) in [("a", "x"), ("b", "")] {
        cluster.delete_pod(pod);
        cluster.settle();
        assert_eq!(devices_of(&cluster, "a"), devices);
    }
}

#[test]
fn pod_that_no_longer_fits_frees_its_devices() {
    let mut cluster = with_devices(json!([{"name": "x"}]));
    cluster.put(object("ResourceClaim", "a", json!({"devices": exactly(json!({}))})));
    add_pod(&mut cluster, "a", "resourceClaimName", "a");
    while devices_of(&cluster, "a").is_empty() {
        assert!(cluster.advance());
    }
    cluster.respec(&objects::node_key("n2"), json!({"unschedulable": true}));
    cluster.settle();
    assert_eq!((cluster.hosts(), devices_of(&cluster, "a")), (vec![String::new()], String::new()));
    assert_at_rest(&cluster);
}

#[test]
fn allocator_honours_selectors_constraints_and_alternatives() {
    let device = |name, numa| json!({"name": name, "attributes": {"numa": {"int": numa}}});
    let constrained = |count, kind: &str| {
        let mut devices = exactly(json!({"count": count}));
        devices["constraints"] = json!([{kind: "example.com/numa"}]);
        devices
    };
    let subrequest = |name, count| json!({"name": name, "deviceClassName": "any", "count": count});
    for (devices, expected) in [
        (exactly(json!({"selectors": [{"cel": {"expression": "y"}}]})), "y"),
        (exactly(json!({"allocationMode": "All"})), "x y z"),
        (constrained(2, "matchAttribute"), "y z"),
        (constrained(2, "distinctAttribute"), "x y"),
        (constrained(3, "distinctAttribute"), ""),
        (
            json!({"requests": [{"name": "r", "firstAvailable": [subrequest("four", 4), subrequest("two", 2)]}]}),
            "x y",
        ),
    ] {
        let mut cluster = with_devices(json!([device("x", 0), device("y", 1), device("z", 1)]));
        assert_eq!(allocate(&mut cluster, "a", devices.clone()), expected, "{devices}");
    }
}

#[test]
fn tainted_device_needs_a_toleration() {
    let mut cluster =
        with_devices(json!([{"name": "x", "taints": [{"key": "hot", "effect": "NoSchedule"}]}]));
    assert_eq!(allocate(&mut cluster, "a", exactly(json!({}))), "");
    assert_eq!(
        allocate(
            &mut cluster,
            "b",
            exactly(json!({"tolerations": [{"key": "hot", "operator": "Exists"}]}))
        ),
        "x"
    );
}

#[test]
fn shared_device_requests_are_rounded_up_and_limited_by_capacity() {
    let memory = json!({"value": "10", "requestPolicy": {"default": "2", "validRange": {"min": "2", "step": "2"}}});
    let mut cluster = with_devices(
        json!([{"name": "x", "allowMultipleAllocations": true, "capacity": {"memory": memory}}]),
    );
    for (name, amount, expected) in [("a", "5", "x"), ("b", "5", ""), ("c", "4", "x")] {
        assert_eq!(
            allocate(
                &mut cluster,
                name,
                exactly(json!({"capacity": {"requests": {"memory": amount}}}))
            ),
            expected
        );
    }
}

#[test]
fn device_partition_is_allocated_only_from_complete_pool_with_free_counters() {
    let counters = |amount| json!({"memory": {"value": amount}});
    let device = |name, amount| json!({"name": name, "consumesCounters": [{"counterSet": "card", "counters": counters(amount)}]});
    let slices = [
        json!({"devices": [device("left", "1"), device("whole", "2"), device("right", "1")]}),
        json!({"sharedCounters": [{"name": "card", "counters": counters("2")}]}),
    ];
    let mut cluster = with_devices(json!([]));
    publish(&mut cluster, &slices, 3);
    assert_eq!(allocate(&mut cluster, "a", exactly(json!({}))), "");
    publish(&mut cluster, &slices, 2);
    assert_eq!(devices_of(&cluster, "a"), "left");
    assert_eq!(allocate(&mut cluster, "b", exactly(json!({}))), "right");
}

#[test]
fn admin_access_needs_a_namespace_label_and_occupies_no_device() {
    let mut cluster = with_devices(json!([{"name": "x"}]));
    let admin = exactly(json!({"adminAccess": true}));
    let object = object("ResourceClaim", "a", json!({"devices": admin}));
    let error = cluster.api.rejection(Step::Create { resource: RESOURCE_CLAIMS, object });
    assert!(error.contains("spec.devices.requests[0].exactly.adminAccess: Forbidden"), "{error}");
    let label = json!({"metadata": {"labels": {"resource.kubernetes.io/admin-access": "true"}}});
    cluster.patch(&objects::namespace_key("default"), None, label);
    for (name, devices) in [("a", admin.clone()), ("b", exactly(json!({}))), ("c", admin)] {
        assert_eq!(allocate(&mut cluster, name, devices), "x");
    }
}
