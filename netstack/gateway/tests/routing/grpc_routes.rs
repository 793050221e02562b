//! GRPCRoute tests, named after the Gateway API conformance tests.

use crate::fixture::Fixture;

const KIND: &str = "GRPCRoute";
const CALL: &str = " POST content-type=application/grpc te=trailers";

async fn with(rules: &str) -> Fixture {
    let mut rig = Fixture::with_gateway().await;
    rig.route(KIND, "route", "", &format!("rules: [{rules}]"));
    rig
}

fn calls(lines: &str) -> String {
    lines.replace(" -> ", &format!("{CALL} -> "))
}

#[tokio::test]
async fn grpc_exact_method_matching_routes_by_service_and_method() {
    let rig = with(
        "{matches: [{method: {service: a.Echo}}], => v1}, {matches: [{method: {service: a.Echo, method: Two}}], => v2},
         {matches: [{method: {method: Three}}], => v3}",
    )
    .await;
    let lines = "http://a/a.Echo/One -> v1\n http://a/a.Echo/Two -> v2\n http://a/b.Echo/Three -> v3\n http://a/b.Echo/One -> grpc 12";
    rig.expect(&calls(lines)).await;
    rig.expect("http://a/a.Echo/One -> 404").await;
}

#[tokio::test]
async fn grpc_route_header_matching_prefers_the_rule_with_more_headers() {
    let rig = with(
        "{matches: [{headers: [{name: version, value: one}]}], => v1},
         {matches: [{headers: [{name: version, value: one}, {name: color, value: red}]}], => v2}",
    );
    let lines = "http://a/s/m version=one -> v1\n http://a/s/m version=one color=red -> v2\n http://a/s/m color=red -> grpc 12";
    rig.await.expect(&calls(lines)).await;
}

#[tokio::test]
async fn grpc_route_listener_hostname_matching_prefers_the_most_specific_listener() {
    let mut rig = Fixture::new().await;
    rig.gateway("gate", "{name: a, hostname: x.a.org, port: 80, protocol: HTTP}, {name: b, hostname: '*.a.org', port: 80, protocol: HTTP}");
    rig.route(KIND, "a", "sectionName: a", "rules: [{=> v1}]");
    rig.route(KIND, "b", "sectionName: b", "rules: [{=> v2}]");
    rig.expect(&calls(
        "http://x.a.org/s/m -> v1\n http://y.a.org/s/m -> v2\n http://a.org/s/m -> grpc 12",
    ))
    .await;
}

#[tokio::test]
async fn grpc_route_weight_splits_calls_proportionally() {
    let rig = with("{backendRefs: [{name: v1, port: 8080, weight: 7}, {name: v2, port: 8080, weight: 2}, {name: none, port: 1}]}").await;
    assert_eq!(rig.shares(&format!("http://a/s/m{CALL}")).await, "grpc 14:10 v1:70 v2:20");
    assert_eq!(rig.seen["v1"].borrow().connections, 1, "all calls share one");
}

#[tokio::test]
async fn grpc_call_uses_http2_and_keeps_trailers() {
    let answer =
        with("{=> v1}").await.ask(&format!("http://a.org/s/m{CALL}")).await.expect("an answer");
    assert!(answer.text.starts_with("POST http://a.org/s/m HTTP/2.0\n"), "{answer:?}");
    assert!(
        answer.text.contains("te: trailers\n") && answer.headers["grpc-status"] == "0",
        "{answer:?}"
    );
}
