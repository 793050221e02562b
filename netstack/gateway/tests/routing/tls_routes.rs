//! TLSRoute tests, named after the Gateway API conformance tests.

use crate::fixture::Fixture;

const KIND: &str = "TLSRoute";

/// Creates a fixture whose Service `v1` has a certificate for subdomains of `a.org`.
async fn with(listener: &str, hosts: &str, backend: &str) -> Fixture {
    let mut rig = Fixture::new().await;
    rig.service("v1", Some("x.a.org y.a.org")).await;
    rig.gateway(
        "gate",
        &format!("{{name: tls, port: 443, protocol: TLS, tls: {{mode: Passthrough}}, {listener}}}"),
    );
    rig.route(
        KIND,
        "route",
        "",
        &format!("hostnames: [{hosts}], rules: [{{backendRefs: [{{port: 8080, {backend}}}]}}]"),
    );
    rig
}

#[tokio::test]
async fn tls_route_simple_same_namespace_passes_traffic_through_unchanged() {
    let rig = with("", "x.a.org", "name: v1").await;
    assert_eq!(rig.route_conditions(KIND, "route"), "fine");
    let text = rig.ask("https://x.a.org/").await.expect("an answer").text;
    assert_eq!(text, "GET / HTTP/1.1\nhost: x.a.org\n\n", "nothing was read, or added");
    rig.expect("https://y.a.org/ -> nobody").await;
}

#[tokio::test]
async fn tls_route_hostname_intersection_serves_only_hosts_that_the_listener_also_matches() {
    let rig = with("hostname: x.a.org", "'*.a.org'", "name: v1").await;
    rig.expect("https://x.a.org/ -> v1\n https://y.a.org/ -> nobody").await;
    let rig = with("hostname: '*.org'", "'*.a.org'", "name: v1").await;
    rig.expect("https://y.a.org/ -> v1").await;
}

#[tokio::test]
async fn tls_route_invalid_backend_ref_nonexistent_is_reported_and_not_served() {
    let rig = with("", "x.a.org", "name: none").await;
    assert_eq!(rig.route_conditions(KIND, "route"), "ResolvedRefs:BackendNotFound");
    rig.expect("https://x.a.org/ -> nobody").await;
}

#[tokio::test]
async fn tls_route_invalid_backend_ref_unknown_kind_is_reported_and_not_served() {
    let rig = with("", "x.a.org", "name: v1, kind: Odd").await;
    assert_eq!(rig.route_conditions(KIND, "route"), "ResolvedRefs:InvalidKind");
    rig.expect("https://x.a.org/ -> nobody").await;
}

#[tokio::test]
async fn tls_route_invalid_reference_grant_is_reported_as_not_permitted() {
    let mut rig = with("", "x.a.org", "name: web, namespace: other").await;
    rig.grant("HTTPRoute", "kind: Service");
    assert_eq!(rig.route_conditions(KIND, "route"), "ResolvedRefs:RefNotPermitted");
}

#[tokio::test]
async fn tls_route_invalid_no_matching_listener_hostname_is_not_accepted() {
    let rig = with("hostname: b.org", "x.a.org", "name: v1").await;
    assert_eq!(rig.route_conditions(KIND, "route"), "Accepted:NoMatchingListenerHostname");
}

#[tokio::test]
async fn tls_route_invalid_no_matching_listener_is_not_accepted() {
    let mut rig = Fixture::with_gateway().await;
    rig.route(KIND, "route", "", "hostnames: [x.a.org], rules: [{=> v1}]");
    assert_eq!(rig.route_conditions(KIND, "route"), "Accepted:NotAllowedByListeners");
}

#[tokio::test]
async fn tls_route_listener_passthrough_supported_kinds_lists_only_tls_route() {
    let rig = with("", "x.a.org", "name: v1").await;
    let kinds = &rig.status("Gateway", "gate")["listeners"][0]["supportedKinds"];
    assert_eq!(*kinds, serde_json::json!([{"group": "gateway.networking.k8s.io", "kind": KIND}]));
}

#[tokio::test]
async fn tls_route_listener_terminate_not_supported_is_reported_on_the_listener() {
    let mut rig = Fixture::new().await;
    rig.gateway("gate", "{name: tls, port: 443, protocol: TLS, tls: {mode: Terminate}}");
    assert_eq!(rig.listener(0), "Accepted:UnsupportedValue Programmed:Invalid");
}

#[tokio::test]
async fn tls_termination_and_passthrough_share_a_port() {
    let mut rig = with("", "x.a.org", "name: v1").await;
    rig.secret("other/tls", "b.org");
    rig.apply(
        "Ingress",
        "other/web",
        &crate::ingresses::ingress("b.org", "web", "tls: [{hosts: [b.org], secretName: tls}]"),
    );
    rig.expect("https://x.a.org/ -> v1\n https://b.org/ -> other/web").await;
    let mut connection = rig.connect("https://b.org/", false).await.expect("connected");
    assert_eq!(crate::fixture::responder(connection.ask("https://x.a.org/", "").await), "421");
}

#[tokio::test]
async fn passthrough_port_closes_unknown_names_without_an_alert() {
    let rig = with("", "x.a.org", "name: v1").await;
    let error = rig.ask("https://b.org/").await.expect_err("rejected");
    assert_eq!(error.kind(), std::io::ErrorKind::UnexpectedEof);
}

#[tokio::test]
async fn older_catch_all_https_listener_does_not_hide_a_tls_route() {
    let mut rig = Fixture::new().await;
    rig.service("v1", Some("x.a.org")).await;
    rig.secret("tls", "b.org");
    rig.gateway(
        "older",
        "{name: a, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: tls}]}}",
    );
    rig.gateway("gate", "{name: a, port: 443, protocol: TLS, tls: {mode: Passthrough}}");
    rig.route(KIND, "route", "", "hostnames: [x.a.org], rules: [{=> v1}]");
    rig.expect("https://x.a.org/ -> v1\n https://b.org/ -> 404").await;
}
