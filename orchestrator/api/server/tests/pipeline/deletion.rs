//! Tests of deletion and eviction.

use super::*;

#[test]
fn create_fails_in_a_terminating_namespace() {
    block_on(async {
        let world = Fixture::new().await;
        world
            .create(resources::NAMESPACES, json!({"metadata": {"name": "n"}}))
            .await
            .expect("created");
        let namespace = ObjectKey::new(resources::NAMESPACES, "", "n");
        let going = world.delete(&namespace, &DeleteOptions::default()).await.expect("deleted");
        assert_eq!(going["status"]["phase"], "Terminating");
        let object = json!({"metadata": {"name": "c", "namespace": "n"}});
        let status = world.create(resources::CONFIG_MAPS, object).await.expect_err("refused");
        let message = "configmaps \"c\" is forbidden: unable to create new content in namespace n because it is being terminated";
        assert_eq!((status.code, status.message.as_str()), (403, message));
        assert_eq!(status.details.causes[0].0, "NamespaceTerminating");

        let finalize = json!({"metadata": {"name": "n"}, "spec": {"finalizers": []}});
        let target = world
            .pipeline
            .target(&namespace)
            .and_then(|target| target.part("finalize"))
            .expect("served");
        let options = WriteOptions::default();
        world
            .pipeline
            .update(&world.admin, &target, finalize.into(), &options)
            .await
            .expect("finalized");
        assert_eq!(error_of(world.get(&namespace).await).1, "NotFound");
    });
}

#[test]
fn object_is_removed_with_its_last_finalizer() {
    block_on(async {
        let world = Fixture::new().await;
        let mut held = config_map("c");
        held["metadata"]["finalizers"] = json!(["a.b/one", "a.b/two"]);
        world.create(resources::CONFIG_MAPS, held).await.expect("created");
        let key = config_key("c");
        let going = world.delete(&key, &DeleteOptions::default()).await.expect("deleted");
        assert_eq!(going["metadata"]["deletionTimestamp"], "2026-11-21T10:00:00Z");
        world.clock.advance(60);
        let again = world.delete(&key, &DeleteOptions::default()).await.expect("deleted");
        assert_eq!(again["metadata"]["deletionTimestamp"], "2026-11-21T10:00:00Z");
        world
            .merge(&key, "", json!({"metadata": {"finalizers": ["a.b/two"]}}))
            .await
            .expect("patched");
        assert!(world.get(&key).await.is_ok());
        let more = json!({"metadata": {"finalizers": ["a.b/two", "a.b/new"]}});
        assert_eq!(error_of(world.merge(&key, "", more).await).0, 422);
        world.merge(&key, "", json!({"metadata": {"finalizers": null}})).await.expect("patched");
        assert_eq!(error_of(world.get(&key).await).1, "NotFound");
    });
}

#[test]
fn delete_honours_preconditions() {
    block_on(async {
        let world = Fixture::new().await;
        world.create(resources::CONFIG_MAPS, config_map("c")).await.expect("created");
        let key = config_key("c");
        let other = DeleteOptions { uid: Some("another".to_owned()), ..DeleteOptions::default() };
        assert_eq!(error_of(world.delete(&key, &other).await).1, "Conflict");
        let stale =
            DeleteOptions { resource_version: Some("1".to_owned()), ..DeleteOptions::default() };
        assert_eq!(error_of(world.delete(&key, &stale).await).1, "Conflict");
        let foreground = DeleteOptions {
            propagation: Some(Propagation::Foreground),
            ..DeleteOptions::default()
        };
        let going = world.delete(&key, &foreground).await.expect("deleted");
        assert_eq!(going["metadata"]["finalizers"], json!(["foregroundDeletion"]));
        world.create(resources::CONFIG_MAPS, config_map("d")).await.expect("created");
        let gone =
            world.delete(&config_key("d"), &DeleteOptions::default()).await.expect("deleted");
        assert_eq!((&gone["kind"], &gone["status"]), (&json!("Status"), &json!("Success")));
        assert_eq!(gone["details"]["kind"], "configmaps");
    });
}

#[test]
fn eviction_uses_the_grace_period() {
    block_on(async {
        let world = Fixture::new().await;
        let mut wanted = pod("p");
        wanted["spec"]["nodeName"] = json!("n1");
        wanted["spec"]["terminationGracePeriodSeconds"] = json!(7);
        world.create(resources::PODS, wanted).await.expect("created");
        let key = pod_key("p");
        world
            .merge(&key, "status", json!({"status": {"phase": "Running"}}))
            .await
            .expect("it runs");
        let target =
            world.pipeline.target(&key).and_then(|target| target.part("eviction")).expect("served");
        let evict = async |name: &str, options: Value| {
            let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction",
                "metadata": {"name": name, "namespace": "default"}, "deleteOptions": options});
            let options = WriteOptions::default();
            world.pipeline.create(&world.admin, &target, eviction.into(), &options).await
        };
        let (code, _, message) = error_of(evict("q", json!({})).await);
        assert_eq!((code, &*message), (400, "name in URL does not match name in Eviction object"));
        let another = json!({"preconditions": {"uid": "another"}});
        assert_eq!(error_of(evict("p", another).await).1, "Conflict");
        let written = evict("p", json!({})).await.expect("evicted").object;
        let said = (&written["kind"], &written["status"], &written["code"]);
        assert_eq!(said, (&json!("Status"), &json!("Success"), &json!(201)));
        let going = world.get(&key).await.expect("it has its grace");
        assert_eq!(going["metadata"]["deletionGracePeriodSeconds"], 7);
        let now = json!({"gracePeriodSeconds": 0});
        evict("p", now).await.expect("evicted again, for good");
        assert_eq!(error_of(evict("p", json!({})).await).1, "NotFound");
    });
}

#[test]
fn delete_collection_deletes_each_object() {
    block_on(async {
        let world = Fixture::new().await;
        for name in ["a", "b", "c"] {
            let mut object = config_map(name);
            object["metadata"]["labels"] = json!({"keep": (name == "b").to_string()});
            world.create(resources::CONFIG_MAPS, object).await.expect("created");
        }
        let target = world.pipeline.collection(&resources::CONFIG_MAPS, "default").expect("served");
        let which =
            ListOptions { label_selector: "keep!=true".to_owned(), ..ListOptions::default() };
        let options = DeleteOptions::default();
        let deleted =
            world.pipeline.delete_collection(&world.admin, &target, &which, &options).await;
        assert_eq!(deleted.expect("deleted").len(), 2);
        let (names, _) = world
            .list(resources::CONFIG_MAPS, "default", &ListOptions::default())
            .await
            .expect("a list");
        assert_eq!(names, ["b"]);
    });
}
