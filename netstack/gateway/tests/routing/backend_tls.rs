//! BackendTLSPolicy tests.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use crate::cluster::key;
use crate::fixture::{Fixture, conditions};

const KIND: &str = "BackendTLSPolicy";
const CA: &str = "caCertificateRefs: [{group: '', kind: ConfigMap, name: ca}]";

/// Creates a route to a backend with a certificate for `v1.test`, which is also in the ConfigMap `ca`.
async fn fixture() -> Fixture {
    let mut rig = Fixture::with_gateway().await;
    rig.service("v1", Some("v1.test")).await;
    let certificate = STANDARD.encode(&rig.trusted[0]);
    let pem = format!("-----BEGIN CERTIFICATE-----\n{certificate}\n-----END CERTIFICATE-----\n");
    rig.objects.put(key("ConfigMap", "ca"), json!({"data": {"ca.crt": pem}}));
    rig.rules("{=> v1}");
    rig
}

/// Applies a BackendTLSPolicy for the Service `v1`, and summarizes the policy's conditions.
fn policy(rig: &mut Fixture, name: &str, section: &str, validation: &str) -> String {
    let target = format!("{{group: '', kind: Service, name: v1, {section}}}");
    rig.apply(
        KIND,
        name,
        &format!("{{spec: {{targetRefs: [{target}], validation: {{{validation}}}}}}}"),
    );
    conditions(&rig.status(KIND, name)["ancestors"][0])
}

#[tokio::test]
async fn gateway_verifies_the_backend_again_after_each_policy_change() {
    let mut rig = fixture().await;
    for (validation, expected) in [
        (format!("{CA}, hostname: v1.test"), "v1"),
        (format!("{CA}, hostname: other.test"), "502"),
        (format!("{CA}, hostname: other.test, subjectAltNames: [{{hostname: v1.test}}]"), "v1"),
        (format!("{CA}, hostname: v1.test, subjectAltNames: [{{type: URI, uri: 'a://b'}}]"), "502"),
        ("wellKnownCACertificates: System, hostname: v1.test".to_owned(), "502"),
    ] {
        assert_eq!(policy(&mut rig, "tls", "", &validation), "fine");
        rig.expect(&format!("http://a.org/ -> {expected}")).await;
    }
}

#[tokio::test]
async fn grpc_route_uses_http2_over_tls() {
    let mut rig = fixture().await;
    rig.route("GRPCRoute", "route", "", "rules: [{=> v1}]");
    rig.delete("HTTPRoute", "route");
    policy(&mut rig, "tls", "", &format!("{CA}, hostname: v1.test"));
    let response = rig.ask("POST http://a.org/a/b content-type=application/grpc").await;
    assert!(response.expect("a response").text.starts_with("POST https://a.org/a/b HTTP/2"));
}

#[tokio::test]
async fn invalid_policy_sends_nothing_to_the_backend() {
    let mut rig = fixture().await;
    rig.delete("ConfigMap", "ca");
    assert_eq!(
        policy(&mut rig, "tls", "", &format!("{CA}, hostname: v1.test")),
        "Accepted:NoValidCACertificate ResolvedRefs:InvalidCACertificateRef"
    );
    rig.expect("http://a.org/ -> 500").await;
    assert_eq!(rig.seen["v1"].borrow().connections, 0);
}

#[tokio::test]
async fn port_specific_tls_policy_takes_precedence_over_an_older_service_wide_policy() {
    let mut rig = fixture().await;
    let valid = format!("{CA}, hostname: v1.test");
    policy(&mut rig, "older", "", &format!("{CA}, hostname: other.test"));
    assert_eq!(policy(&mut rig, "newer", "", &valid), "Accepted:Conflicted");
    rig.expect("http://a.org/ -> 502").await;
    assert_eq!(policy(&mut rig, "newer", "sectionName: web", &valid), "fine");
    rig.expect("http://a.org/ -> v1").await;
    rig.delete("HTTPRoute", "route");
    assert_eq!(rig.status(KIND, "newer")["ancestors"], json!([]));
}
