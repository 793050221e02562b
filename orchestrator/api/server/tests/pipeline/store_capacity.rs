//! Tests of the storage quota and node write limits.

use podium_store::StoreHandle as _;

use super::*;

fn large(name: &str) -> Value {
    let mut map = config_map(name);
    map["data"]["a"] = json!("x".repeat(10_000));
    map
}

/// Returns a cluster with one Deployment and a 96 KiB quota filled with large ConfigMaps.
async fn full() -> (Fixture, usize) {
    let world = Fixture::with(Config { store_bytes: Some(96 * 1024), ..Config::default() }).await;
    world.create(resources::DEPLOYMENTS, deployment("d")).await.expect("created");
    world.create(resources::PODS, pod("p")).await.expect("created");
    assert!(world.pipeline.is_within_quota());
    for number in 0..10 {
        if let Err(status) = world.create(resources::CONFIG_MAPS, large(&number.to_string())).await
        {
            assert_eq!((status.code, status.reason), (507, "InsufficientStorage"));
            let what = "the store has no room for this: 0.0 of 0.0 MiB are used, most of it by configmaps (0.0 MiB)";
            assert!(status.message.starts_with(what), "{}", status.message);
            assert!(!world.pipeline.is_within_quota());
            return (world, number);
        }
    }
    panic!("there was room for more than the store takes");
}

#[test]
fn full_store_rejects_creation_and_growth() {
    block_on(async {
        let (world, _) = full().await;
        let before = world.store.local().bytes();
        // Grow by more than the ConfigMap that did not fit.
        let more = json!({"data": {"b": "x".repeat(11_000)}});
        assert_eq!(error_of(world.merge(&config_key("0"), "", more).await).0, 507);
        let target = world.pipeline.collection(&resources::PODS, "default").expect("served");
        let controller = User::system("controller:replicaset");
        let pods: Vec<Value> = (0..40).map(|number| pod(&number.to_string())).collect();
        let made = world.pipeline.create_all(&controller, &target, &pods).await;
        assert!(made.iter().any(|made| made.as_ref().is_err_and(|why| why.code == 507)));
        assert!(world.store.local().bytes() <= 96 * 1024 && before > 80_000);
    });
}

#[test]
fn full_store_accepts_cluster_updates_and_deletes() {
    block_on(async {
        let (world, maps) = full().await;
        let scaled = json!({"spec": {"replicas": 0}});
        let deployment = ObjectKey::new(resources::DEPLOYMENTS, "default", "d");
        world.merge(&deployment, "", scaled).await.expect("it grows by next to nothing");
        let key = pod_key("p");
        let target =
            world.pipeline.target(&key).and_then(|pod| pod.part("status")).expect("served");
        let controller = User::system("controller:node");
        let status = json!({"status": {"message": "x".repeat(5_000)}});
        let patch = Patch::merge(status).expect("a patch");
        let options = WriteOptions::default();
        world
            .pipeline
            .patch(&controller, &target, &patch, &options)
            .await
            .expect("from the reserve");
        for number in 0..maps {
            let key = config_key(&number.to_string());
            world.delete(&key, &DeleteOptions::default()).await.expect("deleted");
        }
        world.create(resources::CONFIG_MAPS, large("again")).await.expect("there is room again");
        assert!(world.pipeline.is_within_quota());
    });
}

#[test]
fn node_events_are_size_limited_and_not_future_dated() {
    block_on(async {
        let world = Fixture::new().await;
        let target = world.pipeline.collection(&resources::EVENTS, "default").expect("served");
        let (node, options) = (User::node("n1", None), WriteOptions::default());
        let event = |name: &str, message: usize| {
            json!({"metadata": {"name": name, "namespace": "default"}, "message": "x".repeat(message),
                "involvedObject": {"kind": "Pod", "namespace": "default", "name": "p"},
                "firstTimestamp": "2026-11-21T09:00:00Z", "lastTimestamp": "2096-11-21T10:00:00Z",
                "eventTime": null, "series": {"count": 2, "lastObservedTime": "2096-11-21T10:00:00.000000Z"}})
        };
        let create = |event: Value| world.pipeline.create(&node, &target, event.into(), &options);
        let made = create(event("e", 1000)).await.expect("created").object;
        assert_eq!(made["firstTimestamp"], "2026-11-21T09:00:00Z");
        assert_eq!(made["lastTimestamp"], "2026-11-21T10:00:00Z");
        assert_eq!(made["series"]["lastObservedTime"], "2026-11-21T10:00:00.000000Z");
        let (code, _, why) = error_of(create(event("f", 100_000)).await);
        assert_eq!((code, why.contains("the limit is 8192")), (403, true), "{why}");
    });
}

#[test]
fn default_storage_quota_follows_the_memory_of_the_smallest_control_plane_node() {
    block_on(async {
        let world = Fixture::new().await;
        for (name, role, memory, quota_mib) in [
            ("a", "control-plane", "1Ti", 4096),
            ("b", "control-plane", "8Gi", 512),
            ("c", "worker", "1Gi", 512),
            ("d", "control-plane", "470Mi", 48),
        ] {
            let labels = json!({format!("node-role.kubernetes.io/{role}"): ""});
            let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels}});
            world.create(resources::NODES, node).await.expect("created");
            let status = json!({"status": {"capacity": {"memory": memory}}});
            let key = ObjectKey::new(resources::NODES, "", name);
            world.merge(&key, "status", status).await.expect("patched");
            world.clock.advance(10);
            assert_eq!(world.pipeline.store_quota(), quota_mib << 20, "{name}");
        }
    });
}
