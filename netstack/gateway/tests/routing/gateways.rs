//! Gateway and GatewayClass tests, named after the Gateway API conformance tests where one exists.

use serde_json::json;

use crate::cluster::key;
use crate::fixture::{Fixture, conditions};

const HTTP: &str = "{name: http, port: 80, protocol: HTTP}";
const NO_CERTIFICATE: &str = "Programmed:Invalid ResolvedRefs:InvalidCertificateRef";
const NOT_PERMITTED: &str = "Programmed:Invalid ResolvedRefs:RefNotPermitted";

fn https(reference: &str) -> String {
    format!(
        "{{name: https, port: 443, protocol: HTTPS, tls: {{certificateRefs: [{{{reference}}}]}}}}"
    )
}

async fn with_certificate_of_another() -> Fixture {
    let mut rig = Fixture::new().await;
    rig.secret("other/tls", "a.org");
    rig.gateway("gate", &https("name: tls, namespace: other"));
    rig.rules("{=> v1}");
    rig
}

#[tokio::test]
async fn gateway_class_observed_generation_bump_is_reflected_in_status() {
    let mut rig = Fixture::new().await;
    rig.apply(
        "GatewayClass",
        "podium",
        "{spec: {controllerName: podium.dev/gateway, description: new}}",
    );
    let status = rig.status("GatewayClass", "podium");
    assert_eq!(
        (&*conditions(status), &status["conditions"][0]["observedGeneration"]),
        ("fine", &json!(2))
    );
}

#[tokio::test]
async fn gateway_observed_generation_bump_is_reflected_in_all_conditions() {
    let mut rig = Fixture::with_gateway().await;
    rig.gateway("gate", &format!("{HTTP}, {{name: more, port: 8080, protocol: HTTP}}"));
    let status = rig.status("Gateway", "gate");
    assert_eq!(conditions(status), "fine");
    assert_eq!(status["addresses"], json!([{"type": "IPAddress", "value": "192.0.2.1"}]));
    for part in [status, &status["listeners"][0], &status["listeners"][1]] {
        let all = part["conditions"].as_array().expect("conditions");
        assert!(all.iter().all(|it| it["observedGeneration"] == 2), "{part}");
    }
}

#[tokio::test]
async fn gateway_invalid_route_kind_is_reported_on_the_listener() {
    let mut rig = Fixture::new().await;
    let listener = |name, kinds| {
        format!(
            "{{name: {name}, hostname: {name}.org, port: 80, protocol: HTTP, allowedRoutes: {{kinds: [{kinds}]}}}}"
        )
    };
    rig.gateway(
        "gate",
        &[listener("a", "{kind: Odd}"), listener("b", "{kind: Odd}, {kind: HTTPRoute}")].join(","),
    );
    assert_eq!([rig.listener(0), rig.listener(1)], ["ResolvedRefs:InvalidRouteKinds"; 2]);
    let listeners = &rig.status("Gateway", "gate")["listeners"];
    assert_eq!(listeners[0]["supportedKinds"], json!([]));
    assert_eq!(
        listeners[1]["supportedKinds"],
        json!([{"group": "gateway.networking.k8s.io", "kind": "HTTPRoute"}])
    );
}

#[tokio::test]
async fn gateway_invalid_tls_configuration_is_reported_on_the_listener() {
    let mut rig = Fixture::new().await;
    for name in ["tls", "opaque", "mixed"] {
        rig.secret(name, "a.org");
    }
    rig.apply(
        "Secret",
        "broken",
        "{type: kubernetes.io/tls, data: {tls.crt: SGk=, tls.key: SGk=}}",
    );
    let mut secret = rig.objects.all[&key("Secret", "opaque")].clone();
    secret["type"] = "Opaque".into();
    rig.objects.put(key("Secret", "opaque"), secret.clone());
    let mut mixed = rig.objects.all[&key("Secret", "mixed")].clone();
    mixed["data"]["tls.key"] = secret["data"]["tls.key"].clone();
    rig.objects.put(key("Secret", "mixed"), mixed);
    for reference in ["none", "broken", "opaque", "mixed", "tls, kind: Odd", "tls, group: odd.org"]
    {
        rig.gateway("gate", &https(&format!("name: {reference}")));
        assert_eq!(rig.listener(0), NO_CERTIFICATE, "{reference}");
    }
}

#[tokio::test]
async fn gateway_modify_listeners_changes_the_served_ports() {
    let mut rig = Fixture::with_gateway().await;
    rig.secret("tls", "a.org");
    rig.rules("{=> v1}");
    rig.expect("http://a.org/ -> v1\n https://a.org/ -> nobody").await;
    rig.gateway("gate", &https("name: tls"));
    rig.expect("https://a.org/ -> v1\n http://a.org/ -> nobody").await;
    assert_eq!(rig.status("Gateway", "gate")["listeners"].as_array().map(Vec::len), Some(1));
}

#[tokio::test]
async fn gateway_secret_missing_reference_grant_leaves_the_listener_unserved() {
    let rig = with_certificate_of_another().await;
    assert_eq!(rig.listener(0), NOT_PERMITTED);
    rig.expect("https://a.org/ -> nobody").await;
}

#[tokio::test]
async fn gateway_secret_invalid_reference_grant_is_reported_as_not_permitted() {
    let mut rig = with_certificate_of_another().await;
    for (from, to) in [
        ("HTTPRoute", "kind: Secret"),
        ("Gateway", "kind: Service"),
        ("Gateway", "kind: Secret, name: odd"),
    ] {
        rig.grant(from, to);
        assert_eq!(rig.listener(0), NOT_PERMITTED, "{from} {to}");
    }
}

#[tokio::test]
async fn gateway_secret_reference_grant_all_in_namespace_allows_the_certificate() {
    let mut rig = with_certificate_of_another().await;
    rig.grant("Gateway", "kind: Secret");
    assert_eq!(rig.listener(0), "fine");
    rig.expect("https://a.org/ -> v1").await;
}

#[tokio::test]
async fn gateway_secret_reference_grant_specific_allows_the_named_certificate() {
    let mut rig = with_certificate_of_another().await;
    rig.grant("Gateway", "kind: Secret, name: tls");
    rig.expect("https://a.org/ -> v1").await;
}

#[tokio::test]
async fn gateway_with_attached_routes_reports_their_count_per_listener() {
    let mut rig = Fixture::new().await;
    rig.gateway("gate", &format!("{HTTP}, {}", https("name: none")));
    assert!(rig.proxy.is_unused(), "no route, no port");
    rig.route("HTTPRoute", "both", "", "hostnames: [a.org, b.org], rules: [{=> v1}]");
    rig.route("HTTPRoute", "one", "sectionName: http", "rules: [{=> v1}]");
    rig.route("HTTPRoute", "other/foreign", "", "rules: [{=> web}]");
    let listeners = &rig.status("Gateway", "gate")["listeners"];
    assert_eq!([&listeners[0]["attachedRoutes"], &listeners[1]["attachedRoutes"]], [2, 1]);
    assert_eq!(rig.listener(1), NO_CERTIFICATE);
}

#[tokio::test]
async fn gateway_http_listener_isolation_sends_a_host_only_to_its_most_specific_listener() {
    let mut rig = Fixture::new().await;
    rig.gateway(
        "gate",
        &format!("{HTTP}, {{name: narrow, hostname: '*.a.org', port: 80, protocol: HTTP}}"),
    );
    rig.route(
        "HTTPRoute",
        "wide",
        "sectionName: http",
        "hostnames: [b.org, x.a.org], rules: [{=> v1}]",
    );
    rig.route(
        "HTTPRoute",
        "narrow",
        "sectionName: narrow",
        "rules: [{matches: [{path: {value: /in}}], => v2}]",
    );
    rig.expect("http://b.org/ -> v1\n http://x.a.org/in -> v2\n http://x.a.org/ -> 404").await;
}

#[tokio::test]
async fn invalid_listeners_report_a_reason() {
    let mut rig = Fixture::new().await;
    for (listeners, expected) in [
        ("{name: a, port: 6443, protocol: HTTP}", "Accepted:PortUnavailable"),
        ("{name: a, port: 443, protocol: HTTP}", "Accepted:PortUnavailable"),
        ("{name: a, port: 90, protocol: SCTP}", "Accepted:UnsupportedProtocol"),
        ("{name: a, port: 51820, protocol: UDP}", "Accepted:PortUnavailable"),
        ("{name: a, port: 80, protocol: TCP}", "Accepted:PortUnavailable"),
        ("{name: a, port: 90, protocol: TCP, hostname: a.org}", "Accepted:UnsupportedValue"),
        (
            "{name: a, port: 90, protocol: HTTP}, {name: b, port: 90, protocol: HTTP}",
            "Accepted:HostnameConflict Conflicted:HostnameConflict",
        ),
        (
            "{name: a, port: 90, protocol: HTTP}, {name: b, port: 90, protocol: HTTPS}",
            "Accepted:ProtocolConflict Conflicted:ProtocolConflict",
        ),
    ] {
        rig.gateway("gate", listeners);
        rig.rules("{=> v1}");
        assert_eq!(rig.listener(0), format!("{expected} Programmed:Invalid"), "{listeners}");
        assert!(rig.proxy.is_unused());
    }
    let asks = "tls: {backend: {clientCertificateRef: {name: client}}}";
    rig.apply(
        "Gateway",
        "gate",
        &format!("{{spec: {{gatewayClassName: podium, {asks}, listeners: [{HTTP}]}}}}"),
    );
    assert_eq!(conditions(rig.status("Gateway", "gate")), "Accepted:Invalid Programmed:Invalid");
    assert!(rig.proxy.is_unused(), "not without the check of clients that is asked for");
}

#[tokio::test]
async fn other_controllers_objects_and_statuses_are_untouched() {
    let mut rig = Fixture::with_gateway().await;
    let theirs = "{controllerName: example.org/proxy, parentRef: {name: theirs}, conditions: []}";
    rig.apply("HTTPRoute", "route", &format!("{{spec: {{}}, status: {{parents: [{theirs}]}}}}"));
    let before = rig.status("HTTPRoute", "route").clone();
    rig.rules("{=> v1}");
    assert_eq!(conditions(&rig.status("HTTPRoute", "route")["parents"][1]), "fine");
    rig.apply("GatewayClass", "theirs", "{spec: {controllerName: example.org/proxy}}");
    rig.apply(
        "Gateway",
        "gate",
        &format!("{{spec: {{gatewayClassName: theirs, listeners: [{HTTP}]}}}}"),
    );
    assert_eq!(*rig.status("HTTPRoute", "route"), before);
    assert!(rig.proxy.is_unused() && rig.status("GatewayClass", "theirs").is_null());
}

#[tokio::test]
async fn load_balancer_service_gets_the_nodes_as_endpoints_and_provides_the_gateway_address() {
    let mut rig = Fixture::with_gateway().await;
    let service = "{metadata: {labels: {gateway.podium.dev/serves: 'true'}}, spec: {ipFamilies: [IPv4], ports: [{port: 80, protocol: TCP}]},
        status: {loadBalancer: {ingress: [{ip: 198.51.100.1}]}}}";
    rig.apply("Service", "other/gateway", service);
    assert_eq!(rig.status("Gateway", "gate")["addresses"][0]["value"], "192.0.2.1");
    rig.apply("Service", "kube-system/gateway", service);
    assert_eq!(rig.status("Gateway", "gate")["addresses"][0]["value"], "198.51.100.1");
    let slice = key("EndpointSlice", "kube-system/gateway-nodes-ipv4");
    assert_eq!(rig.objects.all[&slice]["endpoints"][0]["addresses"], json!(["192.0.2.1"]));
    rig.delete("Node", "n1");
    assert_eq!(rig.objects.all[&slice]["endpoints"], json!([]));
}
