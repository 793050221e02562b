//! Mixed-version clusters: version gates, and fields that a newer release has stored.

use podium_api::step_executor;
use podium_store::{Operation, StoreHandle as _, Transaction, TransactionId};
use podium_types::Step;
use podium_types::kinds::podium::replicated_volume::{MIN_IN_SYNC, ReplicatedVolume};

use super::*;

/// Stores an object as a server of another release would.
async fn put(world: &Fixture, key: &ObjectKey, object: &Value) {
    let value = podium_types::canonical::encode(object).into();
    let operations = vec![Operation::Put { key: key.storage_key().into(), value }];
    let id = TransactionId(world.store.local().revision().0.into());
    let transaction = Transaction { id, guards: Vec::new(), operations };
    world.store.transact(transaction).await.expect("committed");
}

async fn set_version(world: &Fixture, name: &str, version: &str) {
    let machine = json!({"metadata": {"name": name}, "status": {"version": version, "os": {}}});
    put(world, &ObjectKey::new(resources::MACHINES, "", name), &machine).await;
}

fn with_strict_groups(mut pod: Value) -> Value {
    pod["spec"]["securityContext"] = json!({"supplementalGroupsPolicy": "Strict"});
    pod
}

#[test]
fn newer_release_fields_survive_client_writes() {
    block_on(async {
        let world = Fixture::new().await;
        let kinds =
            [(resources::MACHINES, "podium.dev/v1", "Machine"), (resources::NODES, "v1", "Node")];
        for (resource, version, kind) in kinds {
            let key = ObjectKey::new(resource, "", "n1");
            let stored = json!({
                "apiVersion": version, "kind": kind, "metadata": {"name": "n1", "uid": "u"},
                "spec": {"later": "x"}, "status": {"later": "y"},
            });
            put(&world, &key, &stored).await;

            let mut object = world.get(&key).await.expect("an object");
            object::set_label(&mut object, "team", Some("a"));
            world.update(&key, object).await.expect("updated");
            let patch = json!({"spec": {"podCIDRs": ["10.244.1.0/24"]}});
            world.merge(&key, "", patch).await.expect("patched");
            let status = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
            world.merge(&key, "status", status).await.expect("patched");
            let target = world.pipeline.target(&key).expect("served");
            let strict = WriteOptions {
                field_validation: FieldValidation::Strict,
                manager: "test".to_owned(),
                ..WriteOptions::default()
            };
            let patch = Patch::Merge(json!({"metadata": {"labels": {"b": "c"}}}));
            world.pipeline.patch(&world.admin, &target, &patch, &strict).await.expect("patched");
            let applied = json!({"apiVersion": version, "kind": kind, "metadata": {"name": "n1", "labels": {"d": "e"}}});
            world
                .pipeline
                .apply(&world.admin, &target, applied.into(), false, &strict)
                .await
                .expect("applied");

            let object = world.get(&key).await.expect("an object");
            assert_eq!(object["spec"]["later"], "x", "{}", object["spec"]);
            assert_eq!(object["status"]["later"], "y");
            assert_eq!(object::label(&object, "team"), Some("a"));
        }
    });
}

#[test]
fn new_field_is_rejected_until_every_machine_supports_it() {
    block_on(async {
        let world = Fixture::new().await;
        for (name, version) in [("n1", "0.2.0"), ("n2", "0.1.0"), ("n3", ""), ("n4", "0.10.0")] {
            set_version(&world, name, version).await;
        }
        let create = || world.create(resources::PODS, with_strict_groups(pod("p")));
        let message = "pods \"p\" is forbidden: spec.securityContext.supplementalGroupsPolicy requires Podium 0.2.0 on every \
                       machine, but is not supported by n2 (0.1.0); upgrade or remove these machines first";
        assert_eq!(error_of(create().await), (403, "Forbidden", message.to_owned()));
        set_version(&world, "n2", "0.2.0").await;
        create().await.expect("created");
    });
}

#[test]
fn stored_workload_with_a_new_field_keeps_working_when_a_machine_runs_an_older_release() {
    block_on(async {
        let world = Fixture::new().await;
        let key = |name| ObjectKey::new(resources::DEPLOYMENTS, "default", name);
        let strict = json!({"spec": {"template": with_strict_groups(json!({}))}});
        for name in ["early", "late"] {
            world.create(resources::DEPLOYMENTS, deployment(name)).await.expect("created");
        }
        world.merge(&key("early"), "", strict.clone()).await.expect("patched");
        set_version(&world, "n1", "0.1.0").await;
        assert_eq!(error_of(world.merge(&key("late"), "", strict).await).0, 403);
        for (part, replicas) in [("", 3), ("scale", 4)] {
            let patch = json!({"spec": {"replicas": replicas}});
            world.merge(&key("early"), part, patch).await.expect("scaled");
        }

        let step = Step::Create { resource: resources::PODS, object: with_strict_groups(pod("a")) };
        step_executor::execute_step(&world.pipeline, &User::system("controller:replicaset"), step)
            .await
            .expect("created");
        let mut owned = with_strict_groups(pod("b"));
        owned["metadata"]["ownerReferences"] = json!([{"apiVersion": "example.com/v1", "kind": "Database", "name": "d", "uid": "u", "controller": true}]);
        let warnings = world.create(resources::PODS, owned).await.expect("created").warnings;
        assert!(warnings.concat().ends_with("not supported by n1 (0.1.0)"), "{warnings:?}");
        world.delete(&key("early"), &DeleteOptions::default()).await.expect("deleted");
    });
}

#[test]
fn provisioner_cannot_set_min_in_sync_copies_while_a_machine_runs_an_older_release() {
    block_on(async {
        let world = Fixture::new().await;
        set_version(&world, "n1", "0.1.0").await;
        let object = json!({"metadata": {"name": "v", "annotations": {MIN_IN_SYNC: "2"}}, "spec": {"replicas": 2}});
        let step = Step::Create { resource: resources::REPLICATED_VOLUMES, object };
        let (_, _, message) = error_of(
            step_executor::execute_step(&world.pipeline, &User::system("controller:disks"), step)
                .await,
        );
        assert!(message.contains("min-in-sync-copies] requires Podium 0.2.0"), "{message}");
    });
}

#[test]
fn new_kind_cannot_be_created_while_machines_run_a_pre_release_build() {
    block_on(async {
        let world = Fixture::new().await;
        let create = |name| {
            let policy = json!({"metadata": {"name": name, "namespace": "default"}, "spec": {"podSelector": {}}});
            world.create(resources::NETWORK_POLICIES, policy)
        };
        set_version(&world, "n0", "0.1.0").await;
        create("early").await.expect("created");
        for number in 1..=7 {
            let key = ObjectKey::new(resources::MACHINES, "", format!("n{number}"));
            put(&world, &key, &json!({"status": {"version": "0.1.0"}})).await;
        }
        let (_, _, message) = error_of(create("late").await);
        assert!(message.contains("kind NetworkPolicy requires Podium 0.1.0"), "{message}");
        assert!(message.contains("n5 (pre-release), and 2 more;"), "{message}");
        let key = ObjectKey::new(resources::NETWORK_POLICIES, "default", "early");
        world.merge(&key, "", json!({"spec": {"ingress": [{}]}})).await.expect("patched");
        world.create(resources::PODS, pod("p")).await.expect("created");
    });
}

/// A volume whose status has unknown fields, with a replica on `n1`, which runs `version`.
async fn volume_of_a_newer_release(version: &str) -> (Fixture, ObjectKey) {
    let (world, key) =
        (Fixture::new().await, ObjectKey::new(resources::REPLICATED_VOLUMES, "", "v"));
    set_version(&world, "n1", version).await;
    let volume = json!({
        "apiVersion": "podium.dev/v1", "kind": "ReplicatedVolume", "metadata": {"name": "v", "uid": "u"},
        "spec": {"lastCopy": 2, "copies": [{"id": 1, "nodeName": "n1"}, {"id": 2, "nodeName": "n2"}]},
        "status": {"later": 1, "copies": [{"id": 1, "later": 2}, {"id": 2, "lag": {"later": 3}}]},
    });
    put(&world, &key, &volume).await;
    (world, key)
}

/// Performs an API write as node `n1`, and returns the volume's fields that this server does not know.
async fn unknown_fields_after(world: &Fixture, key: &ObjectKey, step: Step) -> Value {
    step_executor::execute_step(&world.pipeline, &User::node("n1", None), step)
        .await
        .expect("written");
    let status = &world.get(key).await.expect("stored")["status"];
    json!([status["later"], status["copies"][0]["later"], status["copies"][1]["lag"]["later"]])
}

#[test]
fn typed_status_update_keeps_unknown_fields() {
    for version in ["", "0.1.0", env!("CARGO_PKG_VERSION")] {
        block_on(async {
            let (world, key) = volume_of_a_newer_release(version).await;
            let stored = world.get(&key).await.expect("stored");
            let mut volume: ReplicatedVolume = object::from_value(&stored).expect("readable");
            volume.status.copy_mut(1).wanted = true;
            let mut object =
                json!({"metadata": volume.metadata, "spec": volume.spec, "status": volume.status});
            object["status"]["later"] = json!("only a newer node may change this");
            let step = Step::Update { key: key.clone(), subresource: Some("status"), object };
            assert_eq!(unknown_fields_after(&world, &key, step).await, json!([1, 2, 3]));
            assert_eq!(
                world.get(&key).await.expect("stored")["status"]["copies"][0]["wanted"],
                true
            );
        });
    }
}

#[test]
fn newer_node_changes_status_fields_that_the_server_does_not_know() {
    block_on(async {
        let (world, key) = volume_of_a_newer_release("999.0.0").await;
        let mut object = world.get(&key).await.expect("stored");
        object["status"]["copies"][0]["later"] = json!(4);
        object["spec"]["later"] = json!(5);
        let step = Step::Update { key: key.clone(), subresource: Some("status"), object };
        assert_eq!(unknown_fields_after(&world, &key, step).await, json!([1, 4, 3]));
        let patch = json!({"status": {"later": null}});
        let step = Step::Patch { key: key.clone(), subresource: Some("status"), patch };
        assert_eq!(unknown_fields_after(&world, &key, step).await, json!([null, 4, 3]));
        assert_eq!(world.get(&key).await.expect("stored")["spec"]["later"], Value::Null);
    });
}

#[test]
fn stored_invalid_workloads_are_read_updated_reconciled_and_deleted() {
    block_on(async {
        let (world, options) = (Fixture::new().await, WriteOptions::default());
        let mut template = pod("old");
        template["metadata"]["labels"] = json!({"a": "b"});
        template["spec"]["priority"] = json!(7);
        template["spec"]["containers"][0]["resources"] =
            json!({"requests": {"example.com/a": "1"}});
        let set = json!({"selector": {"matchLabels": {"a": "b"}}, "template": template});
        template["spec"]["restartPolicy"] = json!("Never");
        let job = json!({"template": template, "completionMode": ""});
        let cron_job = json!({"schedule": "@daily", "jobTemplate": {"spec": job}});
        for (resource, spec) in [
            (resources::DEPLOYMENTS, &set),
            (resources::REPLICA_SETS, &set),
            (resources::CRON_JOBS, &cron_job),
            (resources::JOBS, &job),
            (resources::PODS, &template["spec"]),
        ] {
            let key = ObjectKey::new(resource.clone(), "default", "old");
            let mut object = json!({"metadata": template["metadata"], "spec": spec});
            object["metadata"]["finalizers"] = json!(["example.com/hold"]);
            world.create(resource.clone(), object.clone()).await.expect_err("invalid for a user");
            let (controller, target) =
                (User::system("controller"), world.all(&resource, "default"));
            world
                .pipeline
                .create(&controller, &target, object.into(), &options)
                .await
                .expect("copied from a stored template");
            let mut stored = world.get(&key).await.expect("readable");
            stored["metadata"]["labels"]["c"] = json!("d");
            world.update(&key, stored).await.expect("updated");
            world.merge(&key, "status", json!({"status": {}})).await.expect("status written");
            world.delete(&key, &DeleteOptions::default()).await.expect("deleted");
            world
                .merge(&key, "", json!({"metadata": {"finalizers": null}}))
                .await
                .expect("finalized");
            assert_eq!(world.get(&key).await.expect_err("gone").code, 404);
        }
    });
}

#[test]
fn status_written_by_a_node_is_exempt_from_newer_validation_rules() {
    block_on(async {
        let world = Fixture::new().await;
        let mut bound = pod("p");
        bound["spec"]["nodeName"] = json!("n1");
        world.create(resources::PODS, bound).await.expect("created");
        let (key, status) = (pod_key("p"), json!({"status": {"qosClass": "Burstable"}}));
        assert_eq!(
            world.merge(&key, "status", status.clone()).await.expect_err("immutable").code,
            422
        );
        let target = world.pipeline.target(&key).and_then(|it| it.part("status")).expect("served");
        let (node, patch) = (User::node("n1", None), Patch::merge(status).expect("a patch"));
        world
            .pipeline
            .patch(&node, &target, &patch, &WriteOptions::default())
            .await
            .expect("written");
    });
}
