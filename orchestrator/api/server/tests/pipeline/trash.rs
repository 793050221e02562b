//! Tests of what the trash keeps, and for how long.

use podium_api::pipeline::TrashTimers;
use podium_types::GroupResource;
use podium_types::trash::RETENTION;

use super::*;

async fn with_trash(store_bytes: Option<u64>) -> Fixture {
    let world = Fixture::with(Config { store_bytes, ..Config::default() }).await;
    set_retention(&world, json!("24h")).await.unwrap();
    world
}

async fn set_retention(world: &Fixture, retention: Value) -> Result<(), Status> {
    let patch = json!({"metadata": {"annotations": {RETENTION: retention}}});
    world.merge(&ObjectKey::of_namespace("kube-system"), "", patch).await.map(drop)
}

async fn discard(world: &Fixture, resource: GroupResource, object: Value) {
    let key = object::key_of(resource.clone(), &object);
    world.create(resource, object).await.unwrap();
    let options =
        DeleteOptions { propagation: Some(Propagation::Background), ..DeleteOptions::default() };
    world.delete(&key, &options).await.unwrap();
}

/// Returns the names of the deleted objects, newest first.
async fn list_names(world: &Fixture) -> Vec<String> {
    let listing = world.pipeline.list_trash().await.unwrap();
    object::list_at(&listing, &["entries"])
        .iter()
        .map(|entry| ObjectKey::parse(entry["key"].as_str().unwrap()).unwrap().name)
        .collect()
}

#[test]
fn deleted_object_is_kept_outside_the_api_until_it_expires() {
    block_on(async {
        let world = with_trash(None).await;
        discard(&world, resources::CONFIG_MAPS, config_map("settings")).await;
        assert_eq!(error_of(world.get(&config_key("settings")).await).0, 404);
        let entry = world.pipeline.list_trash().await.unwrap()["entries"][0].take();
        assert_eq!(entry["deletedBy"], world.admin.name);
        let saved = world.pipeline.read_trash(entry["id"].as_str().unwrap()).await.unwrap();
        assert_eq!(
            saved["objects"][config_key("settings").storage_key()]["data"],
            json!({"a": "1"})
        );
        for (seconds, count) in [(24 * 3600 - 1, 1), (1, 0)] {
            world.clock.advance(seconds);
            world.pipeline.sweep_trash(&mut TrashTimers::default()).await.unwrap();
            assert_eq!(list_names(&world).await.len(), count);
        }
        assert_eq!(world.store.local().range("/trash/").count(), 0);
    });
}

#[test]
fn only_an_administrator_turns_the_trash_off_and_only_explicitly() {
    block_on(async {
        let world = with_trash(None).await;
        assert!(error_of(set_retention(&world, json!("tomorrow")).await).2.contains(RETENTION));
        for (name, retention) in [("kept", Value::Null), ("gone", json!("Off"))] {
            set_retention(&world, retention).await.unwrap();
            discard(&world, resources::CONFIG_MAPS, config_map(name)).await;
            assert_eq!(list_names(&world).await, ["kept"]);
        }
        let subject = json!({"kind": "User", "name": world.admin.name});
        let binding = json!({"metadata": {"name": "gitops"}, "subjects": [subject], "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}});
        world.create(resources::CLUSTER_ROLE_BINDINGS, binding).await.unwrap();
        let mut world = world;
        world.admin.groups.clear();
        set_retention(&world, json!("7d")).await.unwrap();
        assert!(
            error_of(set_retention(&world, json!("1h")).await).2.contains("only system:masters")
        );
    });
}

/// Creates the bound claim `shop/NAME` with a `local` volume of that name.
async fn create_claim(world: &Fixture, name: &str, owners: Value) -> ObjectKey {
    let _ = world.create(resources::NAMESPACES, json!({"metadata": {"name": "shop"}})).await;
    let key = ObjectKey::new(resources::PERSISTENT_VOLUME_CLAIMS, "shop", name);
    let (modes, size) = (json!(["ReadWriteOnce"]), json!({"storage": "1Gi"}));
    let spec = json!({"accessModes": modes, "resources": {"requests": size}, "volumeName": name});
    world.create(key.resource.clone(), json!({"metadata": {"name": name, "namespace": "shop", "ownerReferences": owners}, "spec": spec})).await.unwrap();
    let volume = json!({
        "metadata": {"name": name, "annotations": {podium_types::storage::PROVISIONED_BY: "local.podium.dev"}},
        "spec": {
            "accessModes": modes, "capacity": size, "persistentVolumeReclaimPolicy": "Delete", "csi": {"driver": "local.podium.dev", "volumeHandle": name},
            "claimRef": {"namespace": "shop", "name": name, "uid": object::uid(&world.get(&key).await.unwrap())},
        },
    });
    world.create(resources::PERSISTENT_VOLUMES, volume).await.unwrap();
    let spec = json!({"nodeName": "n1", "bytes": 1 << 30, "claim": format!("shop/{name}")});
    world
        .create(resources::ALLOTMENTS, json!({"metadata": {"name": name}, "spec": spec}))
        .await
        .unwrap();
    key
}

async fn collect(world: &Fixture, key: &ObjectKey) {
    let target = world.pipeline.target(key).unwrap();
    world
        .pipeline
        .delete(&podium_api::User::system("garbage-collector"), &target, &DeleteOptions::default())
        .await
        .unwrap();
}

/// Does what the controllers do once no pod uses a deleted claim.
async fn release(world: &Fixture, claim: &ObjectKey) {
    for key in [claim, &ObjectKey::new(resources::PERSISTENT_VOLUMES, "", &claim.name)] {
        collect(world, key).await;
        world.merge(key, "", json!({"metadata": {"finalizers": null}})).await.unwrap();
    }
}

async fn has_data(world: &Fixture) -> bool {
    world
        .get(&ObjectKey::new(resources::ALLOTMENTS, "", "data"))
        .await
        .is_ok_and(|storage| object::deletion_timestamp(&storage).is_none())
}

#[test]
fn collected_claims_reach_the_trash_unless_they_are_ephemeral() {
    block_on(async {
        let world = with_trash(None).await;
        for (name, kind) in [("data-db-0", "Pod"), ("db-0-scratch", "Pod"), ("owned", "ConfigMap")]
        {
            let owners = json!([{"apiVersion": "v1", "kind": kind, "name": "db-0", "uid": "1", "controller": true}]);
            collect(&world, &create_claim(&world, name, owners).await).await;
        }
        assert_eq!(list_names(&world).await, ["owned", "data-db-0"]);
    });
}

#[test]
fn volume_is_kept_for_its_retention_as_measured_by_leaders_from_its_release() {
    block_on(async {
        let world = with_trash(None).await;
        let claim = create_claim(&world, "data", Value::Null).await;
        let survives = async |timers: &mut TrashTimers, hours: u64| {
            world.clock.advance(hours * 3600);
            world.pipeline.sweep_trash(timers).await.unwrap();
            has_data(&world).await
        };
        let [first, second] = &mut <[TrashTimers; 2]>::default();
        collect(&world, &claim).await;
        set_retention(&world, json!("off")).await.unwrap();
        assert!(survives(first, 0).await && survives(first, 99).await);
        release(&world, &claim).await;
        assert!(survives(first, 0).await && survives(first, 20).await);
        assert!(survives(second, 9000).await, "the next leader's clock is a year ahead");
        assert!(survives(second, 3).await && !survives(second, 1).await);
        let view = world.store.local();
        let mut events = view.range("/registry/core/events/");
        assert!(events.any(|event| {
            String::from_utf8_lossy(&event.value).contains("deleted claim shop/data")
        }));
    });
}

#[test]
fn full_store_takes_the_other_objects_of_a_deletion_last_and_never_its_volume() {
    block_on(async {
        let world = with_trash(Some(512 * 1024)).await;
        let large = |namespace: &str, name: usize, bytes| json!({"metadata": {"name": name.to_string(), "namespace": namespace}, "data": {"a": "x".repeat(bytes)}});
        let claim = create_claim(&world, "data", Value::Null).await;
        world.create(resources::CONFIG_MAPS, large("shop", 0, 150_000)).await.unwrap();
        world.delete(&ObjectKey::of_namespace("shop"), &DeleteOptions::default()).await.unwrap();
        collect(&world, &ObjectKey::new(resources::CONFIG_MAPS, "shop", "0")).await;
        release(&world, &claim).await;
        let describe = async || {
            world.pipeline.sweep_trash(&mut TrashTimers::default()).await.unwrap();
            let listing = world.pipeline.list_trash().await.unwrap();
            let entry = object::list_at(&listing, &["entries"]).last().unwrap();
            (
                object::list_at(entry, &["objects"]).len(),
                entry["partial"] == true,
                has_data(&world).await,
            )
        };
        for number in 0..40 {
            discard(&world, resources::CONFIG_MAPS, large("default", number, 20_000)).await;
        }
        assert_eq!(describe().await, (4, false, true));
        let mut created = 0;
        while world.create(resources::CONFIG_MAPS, large("default", created, 20_000)).await.is_ok()
        {
            created += 1;
        }
        assert_eq!(describe().await, (3, true, true));
    });
}

#[test]
fn leases_and_pods_of_controllers_are_not_kept() {
    block_on(async {
        let world = with_trash(None).await;
        discard(
            &world,
            resources::LEASES,
            json!({"metadata": {"name": "lock", "namespace": "default"}}),
        )
        .await;
        let mut replica = pod("replica");
        replica["metadata"]["ownerReferences"] = json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "1", "controller": true}]);
        discard(&world, resources::PODS, replica).await;
        discard(&world, resources::PODS, pod("single")).await;
        assert_eq!(list_names(&world).await, ["single"]);
    });
}

#[test]
fn oldest_entries_give_way_to_writes() {
    block_on(async {
        let world = with_trash(Some(256 * 1024)).await;
        for number in 0..100 {
            let mut large = config_map(&number.to_string());
            large["data"]["a"] = json!("x".repeat(10_000));
            discard(&world, resources::CONFIG_MAPS, large).await;
        }
        let names = list_names(&world).await;
        assert!(names[0] == "99" && names.len() < 25, "{names:?}");
    });
}

#[test]
fn ten_thousand_jobs_do_not_push_out_a_namespace() {
    block_on(async {
        let world = with_trash(Some(1 << 20)).await;
        world.create(resources::NAMESPACES, json!({"metadata": {"name": "shop"}})).await.unwrap();
        world
            .create(
                resources::SECRETS,
                json!({"metadata": {"name": "password", "namespace": "shop"}}),
            )
            .await
            .unwrap();
        for key in [
            ObjectKey::of_namespace("shop"),
            ObjectKey::new(resources::SECRETS, "shop", "password"),
        ] {
            world.delete(&key, &DeleteOptions::default()).await.unwrap();
        }
        // Finished Jobs are not kept at all, so these are the harder case.
        let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}});
        for number in 0..10_000 {
            let job = json!({"metadata": {"name": format!("job-{number}"), "namespace": "default"}, "spec": {"template": template}});
            discard(&world, resources::JOBS, job).await;
            if number % 100 == 0 {
                world.pipeline.sweep_trash(&mut TrashTimers::default()).await.unwrap();
            }
        }
        let names = list_names(&world).await;
        assert_eq!([&names[0], &names[names.len() - 1]], ["job-9999", "shop"]);
    });
}

#[test]
fn only_an_administrator_opts_a_claim_out() {
    block_on(async {
        let mut world = with_trash(None).await;
        let [first, second] = [
            create_claim(&world, "a", json!([])).await,
            create_claim(&world, "b", json!([])).await,
        ];
        let annotate = |value: &str| json!({"metadata": {"annotations": {RETENTION: value}}});
        assert!(error_of(world.merge(&first, "", annotate("1h")).await).2.contains("on or off"));
        world.merge(&first, "", annotate("Off")).await.unwrap();
        let subject = json!({"kind": "User", "name": world.admin.name});
        let binding = json!({"metadata": {"name": "gitops"}, "subjects": [subject], "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}});
        world.create(resources::CLUSTER_ROLE_BINDINGS, binding).await.unwrap();
        world.admin.groups.clear();
        world.merge(&second, "", annotate("off")).await.unwrap();
        for key in [first, second] {
            world.delete(&key, &DeleteOptions::default()).await.unwrap();
        }
        assert_eq!(list_names(&world).await, ["b"]);
    });
}
