//! Tests of other kube-apiserver behaviours that clients rely on.

use super::*;

fn since(revision: u64) -> WatchOptions {
    WatchOptions { resource_version: Some(revision), ..WatchOptions::default() }
}

#[test]
fn watches_start_at_their_revision_and_see_the_same_events() {
    block_on(async {
        let world = Fixture::new().await;
        let first = world.create(resources::CONFIG_MAPS, config_map("a")).await.expect("created");
        let data = |value: &str| json!({"data": {"a": value}});
        let second = world.merge(&config_key("a"), "", data("2")).await.expect("changed");
        world.merge(&config_key("a"), "", data("3")).await.expect("changed");
        world.create(resources::CONFIG_MAPS, config_map("b")).await.expect("created");
        world.delete(&config_key("a"), &DeleteOptions::default()).await.expect("deleted");
        let follow = async |revision: u64, count: usize| {
            let mut watcher =
                world.watch(resources::CONFIG_MAPS, since(revision)).await.expect("a watch");
            let mut heard = Vec::new();
            while heard.len() < count {
                let event = watcher.next().await.expect("an event");
                let object = event.object.value();
                heard
                    .push((describe(&event), object::resource_version(&object).map(str::to_owned)));
            }
            heard
        };
        let all = follow(first.revision, 4).await;
        let names: Vec<&str> = all.iter().map(|(told, _)| told.as_str()).collect();
        assert_eq!(names, ["MODIFIED a", "MODIFIED a", "ADDED b", "DELETED a"]);
        // Later and resumed watches see the same events in the same order.
        assert_eq!(follow(first.revision, 4).await, all);
        assert_eq!(follow(second.revision, 3).await, all[1..]);
    });
}

#[test]
fn finalizer_blocks_namespace_removal() {
    block_on(async {
        let world = Fixture::new().await;
        let key = ObjectKey::of_namespace("n");
        world
            .create(resources::NAMESPACES, json!({"metadata": {"name": "n"}}))
            .await
            .expect("made");
        let finalize = async |finalizers: Value| {
            let mut namespace = world.get(&key).await.expect("it is there");
            namespace["spec"]["finalizers"] = finalizers;
            let target =
                world.pipeline.target(&key).expect("served").part("finalize").expect("a part");
            let options = WriteOptions::default();
            world.pipeline.update(&world.admin, &target, namespace.into(), &options).await
        };
        let both = json!(["kubernetes", "example.com/mine"]);
        let kept = finalize(both.clone()).await.expect("finalized").object;
        assert_eq!(kept["spec"]["finalizers"], both);
        world.delete(&key, &DeleteOptions::default()).await.expect("going");
        finalize(json!(["example.com/mine"])).await.expect("emptied");
        assert_eq!(world.get(&key).await.expect("kept")["status"]["phase"], "Terminating");
        finalize(json!([])).await.expect("let go");
        assert_eq!(error_of(world.get(&key).await).0, 404);
    });
}

#[test]
fn pod_generation_tracks_spec_changes() {
    block_on(async {
        let world = Fixture::new().await;
        let made = world.create(resources::PODS, pod("p")).await.expect("created").object;
        let pods = [(pod_key("p"), object::uid(&made).to_owned())];
        world.pipeline.bind(&world.admin, "n1", &pods).await.expect("decided")[0]
            .clone()
            .expect("bound");
        assert_eq!(
            (object::generation(&made), &made["status"]["qosClass"]),
            (1, &json!("BestEffort"))
        );
        let image = json!({"spec": {"containers": [{"name": "c", "image": "j"}]}});
        let patch = Patch::strategic(image).expect("a patch");
        let target = world.pipeline.target(&pods[0].0).expect("served");
        let options = WriteOptions::default();
        let changed = world.pipeline.patch(&world.admin, &target, &patch, &options).await;
        assert_eq!(object::generation(&changed.expect("changed").object), 2);
        let label = json!({"metadata": {"labels": {"a": "b"}}});
        let labelled = world.merge(&pods[0].0, "", label).await.expect("labelled").object;
        assert_eq!(object::generation(&labelled), 2, "a label asks nothing");
        let deadline = json!({"spec": {"activeDeadlineSeconds": 7}});
        let limited = world.merge(&pods[0].0, "", deadline).await.expect("limited").object;
        assert_eq!(object::generation(&limited), 3);
        let going = world.delete(&pods[0].0, &DeleteOptions::default()).await.expect("going");
        assert_eq!(object::generation(&going), 4);
    });
}

#[test]
fn priority_class_value_is_immutable() {
    block_on(async {
        let world = Fixture::new().await;
        let class = json!({"metadata": {"name": "c"}, "value": 7});
        world.create(resources::PRIORITY_CLASSES, class).await.expect("created");
        let key = ObjectKey::new(resources::PRIORITY_CLASSES, "", "c");
        for fixed in [json!({"value": 8}), json!({"preemptionPolicy": "Never"})] {
            assert_eq!(error_of(world.merge(&key, "", fixed).await).0, 422);
        }
        world.merge(&key, "", json!({"description": "other"})).await.expect("changed");
    });
}

#[test]
fn quota_status_limits_are_restored_from_the_spec() {
    block_on(async {
        let world = Fixture::new().await;
        let quota = json!({"metadata": {"name": "q", "namespace": "default"}, "spec": {"hard": {"pods": "5"}}});
        world.create(resources::RESOURCE_QUOTAS, quota).await.expect("created");
        let key = ObjectKey::new(resources::RESOURCE_QUOTAS, "default", "q");
        let other = json!({"status": {"hard": {"pods": "9"}}});
        let answer = world.merge(&key, "status", other).await.expect("written").object;
        assert_eq!(answer["status"]["hard"]["pods"], "9");
        let counted = world.get(&key).await.expect("a quota");
        assert_eq!(counted["spec"]["hard"]["pods"], "5");
        assert_eq!(counted["status"], json!({"hard": {"pods": "5"}, "used": {"pods": "0"}}));
    });
}

#[test]
fn empty_data_key_is_rejected() {
    block_on(async {
        let world = Fixture::new().await;
        for (resource, value) in [(resources::CONFIG_MAPS, "v"), (resources::SECRETS, "dg==")] {
            let object =
                json!({"metadata": {"name": "c", "namespace": "default"}, "data": {"": value}});
            assert_eq!(error_of(world.create(resource, object).await).0, 422);
        }
    });
}

#[test]
fn pod_gets_its_runtime_class_settings_regardless_of_the_handler() {
    block_on(async {
        let world = Fixture::new().await;
        let scheduling = json!({"nodeSelector": {"a": "b"}, "tolerations": [{"key": "k", "operator": "Exists"}]});
        let overhead = json!({"podFixed": {"cpu": "10m"}});
        for class in [
            json!({"metadata": {"name": "plain"}, "handler": "runc"}),
            json!({"metadata": {"name": "kata"}, "handler": "kata"}),
            json!({"metadata": {"name": "rich"}, "handler": "podium", "overhead": overhead, "scheduling": scheduling}),
        ] {
            world.create(resources::RUNTIME_CLASSES, class).await.expect("created");
        }
        let run = async |name: &str, class: &str| {
            let mut pod = pod(name);
            pod["spec"]["runtimeClassName"] = json!(class);
            world.create(resources::PODS, pod).await.map(|mut it| it.object["spec"].take())
        };
        assert_eq!(run("a", "plain").await.expect("created").get("overhead"), None);
        let rich = run("b", "rich").await.expect("created");
        assert_eq!(rich["overhead"], overhead["podFixed"]);
        assert_eq!(rich["nodeSelector"], scheduling["nodeSelector"]);
        assert!(object::list_at(&rich, &["tolerations"]).contains(&scheduling["tolerations"][0]));
        let plain = ObjectKey::new(resources::RUNTIME_CLASSES, "", "plain");
        assert_eq!(error_of(world.merge(&plain, "", json!({"handler": "crun"})).await).0, 422);
        world.delete(&plain, &DeleteOptions::default()).await.expect("deleted");
        run("d", "kata").await.expect("only the node knows its handlers");
        for class in ["plain", "never"] {
            assert_eq!(error_of(run("c", class).await).0, 403, "{class}");
        }
    });
}
