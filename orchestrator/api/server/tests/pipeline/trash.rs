//! Tests of what the trash keeps, and for how long.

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
            world.pipeline.sweep_trash().await.unwrap();
            assert_eq!(list_names(&world).await.len(), count);
        }
        assert_eq!(world.store.local().range("/trash/").count(), 0);
    });
}

#[test]
fn trash_is_off_without_the_setting_and_an_invalid_one_is_refused() {
    block_on(async {
        let world = with_trash(None).await;
        assert!(error_of(set_retention(&world, json!("tomorrow")).await).2.contains(RETENTION));
        for retention in [Value::Null, json!("Off")] {
            set_retention(&world, retention).await.unwrap();
            discard(&world, resources::CONFIG_MAPS, config_map("settings")).await;
            assert!(list_names(&world).await.is_empty());
        }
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
                world.pipeline.sweep_trash().await.unwrap();
            }
        }
        let names = list_names(&world).await;
        assert_eq!([&names[0], &names[names.len() - 1]], ["job-9999", "shop"]);
    });
}
