//! Tests for Ingress routing and hostname ownership.

use serde_json::json;

use crate::cluster::key;
use crate::fixture::Fixture;

const TLS: &str = "tls: [{hosts: [a.org], secretName: tls}]";

fn backend(service: &str) -> String {
    format!("{{service: {{name: {service}, port: {{name: web}}}}}}")
}

pub(crate) fn path(kind: &str, path: &str, service: &str) -> String {
    format!("{{pathType: {kind}, path: '{path}', backend: {}}}", backend(service))
}

pub(crate) fn with_paths(host: &str, paths: &[String], more: &str) -> String {
    format!(
        "{{spec: {{rules: [{{host: '{host}', http: {{paths: [{}]}}}}], {more}}}}}",
        paths.join(",")
    )
}

/// Builds an Ingress that routes all paths of a host to a Service.
pub(crate) fn ingress(host: &str, service: &str, more: &str) -> String {
    with_paths(host, &[path("Prefix", "/", service)], more)
}

pub(crate) fn annotated(ingress: &str, annotation: &str) -> String {
    ingress.replacen('{', &format!("{{metadata: {{annotations: {{{annotation}}}}}, "), 1)
}

pub(crate) fn event_reasons(rig: &Fixture) -> Vec<String> {
    rig.notices.iter().map(|it| format!("{} {}", it.regarding.key.name, it.reason)).collect()
}

#[tokio::test]
async fn ingress_routes_by_host_and_path() {
    let mut rig = Fixture::new().await;
    let paths = [path("Prefix", "/a/", "v1"), path("Exact", "/a", "v2")];
    rig.apply(
        "Ingress",
        "one",
        &with_paths("a.org", &paths, &format!("defaultBackend: {}", backend("v3"))),
    );
    rig.apply("Ingress", "two", &ingress("*.b.org", "v2", ""));
    let lines = "http://a.org/a -> v2\n http://a.org/a/ -> v1\n http://a.org/a/b -> v1\n http://a.org/ab -> v3
        http://x.b.org/ -> v2\n http://y.x.b.org/ -> 404\n http://b.org/ -> 404";
    rig.expect(lines).await;
    assert_eq!(
        *rig.status("Ingress", "one"),
        json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}})
    );
    rig.apply("Ingress", "rest", &format!("{{spec: {{defaultBackend: {}}}}}", backend("v1")));
    rig.expect("http://b.org/ -> v1").await;
}

#[tokio::test]
async fn ingress_serves_tls_once_its_secret_exists() {
    let mut rig = Fixture::new().await;
    rig.apply("Ingress", "one", &ingress("a.org", "v1", TLS));
    assert_eq!(event_reasons(&rig), ["one InvalidCertificateRef"]);
    rig.expect("http://a.org/ -> v1\n https://a.org/ -> nobody").await;
    rig.secret("tls", "a.org");
    rig.apply(
        "Ingress",
        "one",
        &annotated(&ingress("a.org", "v1", TLS), "gateway.podium.dev/https-only: 'true'"),
    );
    rig.expect("http://a.org/ -> 308\n https://a.org/ -> v1").await;
    assert!(event_reasons(&rig).is_empty());
}

#[tokio::test]
async fn ingress_of_another_class_is_ignored() {
    let mut rig = Fixture::new().await;
    rig.apply("Ingress", "one", &ingress("a.org", "v1", "ingressClassName: nginx"));
    assert!(rig.proxy.is_unused() && rig.status("Ingress", "one").is_null());
    rig.apply(
        "Ingress",
        "two",
        &annotated(&ingress("b.org", "v1", ""), "nginx.ingress.kubernetes.io/auth-type: basic"),
    );
    assert_eq!(event_reasons(&rig), ["two UnsupportedValue"]);
    rig.expect("http://b.org/ -> 500").await;
    rig.apply(
        "IngressClass",
        "nginx",
        &annotated(
            "{spec: {controller: k8s.io/nginx}}",
            "ingressclass.kubernetes.io/is-default-class: 'true'",
        ),
    );
    assert!(rig.proxy.is_unused(), "the newer default has those without a class");
}

#[tokio::test]
async fn namespace_cannot_take_over_foreign_host_or_certificate() {
    let mut rig = Fixture::new().await;
    rig.secret("other/tls", "a.org");
    rig.apply("Ingress", "other/thief", &ingress("old.org", "web", ""));
    rig.secret("tls", "a.org");
    rig.trusted.remove(0);
    rig.apply("Ingress", "owner", &with_paths("a.org", &[path("Prefix", "/shop", "v1")], TLS));
    rig.apply("Ingress", "wild", &ingress("*.b.org", "v2", ""));
    let own = "https://a.org/shop/cart -> v1\n http://a.org/shop/cart -> v1\n http://a.org/ -> 404\n https://a.org/ -> 404\n http://x.b.org/ -> v2";
    let paths = [path("Exact", "/shop/cart", "web"), path("Prefix", "/", "web")];
    // This Ingress is older, but its claim to the host is newer.
    for host in ["a.org", "x.b.org", "*.org", ""] {
        rig.apply("Ingress", "other/thief", &with_paths(host, &paths, TLS));
        assert!(event_reasons(&rig).contains(&"thief HostnameConflict".to_owned()), "{host}");
        rig.expect(own).await;
    }
    rig.gateway("other/gate", "{name: http, port: 80, protocol: HTTP}");
    rig.apply("HTTPRoute", "other/thief", "{spec: {parentRefs: [{name: gate}], hostnames: [a.org], rules: [{backendRefs: [{name: web, port: 8080}]}]}}");
    assert_eq!(rig.route_conditions("HTTPRoute", "other/thief"), "Accepted:HostnameConflict");
    rig.expect(own).await;
    rig.delete("Ingress", "owner");
    rig.expect("http://a.org/ -> other/web").await;
}

#[tokio::test]
async fn host_owner_can_share_host_with_other_namespaces() {
    let mut rig = Fixture::new().await;
    rig.apply(
        "Ingress",
        "owner",
        &annotated(&ingress("a.org", "v1", ""), "gateway.podium.dev/shared-with: 'odd, other'"),
    );
    rig.apply(
        "Ingress",
        "other/guest",
        &with_paths("a.org", &[path("Prefix", "/blog", "web")], ""),
    );
    rig.expect("http://a.org/ -> v1\n http://a.org/blog -> other/web").await;
}

#[tokio::test]
async fn host_ownership_applies_to_every_port() {
    let mut rig = Fixture::new().await;
    rig.secret("tls", "a.org");
    let tls = "tls: {certificateRefs: [{name: tls}]}";
    rig.gateway(
        "gate",
        &format!("{{name: https, port: 443, protocol: HTTPS, hostname: a.org, {tls}}}"),
    );
    rig.rules("{=> v1}");
    for host in ["", "*.org"] {
        rig.apply("Ingress", "other/thief", &ingress(host, "web", ""));
        rig.expect("https://a.org/ -> v1\n http://a.org/ -> 404\n http://b.org/ -> other/web")
            .await;
    }
}

#[tokio::test]
async fn ingress_over_namespace_quota_is_not_served() {
    let mut rig = Fixture::new().await;
    rig.apply("Ingress", "one", &ingress("a.org", "v1", ""));
    let rules: Vec<_> = (0..3000).map(|it| json!({"host": format!("h{it}.org")})).collect();
    rig.objects.put(key("Ingress", "other/large"), json!({"spec": {"rules": rules}}));
    rig.settle();
    assert_eq!(event_reasons(&rig), ["large UnsupportedValue"]);
    rig.expect("http://a.org/ -> v1").await;
}

#[tokio::test]
async fn closed_path_does_not_fall_through_to_an_open_ingress() {
    let mut rig = Fixture::new().await;
    rig.apply("Ingress", "open", &ingress("a.org", "v1", ""));
    for (pattern, request, others) in [
        ("/", "/x", "500"),
        ("/staff", "/staffroom", "v1"),
        ("/staff.*", "/STAFF/orders", "v1"),
        ("/admins?(/|$)", "/admin", "v1"),
        ("/a|/b", "/b", "500"),
        ("/.*/metrics", "/x/metrics", "500"),
    ] {
        let closed = with_paths("a.org", &[path("ImplementationSpecific", pattern, "v2")], "");
        rig.apply("Ingress", "closed", &annotated(&closed, "haproxy.org/allow-list: 192.0.2.1"));
        rig.expect(&format!("http://a.org{request} -> 500\n http://a.org/other -> {others}")).await;
    }
    let narrow = with_paths("a.org", &[path("Exact", "/one", "v2")], "");
    rig.apply("Ingress", "closed", &annotated(&narrow, "nginx.org/server-snippets: deny all"));
    rig.expect("http://a.org/other -> 500").await;
    assert!(event_reasons(&rig).contains(&"open UnsupportedValue".to_owned()));
}

#[tokio::test]
async fn ingress_over_quota_keeps_its_hosts_from_newer_claims() {
    let mut rig = Fixture::new().await;
    let rules: Vec<_> = (0..3000).map(|it| json!({"host": format!("h{it}.org")})).collect();
    rig.objects.put(key("Ingress", "other/large"), json!({"spec": {"rules": rules}}));
    rig.apply("Ingress", "late", &ingress("h1.org", "v1", ""));
    assert!(event_reasons(&rig).contains(&"late HostnameConflict".to_owned()));
}

#[tokio::test]
async fn ingress_may_name_the_target_port() {
    let mut rig = Fixture::new().await;
    rig.apply("Service", "v1", "{spec: {ports: [{name: web, port: 80, targetPort: 8080}]}}");
    rig.apply("Ingress", "one", &ingress("a.org", "v1", "").replace("name: web", "number: 8080"));
    rig.expect("http://a.org/ -> v1").await;
}
