//! The access rules of other controllers on routes and Gateways.

use podium_gateway_routes::{CertificateCache, translate};
use serde_json::json;

use crate::access_policies::protect;
use crate::cluster::key;
use crate::fixture::Fixture;

const ROUTE: &str = "targetRefs: [{kind: HTTPRoute, name: route}]";
const PASSWORD: &str = "basicAuth: {users: {name: users}}";

pub(crate) fn attach(rig: &mut Fixture, kind: &str, name: &str, spec: &str) {
    rig.apply(kind, name, &format!("{{kind: {kind}, spec: {{{spec}}}}}"));
}

fn set_metadata(
    rig: &mut Fixture,
    (kind, name): (&str, &str),
    field: &str,
    value: serde_json::Value,
) {
    rig.objects.all.get_mut(&key(kind, name)).unwrap()["metadata"][field] = value;
    rig.settle();
}

async fn with_route() -> Fixture {
    let mut rig = Fixture::with_gateway().await;
    rig.rules("{=> v1}");
    set_metadata(&mut rig, ("HTTPRoute", "route"), "labels", json!({"login": "sso"}));
    rig
}

#[tokio::test]
async fn policy_closes_its_targets_unless_it_only_tunes_traffic() {
    let rig = &mut with_route().await;
    let gateway = "targetRef: {kind: Gateway, name: gate}";
    for (kind, spec, expected, warnings) in [
        ("SecurityPolicy", format!("{ROUTE}, {PASSWORD}"), "500", 1),
        ("SecurityPolicy", format!("{gateway}, {PASSWORD}"), "500", 1),
        (
            "SecurityPolicy",
            format!(
                "targetSelectors: [{{kind: HTTPRoute, matchLabels: {{login: sso}}}}], {PASSWORD}"
            ),
            "500",
            1,
        ),
        (
            "SecurityPolicy",
            format!(
                "targetSelectors: [{{kind: HTTPRoute, matchLabels: {{login: none}}}}], {PASSWORD}"
            ),
            "v1",
            0,
        ),
        (
            "SecurityPolicy",
            format!("targetRefs: [{{kind: Gateway, name: gate, sectionName: htp}}], {PASSWORD}"),
            "500",
            1,
        ),
        (
            "SecurityPolicy",
            format!("targetRefs: [{{kind: GRPCRoute, name: route}}], {PASSWORD}"),
            "v1",
            0,
        ),
        ("SecurityPolicy", format!("{ROUTE}, cors: {{}}"), "v1", 1),
        ("BackendTrafficPolicy", format!("{ROUTE}, circuitBreaker: {{}}"), "v1", 1),
        (
            "ClientTrafficPolicy",
            format!("{gateway}, headers: {{earlyRequestHeaders: {{}}}}"),
            "500",
            1,
        ),
        ("ClientTrafficPolicy", format!("{gateway}, http3: {{}}"), "v1", 1),
        ("ClientTrafficPolicy", format!("{gateway}, tls: {{clientValidation: {{}}}}"), "500", 1),
        (
            "AuthorizationPolicy",
            "selector: {matchLabels: {gateway.networking.k8s.io/gateway-name: gate}}".to_owned(),
            "500",
            1,
        ),
        ("UnknownPolicy", ROUTE.to_owned(), "500", 1),
        ("UnknownPolicy", "targetRefs: [{kind: GatewayClass, name: podium}]".to_owned(), "500", 1),
    ] {
        attach(rig, kind, "login", &spec);
        assert_eq!(
            crate::fixture::responder(rig.ask("http://a.org/").await),
            expected,
            "{kind} {spec}"
        );
        assert_eq!(rig.list_warnings(kind, "login").len(), warnings, "{kind} {spec}");
        rig.delete(kind, "login");
        rig.expect("http://a.org/ -> v1").await;
    }
    attach(
        rig,
        "SecurityPolicy",
        "other/login",
        "targetRefs: [{kind: HTTPRoute, name: route, namespace: infra}]",
    );
    rig.expect("http://a.org/ -> v1").await;
}

#[tokio::test]
async fn route_opens_when_its_owner_replaces_or_acknowledges_the_policy() {
    let rig = &mut with_route().await;
    attach(rig, "SecurityPolicy", "login", &format!("{ROUTE}, {PASSWORD}"));
    assert_eq!(rig.route_conditions("HTTPRoute", "route"), "ResolvedRefs:UnenforcedPolicy");
    assert!(
        rig.list_warnings("HTTPRoute", "route")[0]
            .contains("spec.replaces: [SecurityPolicy/login]")
    );
    let rules = "deniedSources: [192.0.2.1], replaces: [SecurityPolicy/login]";
    for (target, expected) in
        [("HTTPRoute/other", "500"), ("HTTPRoute/route/one-rule", "500"), ("HTTPRoute/route", "v1")]
    {
        protect(rig, "policy", target, rules);
        rig.expect(&format!("http://a.org/ -> {expected}")).await;
    }
    rig.delete("AccessPolicy", "policy");
    let acknowledge = |rig: &mut Fixture, list: &str| {
        set_metadata(
            rig,
            ("HTTPRoute", "route"),
            "annotations",
            json!({"gateway.podium.dev/ignored-policies": list}),
        );
    };
    for (list, expected) in [("true", "500"), ("a/b, securitypolicy/login", "v1")] {
        acknowledge(rig, list);
        rig.expect(&format!("http://a.org/ -> {expected}")).await;
    }
    // A route's owner cannot waive the Gateway's policy.
    attach(
        rig,
        "SecurityPolicy",
        "login",
        &format!("targetRefs: [{{kind: Gateway, name: gate}}], {PASSWORD}"),
    );
    rig.expect("http://a.org/ -> 500").await;
}

#[tokio::test]
async fn annotation_of_an_ingress_controller_closes_a_route() {
    let rig = &mut with_route().await;
    let allowlist = "nginx.ingress.kubernetes.io/allowlist-source-range";
    for (annotations, expected) in [
        (json!({allowlist: "127.0.0.0/8"}), "500"),
        (json!({"konghq.com/plugins": "login"}), "500"),
        (
            json!({"nginx.ingress.kubernetes.io/proxy-body-size": "0", "gethomepage.dev/enabled": "true"}),
            "v1",
        ),
        (json!({allowlist: "127.0.0.0/8", "gateway.podium.dev/ignored-policies": allowlist}), "v1"),
    ] {
        set_metadata(rig, ("HTTPRoute", "route"), "annotations", annotations);
        rig.expect(&format!("http://a.org/ -> {expected}")).await;
        assert_eq!(rig.list_warnings("HTTPRoute", "route").is_empty(), expected == "v1");
    }
}

#[tokio::test]
async fn worker_builds_the_same_table_without_the_policy_objects() {
    let rig = &mut with_route().await;
    attach(rig, "SecurityPolicy", "login", &format!("{ROUTE}, {PASSWORD}"));
    let build = |rig: &Fixture| translate(&rig.objects, &mut CertificateCache::default()).table;
    let closed = build(rig);
    rig.objects.all.remove(&key("SecurityPolicy", "login"));
    assert_eq!(build(rig), closed);
    rig.objects.all.get_mut(&key("ConfigMap", "kube-system/gateway-state")).unwrap()["data"]["foreignPolicies"] =
        json!("[{");
    let damaged = build(rig);
    let served = damaged.ports[&80].sites[""].rules.iter();
    let mut actions = served.map(|rule| &damaged.actions[damaged.rules[*rule].action]);
    assert!(actions.next().is_some_and(|action| action.targets.is_empty()));
    rig.settle();
    assert_ne!(build(rig), closed);
}
