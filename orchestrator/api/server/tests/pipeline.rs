//! Tests of the API verbs on an in-memory store.

use futures::executor::block_on;
use futures::future::join_all;
use podium_api::patch::Patch;
use podium_api::pipeline::{
    Config, DeleteOptions, FieldValidation, Input, ListOptions, ReadOptions, ResourceVersionMatch,
    WatchOptions, WriteOptions,
};
use podium_api::{Status, User};
use podium_store::{Revision, StoreHandle as _};
use podium_types::Propagation;
use podium_types::kind::resources;
use podium_types::{ObjectKey, object};
use proptest::prelude::*;
use serde_json::{Value, json};

#[path = "support/fixture.rs"]
#[allow(dead_code, unreachable_pub, reason = "other tests use the rest")]
mod fixture;
use fixture::{Fixture, describe};

#[path = "pipeline/addresses.rs"]
mod addresses;
#[path = "pipeline/admission_policies.rs"]
mod admission_policies;
#[path = "pipeline/allocation.rs"]
mod allocation;
#[path = "pipeline/apply.rs"]
mod apply;
#[path = "pipeline/behaviours.rs"]
mod behaviours;
#[path = "pipeline/certificates.rs"]
mod certificates;
#[path = "pipeline/deletion.rs"]
mod deletion;
#[path = "pipeline/ingress_classes.rs"]
mod ingress_classes;
#[path = "pipeline/join.rs"]
mod join;
#[path = "pipeline/load_balancers.rs"]
mod load_balancers;
#[path = "pipeline/network_policies.rs"]
mod network_policies;
#[path = "pipeline/pod_certificates.rs"]
mod pod_certificates;
#[path = "pipeline/pod_network.rs"]
mod pod_network;
#[path = "pipeline/pod_subresources.rs"]
mod pod_subresources;
#[path = "pipeline/policy.rs"]
mod policy;
#[path = "pipeline/resource_versions.rs"]
mod resource_versions;
#[path = "pipeline/restore_hold.rs"]
mod restore_hold;
#[path = "pipeline/roles.rs"]
mod roles;
#[path = "pipeline/round_trips.rs"]
mod round_trips;
#[path = "pipeline/routes.rs"]
mod routes;
#[path = "pipeline/store_capacity.rs"]
mod store_capacity;
#[path = "pipeline/teams.rs"]
mod teams;
#[path = "pipeline/tokens.rs"]
mod tokens;
#[path = "pipeline/trash.rs"]
mod trash;
#[path = "pipeline/versions.rs"]
mod versions;

fn config_map(name: &str) -> Value {
    json!({"metadata": {"name": name, "namespace": "default"}, "data": {"a": "1"}})
}

fn config_key(name: &str) -> ObjectKey {
    ObjectKey::new(resources::CONFIG_MAPS, "default", name)
}

fn pod(name: &str) -> Value {
    json!({"metadata": {"name": name, "namespace": "default"}, "spec": {"containers": [{"name": "c", "image": "i"}]}})
}

fn pod_key(name: &str) -> ObjectKey {
    ObjectKey::new(resources::PODS, "default", name)
}

fn service(name: &str) -> Value {
    json!({"metadata": {"name": name, "namespace": "default"}, "spec": {"ports": [{"port": 80}]}})
}

fn deployment(name: &str) -> Value {
    json!({"metadata": {"name": name, "namespace": "default"}, "spec": {
        "replicas": 2, "selector": {"matchLabels": {"a": name}},
        "template": {"metadata": {"labels": {"a": name}}, "spec": {"containers": [{"name": "c", "image": "i"}]}},
    }})
}

/// Returns an error's code, reason and message, for use in assertions.
fn error_of<T: std::fmt::Debug>(answer: Result<T, Status>) -> (u16, &'static str, String) {
    let status = answer.expect_err("refused");
    (status.code, status.reason, status.message)
}

#[test]
fn create_sets_server_owned_fields() {
    block_on(async {
        let world = Fixture::new().await;
        let mut asked = deployment("d");
        asked["metadata"]["uid"] = json!("mine");
        asked["status"] = json!({"replicas": 9});
        let written = world.create(resources::DEPLOYMENTS, asked).await.expect("created");
        let made = &written.object;
        assert_eq!(made["apiVersion"], "apps/v1");
        assert_eq!(made["kind"], "Deployment");
        assert_eq!(object::uid(made).len(), 36);
        assert_eq!(made["metadata"]["creationTimestamp"], "2026-11-21T10:00:00Z");
        assert_eq!(object::generation(made), 1);
        assert_eq!(made["status"], json!({}));
        assert_eq!(made["spec"]["strategy"]["type"], "RollingUpdate");
        assert_eq!(object::resource_version(made), Some(written.revision.to_string().as_str()));
        let key = ObjectKey::new(resources::DEPLOYMENTS, "default", "d");
        assert_eq!(world.get(&key).await.as_ref(), Ok(made));
    });
}

#[test]
fn generated_names_are_unique() {
    block_on(async {
        let world = Fixture::new().await;
        let mut names = std::collections::BTreeSet::new();
        for _ in 0..50 {
            let asked = json!({"metadata": {"generateName": "web-", "namespace": "default"}});
            let written = world.create(resources::CONFIG_MAPS, asked).await.expect("created");
            let name = object::name(&written.object).to_owned();
            assert!(name.starts_with("web-") && name.len() == 9, "{name}");
            assert!(names.insert(name));
        }
    });
}

#[test]
fn error_messages_match_kubernetes() {
    block_on(async {
        let world = Fixture::new().await;
        world.create(resources::CONFIG_MAPS, config_map("c")).await.expect("created");
        let conflict = (409, "AlreadyExists", "configmaps \"c\" already exists".to_owned());
        assert_eq!(error_of(world.create(resources::CONFIG_MAPS, config_map("c")).await), conflict);
        let nowhere = json!({"metadata": {"name": "c", "namespace": "nope"}});
        let missing = (404, "NotFound", "namespaces \"nope\" not found".to_owned());
        assert_eq!(error_of(world.create(resources::CONFIG_MAPS, nowhere).await), missing);
        let missing = (404, "NotFound", "deployments.apps \"x\" not found".to_owned());
        let key = ObjectKey::new(resources::DEPLOYMENTS, "default", "x");
        assert_eq!(error_of(world.get(&key).await), missing);
        assert_eq!(error_of(world.update(&key, deployment("x")).await), missing);

        let mut stale = config_map("c");
        stale["metadata"]["resourceVersion"] = json!("1");
        let message = "Operation cannot be fulfilled on configmaps \"c\": the object has been modified; please apply your \
                       changes to the latest version and try again";
        let modified = (409, "Conflict", message.to_owned());
        assert_eq!(error_of(world.update(&config_key("c"), stale).await), modified);
        let other = "the name of the object (zz) does not match the name on the URL (c)";
        let renamed = (400, "BadRequest", other.to_owned());
        assert_eq!(error_of(world.update(&config_key("c"), config_map("zz")).await), renamed);
        let elsewhere = json!({"metadata": {"name": "c", "namespace": "kube-system"}});
        let message =
            "the namespace of the provided object does not match the namespace sent on the request";
        assert_eq!(
            error_of(world.update(&config_key("c"), elsewhere).await),
            (400, "BadRequest", message.to_owned())
        );
        let namespace = ObjectKey::new(resources::NAMESPACES, "", "default");
        let message = "namespaces \"default\" is forbidden: this namespace may not be deleted";
        assert_eq!(
            error_of(world.delete(&namespace, &DeleteOptions::default()).await),
            (403, "Forbidden", message.to_owned())
        );
        let bob = User::authenticated("bob", []);
        let all = world.pipeline.collection(&resources::CONFIG_MAPS, "default").expect("served");
        let message = "configmaps is forbidden: User \"bob\" cannot list resource \"configmaps\" in API group \"\" in the namespace \"default\"";
        let listed = world.pipeline.list(&bob, &all, &ListOptions::default()).await;
        assert_eq!(error_of(listed), (403, "Forbidden", message.to_owned()));
        let listed = world.pipeline.list(&User::anonymous(), &all, &ListOptions::default()).await;
        assert_eq!(error_of(listed), (401, "Unauthorized", "Unauthorized".to_owned()));
    });
}

#[test]
fn statuses_have_the_details_that_clients_read() {
    block_on(async {
        let world = Fixture::new().await;
        let bad =
            json!({"metadata": {"name": "Bad_Name", "namespace": "default"}, "data": {"a/b": "x"}});
        let status =
            world.create(resources::CONFIG_MAPS, bad).await.expect_err("invalid").to_json();
        assert_eq!(status["code"], 422);
        assert_eq!(status["details"]["kind"], "ConfigMap");
        let fields: Vec<_> = status["details"]["causes"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|cause| &cause["field"])
            .collect();
        assert_eq!(fields, ["metadata.name", "data[a/b]"]);
        assert!(
            status["message"].as_str().is_some_and(|text| text
                .starts_with("ConfigMap \"Bad_Name\" is invalid: [metadata.name: Invalid value")),
            "{status}"
        );
        let status = world.get(&pod_key("x")).await.expect_err("missing").to_json();
        let wanted = json!({
            "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure", "code": 404, "reason": "NotFound",
            "message": "pods \"x\" not found", "details": {"name": "x", "kind": "pods"},
        });
        assert_eq!(status, wanted);
    });
}

#[test]
fn unknown_fields_follow_field_validation_mode() {
    block_on(async {
        let world = Fixture::new().await;
        let target = world.pipeline.collection(&resources::CONFIG_MAPS, "default").expect("served");
        let body = |name: &str| {
            let text = format!(
                r#"{{"metadata": {{"name": "{name}", "foo": 1}}, "dta": {{}}, "data": {{"a": "1", "a": "2"}}}}"#
            );
            Input::Json(text.into())
        };
        let create = async |name: &str, field_validation| {
            let options = WriteOptions { field_validation, ..WriteOptions::default() };
            world.pipeline.create(&world.admin, &target, body(name), &options).await
        };
        let message = "ConfigMap in version \"v1\" cannot be handled as a ConfigMap: strict decoding error: \
                       unknown field \"metadata.foo\", unknown field \"dta\", duplicate field \"data.a\"";
        let strict = create("a", FieldValidation::Strict).await;
        assert_eq!(error_of(strict), (400, "BadRequest", message.to_owned()));
        let warned = create("b", FieldValidation::Warn).await.expect("created");
        assert_eq!(
            warned.warnings,
            [
                "unknown field \"metadata.foo\"",
                "unknown field \"dta\"",
                "duplicate field \"data.a\""
            ]
        );
        assert_eq!(warned.object["data"], json!({"a": "2"}));
        let ignored = create("c", FieldValidation::Ignore).await.expect("created");
        assert!(ignored.warnings.is_empty());
    });
}

#[test]
fn body_of_another_kind_is_rejected() {
    block_on(async {
        let world = Fixture::new().await;
        let other = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "x", "namespace": "default"}});
        let message = "Secret in version \"v1\" cannot be handled as a ConfigMap: the kind in the data does not match the path";
        let refused = (400, "BadRequest", message.to_owned());
        assert_eq!(error_of(world.create(resources::CONFIG_MAPS, other).await), refused);
        let old = json!({"apiVersion": "apps/v1beta1", "metadata": {"name": "x", "namespace": "default"}});
        let message = "the API version in the data (apps/v1beta1) does not match the expected API version (apps/v1)";
        let refused = (400, "BadRequest", message.to_owned());
        assert_eq!(error_of(world.create(resources::DEPLOYMENTS, old).await), refused);
    });
}

#[test]
fn spec_and_status_are_written_separately() {
    block_on(async {
        let world = Fixture::new().await;
        world.create(resources::DEPLOYMENTS, deployment("d")).await.expect("created");
        let key = ObjectKey::new(resources::DEPLOYMENTS, "default", "d");
        let both = json!({"spec": {"replicas": 5}, "status": {"replicas": 4}});
        let main = world.merge(&key, "", both.clone()).await.expect("patched").object;
        assert_eq!((&main["spec"]["replicas"], &main["status"]), (&json!(5), &json!({})));
        assert_eq!(object::generation(&main), 2);
        let both = json!({"spec": {"replicas": 7}, "status": {"replicas": 4}});
        let status = world.merge(&key, "status", both).await.expect("patched").object;
        assert_eq!(
            (&status["spec"]["replicas"], &status["status"]["replicas"]),
            (&json!(5), &json!(4))
        );
        assert_eq!(object::generation(&status), 2);
    });
}

#[test]
fn update_without_resource_version_is_allowed_only_for_some_kinds() {
    block_on(async {
        let world = Fixture::new().await;
        world.create(resources::CONFIG_MAPS, config_map("c")).await.expect("created");
        for version in [Value::Null, json!("0")] {
            let mut object = config_map("c");
            object["metadata"]["resourceVersion"] = version.clone();
            object["data"]["version"] = json!(version.to_string());
            world.update(&config_key("c"), object).await.expect("updated");
        }
        let lease = json!({"metadata": {"name": "l", "namespace": "default"}, "spec": {}});
        world.create(resources::LEASES, lease.clone()).await.expect("created");
        let key = ObjectKey::new(resources::LEASES, "default", "l");
        let message = "Lease.coordination.k8s.io \"l\" is invalid: metadata.resourceVersion: Invalid value: 0: must be specified for an update";
        assert_eq!(error_of(world.update(&key, lease).await), (422, "Invalid", message.to_owned()));
    });
}

#[test]
fn no_op_update_is_not_written() {
    block_on(async {
        let world = Fixture::new().await;
        let first = world.create(resources::CONFIG_MAPS, config_map("c")).await.expect("created");
        let again = world.update(&config_key("c"), first.object.clone()).await.expect("updated");
        assert_eq!(again.revision, first.revision);
        assert_eq!(again.object, first.object);
        let changed = world.merge(&config_key("c"), "", json!({"data": {"b": "2"}})).await;
        assert_eq!(changed.expect("patched").revision, first.revision + 1);
    });
}

#[test]
fn dry_run_responds_without_writing() {
    block_on(async {
        let world = Fixture::new().await;
        let before = world.store.local().revision();
        let target = world.pipeline.collection(&resources::SERVICES, "default").expect("served");
        let options = WriteOptions { dry_run: true, ..WriteOptions::default() };
        let made =
            world.pipeline.create(&world.admin, &target, service("s").into(), &options).await;
        let made = made.expect("would be created").object;
        assert_eq!(object::resource_version(&made), None);
        assert!(
            made["spec"]["clusterIP"].as_str().is_some_and(|address| address.starts_with("10.96."))
        );
        assert_eq!(world.store.local().revision(), before);
    });
}

#[test]
fn patch_with_a_failed_precondition_changes_nothing() {
    block_on(async {
        let world = Fixture::new().await;
        let made =
            world.create(resources::CONFIG_MAPS, config_map("c")).await.expect("created").object;
        let key = config_key("c");
        let version = object::resource_version(&made).map(str::to_owned);
        let patch = json!({"metadata": {"uid": object::uid(&made), "resourceVersion": version}, "data": {"x": "1"}});
        world.merge(&key, "", patch.clone()).await.expect("patched");
        assert_eq!(error_of(world.merge(&key, "", patch).await).1, "Conflict");
        let other = json!({"metadata": {"uid": "another"}, "data": {"x": "2"}});
        let message = format!(
            "Operation cannot be fulfilled on configmaps \"c\": Precondition failed: UID in precondition: another, UID in object meta: {}",
            object::uid(&made)
        );
        assert_eq!(error_of(world.merge(&key, "", other).await), (409, "Conflict", message));
        let test = json!([{"op": "test", "path": "/data/x", "value": "9"}]);
        let target = world.pipeline.target(&key).expect("served");
        let patch = Patch::json(test).expect("a patch");
        let options = WriteOptions::default();
        let refused = world.pipeline.patch(&world.admin, &target, &patch, &options).await;
        let message = "the server rejected our request due to an error in our request";
        assert_eq!(error_of(refused), (422, "Invalid", message.to_owned()));
    });
}

#[test]
fn scale_subresource_reads_and_updates_the_replica_count() {
    block_on(async {
        let world = Fixture::new().await;
        world.create(resources::DEPLOYMENTS, deployment("d")).await.expect("created");
        let key = ObjectKey::new(resources::DEPLOYMENTS, "default", "d");
        let target =
            world.pipeline.target(&key).and_then(|target| target.part("scale")).expect("served");
        let scale = world.pipeline.get(&world.admin, &target, &ReadOptions::default()).await;
        let mut scale = scale.expect("found").value();
        assert_eq!((&scale["kind"], &scale["spec"]["replicas"]), (&json!("Scale"), &json!(2)));
        assert_eq!(scale["status"]["selector"], "a=d");
        scale["spec"]["replicas"] = json!(7);
        let options = WriteOptions::default();
        let update =
            world.pipeline.update(&world.admin, &target, scale.clone().into(), &options).await;
        assert_eq!(update.expect("updated").object["spec"]["replicas"], 7);
        assert_eq!(world.get(&key).await.expect("found")["spec"]["replicas"], 7);
        let stale = world.pipeline.update(&world.admin, &target, scale.into(), &options).await;
        assert_eq!(error_of(stale).1, "Conflict");
        let negative = world.merge(&key, "scale", json!({"spec": {"replicas": -1}})).await;
        assert_eq!(error_of(negative).0, 422);
    });
}

#[test]
fn pagination_is_consistent_until_compaction() {
    block_on(async {
        let world = Fixture::new().await;
        for name in ["a", "b", "c", "d", "e"] {
            world.create(resources::CONFIG_MAPS, config_map(name)).await.expect("created");
        }
        let page = |token: Option<String>| ListOptions {
            limit: Some(2),
            continue_token: token,
            ..ListOptions::default()
        };
        let (names, first) =
            world.list(resources::CONFIG_MAPS, "", &page(None)).await.expect("a page");
        assert_eq!((names, first.remaining), (vec!["a".to_owned(), "b".to_owned()], Some(3)));
        world.delete(&config_key("c"), &DeleteOptions::default()).await.expect("deleted");
        world.create(resources::CONFIG_MAPS, config_map("bb")).await.expect("created");
        let token = first.continue_token.clone();
        let second = world.list(resources::CONFIG_MAPS, "", &page(token.clone())).await;
        let (names, second) = second.expect("a page");
        assert_eq!(names, ["c", "d"]);
        assert_eq!(second.revision, first.revision);

        world.store.compact(world.store.local().revision());
        let status =
            world.list(resources::CONFIG_MAPS, "", &page(token)).await.expect_err("forgotten");
        assert_eq!((status.code, status.reason), (410, "Expired"));
        assert!(status.continue_token.is_some());
        let rest = world.list(resources::CONFIG_MAPS, "", &page(status.continue_token)).await;
        let (names, rest) = rest.expect("an inconsistent page");
        assert_eq!(names, ["bb", "d"]);
        assert!(rest.revision > first.revision);
        let bad = page(Some("nonsense".to_owned()));
        assert_eq!(error_of(world.list(resources::CONFIG_MAPS, "", &bad).await).0, 400);
    });
}

#[test]
fn list_honours_resource_version_options() {
    block_on(async {
        let world = Fixture::new().await;
        let first = world.create(resources::CONFIG_MAPS, config_map("a")).await.expect("created");
        world.create(resources::CONFIG_MAPS, config_map("b")).await.expect("created");
        let at = |version, meant| ListOptions {
            resource_version: Some(version),
            resource_version_match: meant,
            ..ListOptions::default()
        };
        let exact = at(first.revision, Some(ResourceVersionMatch::Exact));
        let (names, listing) =
            world.list(resources::CONFIG_MAPS, "default", &exact).await.expect("a list");
        assert_eq!((names, listing.revision), (vec!["a".to_owned()], first.revision));
        let (names, _) = world
            .list(resources::CONFIG_MAPS, "default", &at(first.revision, None))
            .await
            .expect("a list");
        assert_eq!(names, ["a", "b"]);
        let future =
            world.list(resources::CONFIG_MAPS, "", &at(1000, None)).await.expect_err("not yet");
        assert_eq!((future.code, future.reason), (504, "Timeout"));
        assert_eq!(future.details.causes[0].0, "ResourceVersionTooLarge");
    });
}

#[test]
fn list_is_filtered_by_label_and_field_selectors() {
    block_on(async {
        let world = Fixture::new().await;
        for (name, label) in [("a", "1"), ("b", "2"), ("c", "1")] {
            let mut object = pod(name);
            object["metadata"]["labels"] = json!({"l": label});
            object["spec"]["nodeName"] = json!(format!("n{label}"));
            world.create(resources::PODS, object).await.expect("created");
        }
        let by = |labels: &str, fields: &str| ListOptions {
            label_selector: labels.to_owned(),
            field_selector: fields.to_owned(),
            ..ListOptions::default()
        };
        for (labels, fields, wanted) in [
            ("l=1", "", vec!["a", "c"]),
            ("l in (2,3)", "", vec!["b"]),
            ("", "spec.nodeName=n2", vec!["b"]),
            ("l=1", "metadata.name!=a", vec!["c"]),
            ("", "metadata.name=c,metadata.namespace=default", vec!["c"]),
            ("", "metadata.name=c,metadata.namespace=other", vec![]),
            ("!l", "", vec![]),
        ] {
            let (names, listing) =
                world.list(resources::PODS, "", &by(labels, fields)).await.expect("a list");
            assert_eq!(names, wanted, "{labels} {fields}");
            assert_eq!(listing.remaining, None);
        }
        let unknown = world.list(resources::PODS, "", &by("", "spec.foo=x")).await;
        assert_eq!(
            error_of(unknown),
            (400, "BadRequest", "field label not supported: spec.foo".to_owned())
        );
    });
}

#[test]
fn watch_reports_objects_entering_and_leaving_the_selector() {
    block_on(async {
        let world = Fixture::new().await;
        let options = WatchOptions { label_selector: "l=1".to_owned(), ..WatchOptions::default() };
        let mut watcher = world.watch(resources::CONFIG_MAPS, options).await.expect("a watch");
        let mut labelled = config_map("a");
        labelled["metadata"]["labels"] = json!({"l": "1"});
        world.create(resources::CONFIG_MAPS, config_map("other")).await.expect("created");
        world.create(resources::CONFIG_MAPS, labelled).await.expect("created");
        let key = config_key("a");
        world.merge(&key, "", json!({"data": {"x": "1"}})).await.expect("patched");
        let left = world
            .merge(&key, "", json!({"metadata": {"labels": {"l": "2"}}}))
            .await
            .expect("patched");
        world.merge(&key, "", json!({"metadata": {"labels": {"l": "1"}}})).await.expect("patched");
        world.delete(&key, &DeleteOptions::default()).await.expect("deleted");
        let mut events = Vec::new();
        for _ in 0..5 {
            events.push(watcher.next().await.expect("an event"));
        }
        let seen: Vec<String> = events.iter().map(describe).collect();
        assert_eq!(seen, ["ADDED a", "MODIFIED a", "DELETED a", "ADDED a", "DELETED a"]);
        let leaving = events[2].object.value();
        assert_eq!(object::label(&leaving, "l"), Some("1"));
        assert_eq!(object::resource_version(&leaving), Some(left.revision.to_string().as_str()));
        let bookmark = watcher.bookmark().expect("can tell").object.value();
        assert_eq!(
            object::resource_version(&bookmark),
            Some(world.store.local().revision().to_string().as_str())
        );
    });
}

#[test]
fn watch_list_ends_initial_events_with_a_bookmark() {
    block_on(async {
        let world = Fixture::new().await;
        let options = WatchOptions {
            send_initial_events: Some(true),
            resource_version_match: Some(ResourceVersionMatch::NotOlderThan),
            allow_bookmarks: true,
            ..WatchOptions::default()
        };
        let mut watcher =
            world.watch(resources::NAMESPACES, options.clone()).await.expect("a watch");
        assert!(watcher.bookmark().is_none(), "nothing may overtake the initial events");
        for name in ["default", "kube-node-lease", "kube-public", "kube-system"] {
            assert_eq!(describe(&watcher.next().await.expect("an event")), format!("ADDED {name}"));
        }
        let end = watcher.next().await.expect("an event");
        let object = end.object.value();
        assert_eq!(end.kind.as_str(), "BOOKMARK");
        assert_eq!(object::annotation(&object, "k8s.io/initial-events-end"), Some("true"));
        assert_eq!(object["kind"], "Namespace");
        let wrong = WatchOptions { resource_version_match: None, ..options };
        assert_eq!(error_of(world.watch(resources::NAMESPACES, wrong).await).0, 422);
    });
}

#[test]
fn watch_from_compacted_revision_fails_in_its_first_event() {
    block_on(async {
        let world = Fixture::new().await;
        world.store.compact(world.store.local().revision());
        let options = WatchOptions { resource_version: Some(1), ..WatchOptions::default() };
        let mut watcher = world.watch(resources::NAMESPACES, options).await.expect("a watch");
        let status = watcher.next().await.expect_err("too old");
        assert_eq!((status.code, status.reason), (410, "Expired"));
        assert!(status.message.starts_with("too old resource version: 1 ("), "{}", status.message);
    });
}
