//! Tests of PersistentVolumeClaim admission, and of the statuses that CSI drivers write.

use super::*;

const MERGE: (&str, &str) = ("content-type", "application/merge-patch+json");
const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";

async fn post(server: &TestServer, path: &str, name: &str, mut object: Value) -> (u16, Value) {
    object["metadata"]["name"] = json!(name);
    let (code, _, text) = server.call("POST", path, &[], &object.to_string()).await;
    (code, parsed(&text))
}

async fn patch(server: &TestServer, path: &str, patch: Value) -> (u16, Value) {
    let (code, _, text) = server.call("PATCH", path, &[MERGE], &patch.to_string()).await;
    (code, parsed(&text))
}

fn sized(size: &str) -> Value {
    json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}}})
}

#[track_caller]
fn assert_forbidden((code, status): (u16, Value), words: &str) {
    assert!(
        code == 403 && status["message"].as_str().is_some_and(|it| it.contains(words)),
        "{status}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pvc_gets_default_class_and_expands_within_its_limits() {
    let server = server().await;
    let marked = json!({"annotations": {podium_types::storage::DEFAULT_CLASS: "true"}});
    post(&server, CLASSES, "usual", json!({"metadata": marked, "provisioner": "disk.example"}))
        .await;
    let (quotas, of_class) = (
        "/api/v1/namespaces/default/resourcequotas",
        "usual.storageclass.storage.k8s.io/requests.storage",
    );
    post(
        &server,
        quotas,
        "q",
        json!({"spec": {"hard": {of_class: "5Gi", "requests.storage": "9Gi"}}}),
    )
    .await;
    let range =
        json!({"spec": {"limits": [{"type": "PersistentVolumeClaim", "max": {"storage": "4Gi"}}]}});
    post(&server, "/api/v1/namespaces/default/limitranges", "r", range).await;

    assert_forbidden(
        post(&server, CLAIMS, "a", sized("5Gi")).await,
        "per PersistentVolumeClaim is 4Gi",
    );
    for name in ["a", "b"] {
        assert_eq!(
            post(&server, CLAIMS, name, sized("2Gi")).await.1["spec"]["storageClassName"],
            "usual"
        );
    }
    assert_forbidden(post(&server, CLAIMS, "c", sized("2Gi")).await, "exceeded quota: q");
    let claim = format!("{CLAIMS}/a");
    patch(&server, &format!("{claim}/status"), json!({"status": {"phase": "Bound"}})).await;
    assert_forbidden(patch(&server, &claim, sized("3Gi")).await, "must support resize");
    patch(&server, &format!("{CLASSES}/usual"), json!({"allowVolumeExpansion": true})).await;
    assert_forbidden(patch(&server, &claim, sized("4Gi")).await, "exceeded quota: q");
    assert_eq!(patch(&server, &claim, sized("3Gi")).await.0, 200);
    let used = parsed(&server.get(&format!("{quotas}/q"), &[]).await.2)["status"]["used"].take();
    assert_eq!(used, json!({of_class: "5Gi", "requests.storage": "5Gi"}));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn storage_statuses_support_patch_and_update() {
    let server = server().await;
    let condition = |kind| json!({"conditions": [{"type": kind, "status": "True", "lastProbeTime": null, "lastTransitionTime": null}]});
    let reason = |reason| json!({"reason": reason, "message": "for a test"});
    let attached = |attached| json!({"attached": attached});
    for (group, resource, first, changes) in [
        (
            "/api/v1/namespaces/default",
            "persistentvolumeclaims",
            json!({"phase": "Pending"}),
            ["Patched", "Updated"].map(condition),
        ),
        (
            "/api/v1",
            "persistentvolumes",
            json!({"phase": "Pending"}),
            ["Patched", "Updated"].map(reason),
        ),
        (
            "/apis/storage.k8s.io/v1",
            "volumeattachments",
            attached(false),
            [true, false].map(attached),
        ),
    ] {
        let untimed = |mut object: Value| {
            object::ensure_map(&mut object["status"]).remove("lastPhaseTransitionTime");
            object["status"].take()
        };
        let (collection, [patched, mut updated]) = (format!("{group}/{resource}"), changes);
        assert_eq!(
            untimed(post(&server, &collection, "x", lifecycle::example(resource)).await.1),
            first
        );
        let path = format!("{collection}/x/status");
        let (_, mut object) = patch(&server, &path, json!({"status": patched})).await;
        let mut fields = patched.as_object().expect("fields").iter();
        assert!(fields.all(|(field, value)| object["status"][field] == *value), "{object}");
        object["status"] = updated.clone();
        let (_, _, text) = server.call("PUT", &path, &[], &object.to_string()).await;
        // An omitted phase gets its default.
        if let Some(phase) = first.get("phase") {
            object::ensure_map(&mut updated).entry("phase").or_insert_with(|| phase.clone());
        }
        assert_eq!(untimed(parsed(&text)), updated, "{text}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_with_inline_csi_volume_supports_its_lifecycle() {
    let server = server().await;
    let (pods, mut pod) = ("/api/v1/namespaces/default/pods", lifecycle::example("pods"));
    let source = json!({"driver": "disk.example", "volumeAttributes": {"size": "1"}});
    pod["spec"]["volumes"] = json!([{"name": "v", "csi": source}]);
    assert_eq!(post(&server, pods, "p", pod).await.0, 201);
    let (_, changed) =
        patch(&server, &format!("{pods}/p"), json!({"metadata": {"labels": {"a": "b"}}})).await;
    assert_eq!(changed["spec"]["volumes"][0]["csi"], source);
    let listed = parsed(&server.get(&format!("{pods}?labelSelector=a"), &[]).await.2);
    assert_eq!(listed["items"][0]["spec"]["volumes"][0]["csi"], source);
    assert_eq!(server.call("DELETE", &format!("{pods}/p"), &[], "").await.0, 200);
    assert_eq!(server.get(&format!("{pods}/p"), &[]).await.0, 404);
    server.stop().await;
}
