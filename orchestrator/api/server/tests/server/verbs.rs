//! Tests of create on update, legacy watch paths and request options.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn put_creates_only_the_resources_that_allow_it() {
    let server = server().await;
    for (resource, uid, code) in [
        ("endpoints", "1", 409),
        ("endpoints", "", 201),
        ("endpoints", "", 200),
        ("configmaps", "", 404),
    ] {
        let path = format!("/api/v1/namespaces/default/{resource}/a");
        let body = json!({"metadata": {"name": "a", "uid": uid}}).to_string();
        assert_eq!(server.call("PUT", &path, &[], &body).await.0, code, "{resource}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn legacy_watch_path_works_with_and_without_initial_events() {
    let server = server().await;
    let path = "/api/v1/watch/namespaces/default/configmaps";
    server.create(CONFIG_MAPS, &json!({"metadata": {"name": "old"}})).await;
    let mut watches = Vec::new();
    for (rest, first) in [
        ("", "old"),
        ("/young", "young"),
        ("?sendInitialEvents=false&resourceVersionMatch=NotOlderThan", "young"),
    ] {
        watches.push((
            Lines::of(server.admin(request("GET", &format!("{path}{rest}"), &[], "")).await),
            first,
        ));
    }
    server.create(CONFIG_MAPS, &json!({"metadata": {"name": "young"}})).await;
    for (mut watch, first) in watches {
        assert_eq!(object::name(&watch.next().await.expect("an event")["object"]), first);
    }
    assert_eq!(server.call("DELETE", path, &[], "").await.0, 405);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_kube_dns_gets_the_cluster_dns_address() {
    let server = server().await;
    let path = "/api/v1/namespaces/kube-system/services";
    let other = json!({"metadata": {"name": "a"}, "spec": {"clusterIP": "10.96.0.10", "ports": [{"port": 53}]}});
    assert_eq!(server.call("POST", path, &[], &other.to_string()).await.0, 422);
    podium_api::bootstrap::ensure_dns_service(&server.pipeline).await.expect("created");
    let service = parsed(&server.get(&format!("{path}/kube-dns"), &[]).await.2);
    assert_eq!(service["spec"]["clusterIP"], "10.96.0.10");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openapi_lists_enum_values() {
    let server = server().await;
    let document = parsed(&server.get("/openapi/v3/api/v1", &[]).await.2);
    let claim = &document["components"]["schemas"]["io.k8s.api.core.v1.PersistentVolumeClaimSpec"];
    assert_eq!(claim["properties"]["volumeMode"]["enum"], json!(["Block", "Filesystem"]));
    assert_eq!(claim["properties"]["accessModes"]["items"]["enum"][0], "ReadOnlyMany");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patch_cannot_change_the_type_or_start_a_deletion() {
    let server = server().await;
    server.create(CONFIG_MAPS, &json!({"metadata": {"name": "a"}})).await;
    let (path, merge) =
        (format!("{CONFIG_MAPS}/a"), ("content-type", "application/merge-patch+json"));
    for (patch, code) in [
        (json!({"kind": "Secret"}), 422),
        (json!({"apiVersion": null}), 400),
        (json!({"metadata": {"deletionGracePeriodSeconds": 2}}), 422),
    ] {
        assert_eq!(
            server.call("PATCH", &path, &[merge], &patch.to_string()).await.0,
            code,
            "{patch}"
        );
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn generated_namespace_gets_its_name_label_and_duplicate_owners_are_removed() {
    let server = server().await;
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n", "uid": "1"});
    let namespace = json!({"metadata": {"generateName": "a-", "ownerReferences": [owner, owner]}});
    let metadata = server.create("/api/v1/namespaces", &namespace).await["metadata"].take();
    assert_eq!(metadata["labels"]["kubernetes.io/metadata.name"], metadata["name"]);
    assert_eq!(metadata["ownerReferences"], json!([owner]));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn create_keeps_client_managed_fields_except_for_the_fields_that_it_writes() {
    let server = server().await;
    let entry = json!({"manager": "m", "operation": "Apply", "apiVersion": "v1", "fieldsType": "FieldsV1",
        "fieldsV1": {"f:data": {"f:a": {}, "f:b": {}}}});
    let object = json!({"metadata": {"name": "a", "managedFields": [entry]}, "data": {"a": ""}});
    let entries = server.create(CONFIG_MAPS, &object).await["metadata"]["managedFields"].take();
    assert_eq!(entries[0]["fieldsV1"], json!({"f:data": {"f:b": {}}}));
    assert_eq!(entries[1]["fieldsV1"], json!({"f:data": {".": {}, "f:a": {}}}));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_user_has_a_credential_id() {
    let server = server().await;
    let review =
        server.create("/apis/authentication.k8s.io/v1/selfsubjectreviews", &json!({})).await;
    let id =
        &review["status"]["userInfo"]["extra"]["authentication.kubernetes.io/credential-id"][0];
    assert_eq!(id.as_str().and_then(|it| it.strip_prefix("X509SHA256=")).map(str::len), Some(64));
    server.stop().await;
}
