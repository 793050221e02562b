//! Tests of registry mirrors, fallback, tag resolution, rate limits, redirects and nested indexes.

use serde_json::Value;

use super::*;

const NAME: &str = "k8s.gcr.io/redis:e2e";

/// A registry with `redis:e2e`, and that image's manifest.
async fn serving_redis() -> (TestRegistry, Vec<u8>) {
    let registry = TestRegistry::start().await;
    let manifest = registry.publish("redis", "e2e", &redis());
    (registry, manifest)
}

/// A machine that uses `cache` as the mirror of every registry, and the name of `redis:e2e` at `upstream`.
fn behind(cache: &TestRegistry, upstream: &TestRegistry) -> (Machine, String) {
    let configure = |config: &mut Config| {
        config.certificates = upstream.ca.clone();
        config.registries.entry("*".to_owned()).or_default().mirrors = vec![mirror(cache)];
    };
    (Machine::with(configure, Mirror::default()), format!("{}/redis:e2e", upstream.address))
}

#[tokio::test]
async fn mirror_url_determines_the_api_root() {
    let (registry, _) = serving_redis().await;
    registry.change(|it| it.query = Some("ns=k8s.gcr.io"));
    Machine::of(&registry).pull(NAME).await.unwrap();
    for (path, override_path, root) in [
        ("/", false, "/v2"),
        ("/v2/", false, "/v2"),
        ("/cache", false, "/cache/v2"),
        ("/cache/v2", false, "/cache/v2"),
        ("/v2/project", false, "/v2/project"),
        ("/api/docker", true, "/api/docker"),
    ] {
        registry.requests();
        let mirror = Mirror { url: registry.url() + path, override_path, ..mirror(&registry) };
        refused(Machine::with(|_| {}, mirror).pull("k8s.gcr.io/a/b:1").await);
        assert_eq!(registry.requests()[0], format!("HEAD {root}/a/b/manifests/1"));
    }
}

#[tokio::test]
async fn blob_that_the_mirror_lacks_or_corrupts_comes_from_the_registry() {
    let ((upstream, manifest), layers) = (serving_redis().await, redis().layers);
    let path = |layer: &[u8]| format!("/v2/redis/blobs/{}", Digest::of(layer));
    for length in [None, Some(9), Some(layers[0].len()), Some(layers[0].len() + 1)] {
        let cache = TestRegistry::start().await;
        cache.put("/v2/redis/manifests/e2e", manifest.clone());
        cache.put(&path(&layers[1]), layers[1].clone());
        if let Some(length) = length {
            cache.put(&path(&layers[0]), vec![7; length]);
        }
        let (machine, name) = behind(&cache, &upstream);
        machine.pull(&name).await.unwrap();
        let requests = upstream.requests();
        assert!(requests.contains(&path(&layers[0])), "{requests:?}");
        assert!(!requests.contains(&path(&layers[1])), "{requests:?}");
    }
}

#[tokio::test]
async fn faulty_mirror_is_skipped_for_the_rest_of_the_pull() {
    let ((upstream, _), cache) = (serving_redis().await, TestRegistry::start().await);
    cache.put("/v2/redis/manifests/e2e", b"<html>".to_vec());
    for (status, requests) in [(Some(503), 1), (Some(401), 2), (Some(200), 2), (None, 2)] {
        cache.change(|it| it.always = status);
        let (machine, name) = behind(&cache, &upstream);
        machine.pull(&name).await.unwrap();
        assert_eq!(cache.requests().len(), requests, "{status:?}");
    }
}

#[tokio::test]
async fn tag_is_resolved_by_get_if_head_gives_no_digest() {
    let (registry, manifest) = serving_redis().await;
    for status in [200, 403, 404, 405, 501] {
        registry.change(|it| it.head_status = Some(status));
        assert_eq!(Machine::of(&registry).pull(NAME).await.unwrap().digest, Digest::of(&manifest));
    }
}

#[tokio::test]
async fn short_retry_after_is_awaited_and_a_long_one_ends_the_pull() {
    let (registry, _) = serving_redis().await;
    let (machine, start) = (Machine::of(&registry), std::time::Instant::now());
    registry.change(|it| (it.busy, it.retry_after) = (1, Some("1")));
    machine.pull(NAME).await.unwrap();
    assert!(start.elapsed() >= Duration::from_secs(1));
    for value in ["3600", "18446744073709551615", "Fri, 31 Dec 9999 23:59:59 GMT"] {
        registry.requests();
        registry.change(|it| (it.busy, it.retry_after) = (1, Some(value)));
        let error = refused(machine.pull(NAME).await);
        assert!(
            error.contains("unexpected answer: 429 Too Many Requests (retry after "),
            "{error}"
        );
        assert_eq!(registry.requests().len(), 1);
    }
    for value in ["soon", "Sun, 06 Nov 1994 08:49:37 GMT"] {
        registry.change(|it| (it.busy, it.retry_after) = (1, Some(value)));
        machine.pull(NAME).await.unwrap();
    }
}

#[tokio::test]
async fn redirect_target_gets_its_own_token_and_never_the_password() {
    let (front, (back, _)) = (TestRegistry::start().await, serving_redis().await);
    front.change(|it| (it.token_for, it.redirect) = (Some("a:b".into()), Some(back.url())));
    back.change(|it| it.token_for = Some(String::new()));
    let login = Mirror { username: Some("a".into()), password: Some("b".into()), ..mirror(&front) };
    let error = refused(Machine::with(|_| {}, login.clone()).pull(NAME).await);
    assert!(error.ends_with(&format!("unknown authority (at {})", back.url())), "{error}");

    let machine = Machine::with(|it| it.certificates = back.ca.clone(), login);
    machine.pull(NAME).await.unwrap();
    assert_eq!(back.requests().iter().filter(|path| *path == "/token").count(), 1);
    back.change(|it| (it.token_for, it.basic) = (None, Some("a:b".into())));
    assert!(refused(machine.pull(NAME).await).contains(": 401: "));
    let expected = BTreeSet::from([String::new(), format!("Bearer {}", back.address)]);
    assert_eq!(*back.state.authorizations.lock().unwrap(), expected);

    front.change(|it| it.redirect = Some(String::new()));
    assert!(refused(machine.pull(NAME).await).ends_with("more than 10 redirects"));
}

/// Publishes a document by digest and as `redis:e2e`, and returns a descriptor without a platform.
fn publish(registry: &TestRegistry, kind: &str, document: &Value) -> Value {
    let bytes = document.to_string().into_bytes();
    for name in [Digest::of(&bytes).as_str(), "e2e"] {
        registry.put(&format!("/v2/redis/{kind}/{name}"), bytes.clone());
    }
    json!({"digest": Digest::of(&bytes), "size": bytes.len()})
}

#[tokio::test]
async fn nested_indexes_and_entries_without_a_platform_are_searched() {
    let (registry, manifest) = serving_redis().await;
    let index = |entries: &[&Value]| {
        publish(&registry, "manifests", &json!({"schemaVersion": 2, "manifests": entries}))
    };
    let mut manifest: Value = serde_json::from_slice(&manifest).unwrap();
    let native = publish(&registry, "manifests", &manifest);
    let config = json!({"os": "linux", "architecture": "arm64", "rootfs": {"diff_ids": []}});
    manifest["config"] = publish(&registry, "blobs", &config);
    let arm = index(&[&publish(&registry, "manifests", &manifest)]);
    let machine = Machine::of(&registry);
    assert!(refused(machine.pull(NAME).await).ends_with("it has linux/arm64"));

    let mut root = index(&[&arm, &index(&[&index(&[&native])])]);
    let image = machine.pull(NAME).await.unwrap();
    assert_eq!(root["digest"], image.digest.as_str());
    assert_eq!(image.defaults.entrypoint, ["/bin/redis"]);
    registry.requests();
    machine.pull(NAME).await.unwrap();
    assert_eq!(registry.requests(), ["HEAD /v2/redis/manifests/e2e"]);

    for _ in 0..40 {
        root = index(&[&root]);
    }
    assert!(refused(machine.pull(NAME).await).ends_with("in the first 32 manifests"));
}
