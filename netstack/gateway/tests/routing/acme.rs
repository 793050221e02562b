//! Tests of ACME certificate requests and challenge responses. No ACME server is contacted.

use podium_gateway_routes::{CertificateCache, Plan, translate};

use crate::cluster::key;
use crate::fixture::Fixture;

/// Applies an object that requests ACME certificates. Its account thumbprint consists of `letter`, repeated.
fn request(rig: &mut Fixture, kind: &str, name: &str, letter: &str, spec: &str) {
    let thumbprint = format!("gateway.podium.dev/acme-thumbprint: {}", letter.repeat(43));
    let annotations = format!("{{gateway.podium.dev/acme: 'true', {thumbprint}}}");
    rig.apply(
        kind,
        name,
        &format!("{{metadata: {{annotations: {annotations}}}, spec: {{{spec}}}}}"),
    );
}

fn plan_with(rig: &mut Fixture, config: &str) -> Plan {
    rig.apply("ConfigMap", "kube-system/gateway-acme", &format!("{{data: {{{config}}}}}"));
    let translation = translate(&rig.objects, &mut CertificateCache::default());
    translation.statuses.plan(&rig.objects, jiff::Timestamp::UNIX_EPOCH)
}

#[tokio::test]
async fn nothing_is_ordered_without_a_directory_and_accepted_terms() {
    let mut rig = Fixture::new().await;
    request(&mut rig, "Ingress", "web", "a", "tls: [{hosts: [a.test], secretName: tls}]");
    assert!(rig.notices.iter().any(|it| it.reason == "ACMENotConfigured"));
    for (config, field) in [
        ("acceptTermsOfService: 'true'", "data.directory"),
        ("directory: 'https://localhost/dir'", "data.acceptTermsOfService"),
    ] {
        let plan = plan_with(&mut rig, config);
        assert!(plan.issuer.is_none() && plan.events.iter().any(|it| it.message.contains(field)));
    }
}

#[tokio::test]
async fn namespace_gets_certificates_only_for_its_own_hosts_and_secrets() {
    let mut rig = Fixture::new().await;
    request(
        &mut rig,
        "Ingress",
        "web",
        "a",
        "tls: [{hosts: [a.test, '*.a.test'], secretName: tls}]",
    );
    let listeners = [("a", "other"), ("b", "other"), ("c", "infra")].map(|(name, namespace)| {
        let tls = format!("{{certificateRefs: [{{name: tls, namespace: {namespace}}}]}}");
        format!("{{name: {name}, port: 443, protocol: HTTPS, hostname: {name}.test, tls: {tls}}}")
    });
    let spec = format!("gatewayClassName: podium, listeners: [{}]", listeners.join(", "));
    request(&mut rig, "Gateway", "other/gate", "b", &spec);
    let plan =
        plan_with(&mut rig, "directory: 'https://localhost/dir', acceptTermsOfService: 'true'");
    for (secret, name) in [("infra/tls", "a"), ("other/tls", "b")] {
        assert_eq!(
            plan.certificates[&key("Secret", secret)].hosts,
            [format!("{name}.test")].into()
        );
        let response = rig.ask(&format!("http://{name}.test/.well-known/acme-challenge/t-1")).await;
        assert_eq!(response.expect("a response").text, format!("t-1.{}", name.repeat(43)));
    }
    rig.expect("http://c.test/.well-known/acme-challenge/t -> 404").await;
    rig.expect("http://a.test/.well-known/acme-challenge/t.html -> 404").await;
}

#[tokio::test]
async fn order_has_no_name_that_its_wildcard_covers() {
    let mut rig = Fixture::new().await;
    request(
        &mut rig,
        "Ingress",
        "web",
        "a",
        "tls: [{hosts: [a.test, '*.a.test', x.a.test, y.x.a.test], secretName: tls}]",
    );
    let plan = plan_with(
        &mut rig,
        "directory: 'https://localhost/dir', acceptTermsOfService: 'true', dnsZones: a.test, dnsNamespaces: infra",
    );
    assert_eq!(
        Vec::from_iter(&plan.certificates[&key("Secret", "tls")].hosts),
        ["*.a.test", "a.test", "y.x.a.test"]
    );
}

#[tokio::test]
async fn listener_without_a_hostname_gets_a_certificate_for_those_of_its_routes() {
    let mut rig = Fixture::new().await;
    let listener =
        "{name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: tls}]}}";
    request(
        &mut rig,
        "Gateway",
        "gate",
        "a",
        &format!("gatewayClassName: podium, listeners: [{listener}]"),
    );
    rig.route("HTTPRoute", "route", "", "hostnames: [a.test, b.test], rules: [{=> v1}]");
    let plan =
        plan_with(&mut rig, "directory: 'https://localhost/dir', acceptTermsOfService: 'true'");
    assert_eq!(
        Vec::from_iter(&plan.certificates[&key("Secret", "tls")].hosts),
        ["a.test", "b.test"]
    );
}
