//! Tests of managed fields and server-side apply.

use podium_api::patch::managers_of;
use podium_api::pipeline::WriteResult;

use super::*;

/// Returns write options with this field manager.
fn by(manager: &str) -> WriteOptions {
    WriteOptions { manager: manager.to_owned(), ..WriteOptions::default() }
}

impl Fixture {
    async fn apply(
        &self,
        manager: &str,
        key: &ObjectKey,
        part: &str,
        said: Value,
        force: bool,
    ) -> Result<(WriteResult, bool), Status> {
        let mut target = self.pipeline.target(key)?;
        if !part.is_empty() {
            target = target.part(part)?;
        }
        self.pipeline.apply(&self.admin, &target, said.into(), force, &by(manager)).await
    }

    async fn patch_by(
        &self,
        manager: &str,
        key: &ObjectKey,
        part: &str,
        patch: Patch,
    ) -> WriteResult {
        let mut target = self.pipeline.target(key).expect("served");
        if !part.is_empty() {
            target = target.part(part).expect("a part");
        }
        self.pipeline.patch(&self.admin, &target, &patch, &by(manager)).await.expect("patched")
    }

    /// The object as clients see it.
    async fn seen(&self, key: &ObjectKey) -> Value {
        let target = self.pipeline.target(key).expect("served");
        let got = self.pipeline.get(&self.admin, &target, &ReadOptions::default()).await;
        serde_json::from_slice(&got.expect("there").json()).expect("JSON")
    }

    /// Returns one line per managed fields entry: `kubectl Update status: .status.replicas`.
    async fn owners(&self, key: &ObjectKey) -> Vec<String> {
        let object = self.seen(key).await;
        let entries = object["metadata"]["managedFields"].as_array().cloned().unwrap_or_default();
        let text = |entry: &Value, field: &str| entry[field].as_str().unwrap_or("-").to_owned();
        let told = entries.iter().map(|entry| {
            let fields =
                podium_api::patch::FieldSet::from_json(&entry["fieldsV1"]).expect("FieldsV1");
            let names = ["manager", "operation", "subresource"].map(|field| text(entry, field));
            format!("{}: {}", names.join(" "), fields.paths().join(" "))
        });
        told.collect()
    }
}

fn deployment_key() -> ObjectKey {
    ObjectKey::new(resources::DEPLOYMENTS, "default", "d")
}

fn data(data: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "data": data})
}

#[test]
fn every_write_verb_records_field_ownership() {
    block_on(async {
        let (world, key) = (Fixture::new().await, config_key("c"));
        let target = world.pipeline.collection(&resources::CONFIG_MAPS, "default").expect("served");
        let one = by("one");
        let made = world.pipeline.create(&world.admin, &target, config_map("c").into(), &one);
        made.await.expect("created");
        assert_eq!(world.owners(&key).await, ["one Update -: .data .data.a"]);
        let time = world.seen(&key).await["metadata"]["managedFields"][0]["time"].clone();
        assert_eq!(time, "2026-11-21T10:00:00Z");

        world.clock.advance(5);
        let merge = Patch::merge(json!({"data": {"b": "2"}})).expect("a patch");
        world.patch_by("two", &key, "", merge).await;
        let add = json!([{"op": "add", "path": "/metadata/labels", "value": {"x": "1"}}]);
        world.patch_by("three", &key, "", Patch::json(add).expect("a patch")).await;
        let both = [
            "one Update -: .data .data.a",
            "three Update -: .metadata.labels .metadata.labels.x",
            "two Update -: .data.b",
        ];
        assert_eq!(world.owners(&key).await, both);

        let mut object = world.seen(&key).await;
        object["data"] = json!({"a": "9"});
        let whole = world.pipeline.target(&key).expect("served");
        let written = world.pipeline.update(&world.admin, &whole, object.into(), &by("four")).await;
        let revision = written.expect("updated").revision;
        let owners = world.owners(&key).await;
        assert_eq!(
            owners[1..],
            ["four Update -: .data.a", "three Update -: .metadata.labels .metadata.labels.x"][..]
        );
        assert_eq!(owners[0], "one Update -: .data", "what is gone is nobody's");

        world.clock.advance(5);
        let same = world.seen(&key).await;
        let written = world.pipeline.update(&world.admin, &whole, same.into(), &by("five")).await;
        assert_eq!(written.expect("updated").revision, revision, "nothing has changed");
    });
}

#[test]
fn subresources_have_separate_managers() {
    block_on(async {
        let (world, key) = (Fixture::new().await, deployment_key());
        let target = world.pipeline.collection(&resources::DEPLOYMENTS, "default").expect("served");
        let mut asked = deployment("d");
        asked["status"] = json!({"replicas": 3});
        world
            .pipeline
            .create(&world.admin, &target, asked.into(), &by("one"))
            .await
            .expect("created");
        let owners = world.owners(&key).await;
        assert!(
            owners[0].contains(".spec.replicas") && !owners[0].contains("status"),
            "{owners:?}"
        );
        assert!(
            owners[0].contains(".spec.template.spec.containers[name=\"c\"].imagePullPolicy"),
            "defaults too"
        );

        world.clock.advance(1);
        let status = Patch::merge(json!({"status": {"replicas": 2}})).expect("a patch");
        world.patch_by("two", &key, "status", status).await;
        world.clock.advance(1);
        let scale = Patch::merge(json!({"spec": {"replicas": 5}})).expect("a patch");
        world.patch_by("three", &key, "scale", scale).await;
        let owners = world.owners(&key).await;
        // The entry of a scale has no time, and so comes first.
        assert_eq!(owners[0], "three Update scale: .spec.replicas");
        assert!(!owners[1].contains(".spec.replicas"), "{owners:?}");
        assert_eq!(owners[2..], ["two Update status: .status.replicas"]);

        let said = json!({"spec": {"replicas": 1}});
        let refused = world.apply("hpa", &key, "scale", said.clone(), false).await;
        let why = "Apply failed with 1 conflict: conflict with \"three\" with subresource \"scale\" using apps/v1: .spec.replicas";
        assert_eq!(error_of(refused), (409, "Conflict", why.to_owned()));
        let (scale, _) = world.apply("hpa", &key, "scale", said, true).await.expect("forced");
        assert_eq!(
            (&scale.object["kind"], &scale.object["spec"]["replicas"]),
            (&json!("Scale"), &json!(1))
        );
        let said = json!({"spec": {"paused": true}, "status": {"conditions": [{"type": "A", "status": "True"}]}});
        let (written, _) = world.apply("op", &key, "status", said, false).await.expect("applied");
        assert_eq!(written.object["status"]["conditions"][0]["type"], "A");
        let owners = world.owners(&key).await;
        assert_eq!(owners[0], "hpa Apply scale: .spec.replicas");
        assert_eq!(
            owners[1],
            "op Apply status: .status.conditions[type=\"A\"] .status.conditions[type=\"A\"].status .status.conditions[type=\"A\"].type"
        );
        assert_eq!(world.seen(&key).await["spec"].get("paused"), None);
    });
}

#[test]
fn apply_creates_shares_takes_over_and_prunes_fields() {
    block_on(async {
        let (world, key) = (Fixture::new().await, config_key("c"));
        let (_, is_new) = world
            .apply("m1", &key, "", data(json!({"k": "1", "l": "1"})), false)
            .await
            .expect("made");
        assert!(is_new);
        assert_eq!(world.owners(&key).await, ["m1 Apply -: .data.k .data.l"]);
        let refused = world
            .apply("m2", &key, "", data(json!({"k": "2"})), false)
            .await
            .expect_err("a conflict");
        let status = refused.to_json();
        assert_eq!(
            status["message"],
            "Apply failed with 1 conflict: conflict with \"m1\": .data.k"
        );
        assert_eq!(
            status["details"]["causes"],
            json!([{"reason": "FieldManagerConflict", "message": "conflict with \"m1\"", "field": ".data.k"}])
        );
        let both = data(json!({"k": "2", "l": "2"}));
        let message = error_of(world.apply("m2", &key, "", both, false).await).2;
        assert_eq!(
            message,
            "Apply failed with 2 conflicts: conflicts with \"m1\":\n- .data.k\n- .data.l"
        );

        let (written, is_new) =
            world.apply("m2", &key, "", data(json!({"k": "1"})), false).await.expect("shared");
        assert!(!is_new);
        let again =
            world.apply("m2", &key, "", data(json!({"k": "1"})), false).await.expect("the same");
        assert_eq!(again.0.revision, written.revision, "nothing is written");
        world.apply("m1", &key, "", data(json!({"l": "1"})), false).await.expect("less");
        assert_eq!(world.get(&key).await.expect("there")["data"], json!({"k": "1", "l": "1"}));
        world.apply("m2", &key, "", data(json!({"l": "3"})), true).await.expect("forced");
        assert_eq!(world.get(&key).await.expect("there")["data"], json!({"l": "3"}));
        assert_eq!(world.owners(&key).await, ["m2 Apply -: .data.l"]);

        let options = WriteOptions { dry_run: true, ..by("m2") };
        let target = world.pipeline.target(&key).expect("served");
        let said = data(json!({"l": "4"})).into();
        let dry = world.pipeline.apply(&world.admin, &target, said, false, &options).await;
        assert_eq!(dry.expect("tried").0.object["data"], json!({"l": "4"}));
        assert_eq!(world.get(&key).await.expect("there")["data"], json!({"l": "3"}));
    });
}

#[test]
fn invalid_apply_is_rejected() {
    block_on(async {
        let (world, key) = (Fixture::new().await, config_key("c"));
        for (change, code, why) in [
            (
                json!({"dta": {}}),
                400,
                "failed to create typed patch object (default/c; v1, Kind=ConfigMap): .dta: field not declared in schema",
            ),
            (
                json!({"metadata": {"name": "d"}}),
                400,
                "the name of the object (d) does not match the name on the URL (c)",
            ),
            (json!({"metadata": {"managedFields": []}}), 400, "metadata.managedFields must be nil"),
            (
                json!({"metadata": {"finalizers": ["a/b", "a/b"]}}),
                400,
                "failed to create typed patch object (default/c; v1, Kind=ConfigMap): .metadata.finalizers: duplicate entries for key [=\"a/b\"]",
            ),
            (
                json!({"metadata": {"uid": "u"}}),
                409,
                "Operation cannot be fulfilled on configmaps \"c\": uid mismatch: the provided object specified uid u, and no existing object was found",
            ),
        ] {
            let refused = world.apply("m", &key, "", change, false).await.expect_err("refused");
            assert_eq!((refused.code, refused.message.as_str()), (code, why));
        }
        let nobody =
            world.apply("m", &config_key("x"), "", json!({}), false).await.expect("an empty one");
        assert_eq!(nobody.0.object["metadata"].get("managedFields"), None);
    });
}

/// Replays the four patches that `kubectl apply --server-side` sends for an object that was created with client-side apply.
#[test]
fn kubectl_migrates_an_object_to_server_side_apply() {
    const LAST: &str = "kubectl.kubernetes.io/last-applied-configuration";
    const CLIENT: &str = "kubectl-client-side-apply";
    block_on(async {
        let (world, key) = (Fixture::new().await, config_key("c"));
        let mut object = config_map("c");
        object["metadata"]["annotations"] = json!({LAST: data(json!({"a": "1"})).to_string()});
        let target = world.pipeline.collection(&resources::CONFIG_MAPS, "default").expect("served");
        world
            .pipeline
            .create(&world.admin, &target, object.into(), &by(CLIENT))
            .await
            .expect("created");
        let said = || data(json!({"a": "2"}));
        world.apply("kubectl", &key, "", said(), false).await.expect("its own from before");
        let annotations = world.seen(&key).await["metadata"]["annotations"].clone();
        let noted = json!({"metadata": {"name": "c", "annotations": annotations}});
        world.apply("kubectl-last-applied", &key, "", noted, false).await.expect("applied");

        let seen = world.seen(&key).await;
        let mut entries = seen["metadata"]["managedFields"].as_array().expect("entries").clone();
        entries.retain(|entry| entry["manager"] != CLIENT);
        assert_eq!(entries.len(), 2);
        let moved = json!([
            {"op": "replace", "path": "/metadata/managedFields", "value": entries},
            {"op": "replace", "path": "/metadata/resourceVersion", "value": seen["metadata"]["resourceVersion"]},
        ]);
        world.patch_by("kubectl", &key, "", Patch::json(moved).expect("a patch")).await;
        world.apply("kubectl", &key, "", said(), false).await.expect("applied");
        // A manager that has changed nothing has no time, and so comes first.
        let mut expected =
            vec![format!("kubectl-last-applied Apply -: .metadata.annotations.{LAST}")];
        expected.push("kubectl Apply -: .data.a".to_owned());
        assert_eq!(world.owners(&key).await, expected);
        world
            .apply("kubectl", &key, "", json!({"kind": "ConfigMap"}), false)
            .await
            .expect("applied");
        assert_eq!(world.seen(&key).await.get("data"), None, "nobody else wants it");
    });
}

#[test]
fn managed_fields_can_be_cleared() {
    block_on(async {
        let (world, key) = (Fixture::new().await, config_key("c"));
        world.create(resources::CONFIG_MAPS, config_map("c")).await.expect("created");
        let nobody = Patch::merge(json!({"metadata": {"managedFields": [{}]}})).expect("a patch");
        world.patch_by("m", &key, "", nobody).await;
        assert!(world.owners(&key).await.is_empty());
        let more = Patch::merge(json!({"data": {"b": "2"}})).expect("a patch");
        world.patch_by("m", &key, "", more).await;
        assert!(world.owners(&key).await.is_empty(), "nothing is noted until somebody applies");
        world.apply("m", &key, "", data(json!({"b": "2"})), false).await.expect("applied");
        assert_eq!(
            world.owners(&key).await,
            ["m Apply -: .data.b", "before-first-apply Update -: .data .data.a .data.b"]
        );
    });
}

#[test]
fn cluster_writes_store_compact_managers_and_serve_them_in_full() {
    block_on(async {
        let (world, key) = (Fixture::new().await, pod_key("p"));
        let target = world.pipeline.collection(&resources::PODS, "default").expect("served");
        let controller = User::system("controller:replicaset");
        let made = world.pipeline.create_all(&controller, &target, &[pod("p")]).await;
        assert!(made.iter().all(Result::is_ok), "{made:?}");
        world.clock.advance(1);
        let (node, status) = (User::node("n1", None), json!({"status": {"phase": "Running"}}));
        let part = world.pipeline.target(&key).and_then(|pod| pod.part("status")).expect("served");
        world
            .pipeline
            .bind(&controller, "n1", &[(key.clone(), String::new())])
            .await
            .expect("bound");
        let patch = Patch::merge(status).expect("a patch");
        world
            .pipeline
            .patch(&node, &part, &patch, &WriteOptions::default())
            .await
            .expect("patched");

        let stored = world.get(&key).await.expect("there");
        let brief = json!([
            {"manager": "kube-controller-manager"},
            {"manager": "kubelet", "subresource": "status", "time": "2026-11-21T10:00:01Z"},
        ]);
        assert_eq!(stored["metadata"]["managedFields"], brief);
        let seen = world.seen(&key).await;
        let resource = world.all(&resources::PODS, "").resource;
        let managers = managers_of(&resource.definition, &stored);
        assert_eq!(Some(&seen["metadata"]["managedFields"]), managers.to_json("v1").as_ref());
        let owners = world.owners(&key).await;
        assert!(owners[0].contains(".spec.containers[name=\"c\"].image"), "{owners:?}");
        assert!(
            owners[1].contains("kubelet Update status: ") && owners[1].contains(".status.phase")
        );

        let label = Patch::merge(json!({"metadata": {"labels": {"a": "b"}}})).expect("a patch");
        world.patch_by("kubectl-label", &key, "", label).await;
        assert!(
            world.owners(&key).await.contains(
                &"kubectl-label Update -: .metadata.labels .metadata.labels.a".to_owned()
            )
        );
    });
}
