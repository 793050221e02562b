//! Tests of bundled CRDs and Ingress admission.

use podium_api::builtin_objects;
use podium_types::gateway::{GATEWAY_CLASSES, GROUP, HOSTS_SINCE, HTTP_ROUTES};

use super::*;

#[test]
fn bundled_gateway_crds_apply_defaults_and_do_not_overwrite_upstream_crds() {
    block_on(async {
        let world = Fixture::new().await;
        builtin_objects::ensure(&world.pipeline).await.expect("made");
        world.get(&ObjectKey::new(GATEWAY_CLASSES, "", "podium")).await.expect("a class");
        let route = json!({
            "apiVersion": format!("{GROUP}/v1"), "kind": "HTTPRoute", "metadata": {"name": "web", "namespace": "default"},
            "spec": {"rules": [{"backendRefs": [{"name": "web", "port": 80}]}]},
        });
        world.create(HTTP_ROUTES, route).await.expect("a route");
        let route = world.get(&ObjectKey::new(HTTP_ROUTES, "default", "web")).await.expect("there");
        let rule = &route["spec"]["rules"][0];
        assert_eq!(
            (&rule["matches"][0]["path"]["value"], &rule["backendRefs"][0]["weight"]),
            (&json!("/"), &json!(1))
        );

        let key =
            ObjectKey::new(resources::CUSTOM_RESOURCE_DEFINITIONS, "", HTTP_ROUTES.to_string());
        let mut spec = world.get(&key).await.expect("a definition")["spec"].take();
        spec["versions"][1]["served"] = false.into();
        let theirs = json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": key.name}, "spec": spec,
        });
        let options = WriteOptions { manager: "helm".to_owned(), ..WriteOptions::default() };
        let target = world.pipeline.target(&key).expect("served");
        world
            .pipeline
            .apply(&world.admin, &target, theirs.into(), false, &options)
            .await
            .expect("no conflict");
        let revision = world.store.local().revision();
        builtin_objects::ensure(&world.pipeline).await.expect("nothing to do");
        assert_eq!(world.store.local().revision(), revision);
    });
}

#[test]
fn bundled_crd_of_an_earlier_release_is_upgraded() {
    block_on(async {
        let world = Fixture::new().await;
        builtin_objects::ensure(&world.pipeline).await.expect("made");
        let key =
            ObjectKey::new(resources::CUSTOM_RESOURCE_DEFINITIONS, "", HTTP_ROUTES.to_string());
        let current = world.get(&key).await.expect("a CRD");
        let mut earlier = current.clone();
        earlier["spec"]["names"]["categories"] = json!(["earlier"]);
        object::set_annotation(&mut earlier, "podium.dev/shipped", Some("1"));
        object::set_annotation(&mut earlier, "podium.dev/shipped-generation", Some("2"));
        world.update(&key, earlier).await.expect("updated");

        builtin_objects::ensure(&world.pipeline).await.expect("upgraded");
        let upgraded = world.get(&key).await.expect("a CRD");
        assert_eq!((&upgraded["spec"], object::generation(&upgraded)), (&current["spec"], 3));
    });
}

#[test]
fn ingress_gets_default_class_and_cannot_backdate_host_claims() {
    block_on(async {
        let world = Fixture::new().await;
        builtin_objects::ensure(&world.pipeline).await.expect("made");
        let forged = json!({HOSTS_SINCE: r#"{"a.org":"1999-01-01T00:00:00Z","b.org":"1999-01-01T00:00:00Z"}"#});
        let metadata = json!({"name": "web", "namespace": "default", "annotations": forged});
        let ingress = json!({"metadata": metadata, "spec": {"rules": [{"host": "a.org"}]}});
        world.create(resources::INGRESSES, ingress).await.expect("made");
        let key = ObjectKey::new(resources::INGRESSES, "default", "web");
        let made = world.get(&key).await.expect("there");
        assert_eq!(
            (&made["spec"]["ingressClassName"], object::annotation(&made, HOSTS_SINCE)),
            (&json!("podium"), None)
        );

        let patch = json!({"metadata": metadata, "spec": {"rules": [{"host": "a.org"}, {"host": "b.org"}]}});
        world.merge(&key, "", patch).await.expect("changed");
        let changed = world.get(&key).await.expect("there");
        let since = object::annotation(&changed, HOSTS_SINCE).expect("noted");
        assert!(
            since.contains("b.org") && !since.contains("a.org") && !since.contains("1999-"),
            "{since}"
        );
    });
}
