//! The rules of a host's owner, across objects, ports and namespaces.

use crate::access_policies::{DENY, protect};
use crate::cluster::key;
use crate::fixture::Fixture;
use crate::foreign_policies::attach as attach_policy;
use crate::ingresses::{annotated, ingress, path, with_paths};

const ALL: &str = "allowedRoutes: {namespaces: {from: All}}";
const ALLOWLIST: &str = "nginx.ingress.kubernetes.io/allowlist-source-range: 192.0.2.0/24";
const REDIRECT: &str = "filters: [{type: RequestRedirect, requestRedirect: {scheme: https}}]";

fn attach(rig: &mut Fixture, name: &str, parent: &str, spec: &str) {
    let spec = spec.replace("=> ", "backendRefs: [{port: 8080, name: ").replace(';', "}]");
    rig.apply("HTTPRoute", name, &format!("{{spec: {{parentRefs: [{{{parent}}}], {spec}}}}}"));
}

#[tokio::test]
async fn ingress_protects_a_path_of_its_namespaces_route_on_every_port() {
    for hostname in ["", "hostname: '*.org',", "hostname: a.org,"] {
        let rig = &mut Fixture::new().await;
        rig.secret("edge/tls", "a.org");
        let tls = "tls: {certificateRefs: [{name: tls}]}";
        let listeners = [
            (80, "HTTP", ""),
            (8080, "HTTP", ""),
            (443, "HTTPS", tls),
            (8443, "HTTPS", tls),
        ]
        .map(|(port, protocol, tls)| {
            format!(
                "{{name: p{port}, port: {port}, protocol: {protocol}, {hostname} {ALL}, {tls}}}"
            )
        });
        rig.gateway("edge/main", &listeners.join(","));
        attach(rig, "shop", "name: main, namespace: edge", "hostnames: [a.org], rules: [{=> v1;}]");
        rig.apply(
            "Ingress",
            "admin",
            &annotated(&with_paths("a.org", &[path("Prefix", "/admin", "v2")], ""), ALLOWLIST),
        );
        assert_eq!(rig.list_warnings("Ingress", "admin"), [""; 0]);
        for (origin, refusal) in [
            ("http://a.org", 403),
            ("https://a.org", 403),
            ("http://a.org:8080", 308),
            ("https://a.org:8443", 403),
        ] {
            rig.expect(&format!(
                "{origin}/ -> v1\n {origin}/admin/x -> {refusal}\n {origin}/admin%2Fx -> 400"
            ))
            .await;
        }
        rig.apply("Ingress", "other/late", &annotated(&ingress("a.org", "web", ""), ALLOWLIST));
        assert_eq!(rig.list_warnings("Ingress", "other/late").len(), 1);
        rig.expect("http://a.org/ -> v1\n http://a.org:8080/ -> v1").await;
    }
}

#[tokio::test]
async fn only_the_owners_rule_closes_a_path_on_another_port_and_redirects_stay() {
    let rig = &mut Fixture::new().await;
    rig.gateway("edge/main", &format!("{{name: one, port: 80, protocol: HTTP, {ALL}}}, {{name: two, port: 8080, protocol: HTTP, {ALL}}}"));
    let [one, two] =
        ["one", "two"].map(|name| format!("name: main, namespace: edge, sectionName: {name}"));
    attach(rig, "site", &one, &rule("type: RegularExpression, value: '/.*'", "=> v1;"));
    attach(rig, "admin", &two, &rule("value: /admin", "=> v2;"));
    attach(rig, "other/blog", &two, &rule("value: /blog", "=> web;"));
    protect(rig, "policy", "HTTPRoute/admin", DENY);
    protect(rig, "other/policy", "HTTPRoute/blog", DENY);
    rig.expect(
        "http://a.org/admin -> 403\n http://a.org/blog -> v1\n http://a.org:8080/blog -> 403",
    )
    .await;
    attach(rig, "site", &one, &rule("value: /", REDIRECT));
    rig.expect("http://a.org/admin -> 302").await;
}

#[tokio::test]
async fn application_with_its_own_gateway_can_use_the_shared_one_for_port_80() {
    let rig = &mut Fixture::new().await;
    rig.secret("tls", "a.org");
    rig.gateway("edge/main", &format!("{{name: http, port: 80, protocol: HTTP, {ALL}}}"));
    rig.gateway("gate", "{name: https, port: 443, protocol: HTTPS, hostname: a.org, tls: {certificateRefs: [{name: tls}]}}");
    rig.rules("{=> v1}");
    let main = "name: main, namespace: edge";
    attach(rig, "edge/redirect", main, &format!("rules: [{{{REDIRECT}}}]"));
    rig.expect("http://a.org/ -> 302\n https://a.org/ -> v1").await;
    attach(
        rig,
        "challenge",
        main,
        "hostnames: [a.org], rules: [{matches: [{path: {value: /challenge}}], => v2;}]",
    );
    attach(
        rig,
        "other/named",
        main,
        "hostnames: [a.org], rules: [{matches: [{path: {value: /named}}], => web;}]",
    );
    attach(rig, "other/any", main, "rules: [{matches: [{path: {value: /any}}], => web;}]");
    rig.expect("http://a.org/challenge -> v2\n http://a.org/named -> 302\n http://a.org/any -> 302\n http://b.org/any -> other/web").await;
    assert_eq!(rig.route_conditions("HTTPRoute", "other/named"), "Accepted:HostnameConflict");
}

#[tokio::test]
async fn owner_that_recreates_its_object_within_a_day_keeps_the_host() {
    let rig = &mut Fixture::new().await;
    let owner = annotated(&ingress("a.org", "v1", ""), "gateway.podium.dev/shared-with: other");
    rig.apply("Ingress", "owner", &owner);
    rig.apply("Ingress", "other/blog", &with_paths("a.org", &[path("Prefix", "/blog", "web")], ""));
    for _ in 0..2 {
        rig.delete("Ingress", "owner");
        rig.apply("Ingress", "owner", &owner);
        rig.expect("http://a.org/ -> v1\n http://a.org/blog -> other/web").await;
        assert_eq!(rig.list_warnings("Ingress", "owner"), [""; 0]);
    }
    rig.delete("Ingress", "owner");
    rig.now += jiff::SignedDuration::from_hours(25);
    rig.settle();
    rig.apply("Ingress", "owner", &owner);
    rig.expect("http://a.org/ -> 404").await;
}

#[tokio::test]
async fn encoded_slash_does_not_pass_a_redirect_or_a_login_proxy() {
    let rig = &mut Fixture::with_gateway().await;
    for rest in [REDIRECT, "=> v2"] {
        rig.rules(&format!("{{=> v1}}, {{matches: [{{path: {{value: /admin}}}}], {rest}}}"));
        rig.expect("http://a.org/admin%2Fusers -> 400\n http://a.org/%2Fadmin/users -> 400\n http://a.org/group%2Fproject -> v1").await;
    }
}

fn rule(path: &str, rest: &str) -> String {
    format!("hostnames: [a.org], rules: [{{matches: [{{path: {{{path}}}}}], {rest}}}]")
}

const MAIN: &str = "name: main, namespace: edge";

async fn with_protected_admin() -> Fixture {
    let mut rig = Fixture::new().await;
    rig.gateway(
        "edge/main",
        &format!("{{name: http, port: 80, protocol: HTTP, hostname: '*.org', {ALL}}}"),
    );
    attach(&mut rig, "site", MAIN, &rule("value: /", "=> v1;"));
    attach(&mut rig, "admin", MAIN, &rule("value: /admin", "=> v2;"));
    protect(&mut rig, "policy", "HTTPRoute/admin", DENY);
    rig
}

#[tokio::test]
async fn route_of_another_namespace_neither_opens_nor_closes_the_owners_paths() {
    let rig = &mut with_protected_admin().await;
    for path in [
        "value: /admin/users",
        "type: Exact, value: /admin/users",
        "type: RegularExpression, value: '.*/users'",
    ] {
        attach(rig, "other/guest", MAIN, &rule(path, "=> web;"));
        rig.expect("http://a.org/admin/users -> 403").await;
    }
    attach(rig, "other/guest", MAIN, &rule("value: /administration", "=> web;"));
    rig.expect("http://a.org/administration -> other/web").await;
    assert_eq!(rig.route_conditions("HTTPRoute", "other/guest"), "fine");

    attach(rig, "other/guest", MAIN, &rule("value: /admin/login", "=> web;"));
    assert_eq!(rig.route_conditions("HTTPRoute", "other/guest"), "ResolvedRefs:HostnameConflict");
    let owner = rig.objects.all.get_mut(&key("HTTPRoute", "admin")).unwrap();
    owner["metadata"]["annotations"]["gateway.podium.dev/shared-with"] = "other".into();
    rig.settle();
    rig.expect("http://a.org/admin/login -> other/web\n http://a.org/admin -> 403").await;

    attach(rig, "admin", MAIN, &rule("value: /admin", "=> v2;"));
    protect(rig, "other/policy", "HTTPRoute/guest", DENY);
    for path in ["value: /", "type: RegularExpression, value: '(?!a)'"] {
        attach(rig, "other/guest", MAIN, &rule(path, "=> web;"));
        rig.expect("http://a.org/ -> v1").await;
    }
}

#[tokio::test]
async fn protected_route_with_a_wrong_parent_closes_its_path() {
    let rig = &mut with_protected_admin().await;
    for parent in [
        "name: main",
        "name: mian, namespace: edge",
        "name: main, namespace: edge, sectionName: https",
    ] {
        attach(rig, "admin", parent, &rule("value: /admin", "=> v2;"));
        rig.expect("http://a.org/ -> v1\n http://a.org/admin/users -> 500\n http://a.org/admin%2Fusers -> 400").await;
    }
    // Another controller serves this one.
    rig.apply("Gateway", "edge/theirs", "{spec: {gatewayClassName: theirs}}");
    attach(rig, "admin", "name: theirs, namespace: edge", &rule("value: /admin", "=> v2;"));
    rig.delete("AccessPolicy", "policy");
    attach_policy(rig, "SecurityPolicy", "login", "targetRefs: [{kind: HTTPRoute, name: admin}]");
    rig.expect("http://a.org/admin -> v1").await;
}

#[tokio::test]
async fn path_of_a_renamed_route_stays_closed_until_its_policy_is_changed() {
    let rig = &mut with_protected_admin().await;
    rig.delete("HTTPRoute", "admin");
    rig.expect("http://a.org/ -> v1\n http://a.org/admin -> 500").await;
    attach(rig, "renamed", MAIN, &rule("value: /admin", "=> v2;"));
    rig.expect("http://a.org/admin -> 500").await;
    assert_eq!(rig.route_conditions("HTTPRoute", "renamed"), "ResolvedRefs:PolicyTargetNotFound");
    assert!(rig.list_warnings("HTTPRoute", "renamed")[0].starts_with("a.org/admin is closed"));
    assert!(
        rig.list_warnings("AccessPolicy", "policy")[0]
            .starts_with("HTTPRoute admin does not exist")
    );
    protect(rig, "policy", "HTTPRoute/renamed", "deniedSources: [192.0.2.1]");
    rig.expect("http://a.org/admin -> v2").await;
    assert_eq!(rig.list_warnings("AccessPolicy", "policy"), [""; 0]);

    rig.apply("Ingress", "old", &ingress("b.test", "v3", ""));
    protect(rig, "policy", "Ingress/old", DENY);
    rig.apply("Ingress", "new", &ingress("b.test", "v3", ""));
    rig.delete("Ingress", "old");
    rig.expect("http://b.test/ -> 500").await;
    rig.delete("AccessPolicy", "policy");
    rig.expect("http://b.test/ -> v3").await;
}

#[tokio::test]
async fn path_that_is_protected_on_a_private_gateway_is_not_served_by_a_wider_public_rule() {
    let rig = &mut with_protected_admin().await;
    let listeners = "listeners: [{name: http, port: 80, protocol: HTTP}]";
    rig.apply(
        "Gateway",
        "lan",
        &format!(
            "{{spec: {{gatewayClassName: podium, addresses: [{{value: 192.0.2.7}}], {listeners}}}}}"
        ),
    );
    let private = rig.expose("gateway-infra--lan")[&80];
    attach(rig, "admin", "name: lan", &rule("value: /admin", "=> v2;"));
    protect(rig, "policy", "HTTPRoute/admin", "allowedSources: [127.0.0.1]");
    rig.expect(&format!(
        "http://a.org:{private}/admin -> v2\n http://a.org/admin -> 403\n http://a.org/ -> v1"
    ))
    .await;
    attach(rig, "public", MAIN, &rule("value: /admin", "=> v3;"));
    rig.expect("http://a.org/admin -> v3").await;
    attach(rig, "admin", "name: lan", &rule("value: /", "=> v2;"));
    rig.expect("http://a.org/ -> v1").await;
}

/// Adds the Gateway `edge/NAME` with its own address, and returns its local port.
fn add_private_gateway(rig: &mut Fixture, name: &str, address: &str) -> u64 {
    let listeners = format!("listeners: [{{name: http, port: 80, protocol: HTTP, {ALL}}}]");
    let spec = format!("gatewayClassName: podium, addresses: [{{value: {address}}}], {listeners}");
    rig.apply("Gateway", &format!("edge/{name}"), &format!("{{spec: {{{spec}}}}}"));
    rig.expose(&format!("gateway-edge--{name}"))[&80]
}

const LAN: &str = "name: lan, namespace: edge";

#[tokio::test]
async fn annotation_of_an_ingress_closes_its_path_to_a_route_on_another_address() {
    let rig = &mut Fixture::new().await;
    let admin = with_paths("a.org", &[path("Prefix", "/admin", "v2")], "");
    rig.apply("Ingress", "admin", &annotated(&admin, ALLOWLIST));
    let port = add_private_gateway(rig, "lan", "192.0.2.7");
    for wider in ["value: /", "type: RegularExpression, value: '/.*'"] {
        attach(rig, "site", LAN, &rule(wider, "=> v1;"));
        rig.expect(&format!("http://a.org:{port}/ -> v1\n http://a.org:{port}/admin/x -> 403"))
            .await;
    }
    let blocklist = "nginx.ingress.kubernetes.io/denylist-source-range: 192.0.2.0/24";
    rig.apply("Ingress", "admin", &annotated(&admin, blocklist));
    rig.expect(&format!("http://a.org:{port}/admin/x -> v1")).await;
}

#[tokio::test]
async fn path_of_a_private_gateway_is_closed_to_the_wider_rules_of_a_public_one() {
    let rig = &mut with_protected_admin().await;
    let port = add_private_gateway(rig, "lan", "192.0.2.7");
    attach(rig, "metrics", LAN, &rule("value: /metrics", "=> v3;"));
    // These rules protect an entry point that is public itself.
    for public in ["deniedSources: [192.0.2.0/24]", "allowedSources: [127.0.0.1, 192.0.2.0/24]"] {
        protect(rig, "edge/lan", "Gateway/lan", public);
        rig.expect("http://a.org/metrics -> v1").await;
    }
    protect(rig, "edge/lan", "Gateway/lan", "allowedSources: [127.0.0.1, '2001:db8::/56']");
    let closed = format!(
        "http://a.org/metrics -> 403\n http://a.org/ -> v1\n http://a.org:{port}/metrics -> v3"
    );
    rig.expect(&closed).await;
    for public in ["deniedSources: [192.0.2.0/24]", "allowedSources: [127.0.0.1, 192.0.2.0/24]"] {
        protect(rig, "edge/main", "Gateway/main", public);
        rig.expect(&closed).await;
    }
    protect(rig, "edge/main", "Gateway/main", "allowedSources: [127.0.0.0/8]");
    rig.expect("http://a.org/metrics -> v1").await;

    rig.delete("AccessPolicy", "edge/main");
    rig.delete("AccessPolicy", "edge/lan");
    let gateway = rig.objects.all.get_mut(&key("Gateway", "edge/lan")).unwrap();
    gateway["metadata"]["annotations"]["gateway.podium.dev/source-ranges"] = "10.0.0.0/8".into();
    rig.settle();
    rig.expect("http://a.org/metrics -> 403").await;
}

#[tokio::test]
async fn policy_of_an_https_listener_redirects_plain_http_except_acme_challenges() {
    let rig = &mut Fixture::new().await;
    rig.secret("edge/tls", "a.org");
    let https = format!(
        "{{name: https, port: 443, protocol: HTTPS, {ALL}, tls: {{certificateRefs: [{{name: tls}}]}}}}"
    );
    rig.gateway("edge/main", &format!("{{name: http, port: 80, protocol: HTTP, {ALL}}}, {https}"));
    attach(rig, "site", MAIN, &rule("value: /", "=> v1;"));
    let challenge = "/.well-known/acme-challenge/token";
    attach(rig, "solver", MAIN, &rule(&format!("type: Exact, value: {challenge}"), "=> v2;"));
    rig.expect("http://a.org/ -> v1").await;
    protect(rig, "edge/policy", "Gateway/main/https", DENY);
    rig.expect(&format!(
        "https://a.org/ -> 403\n http://a.org/ -> 308\n http://a.org{challenge} -> v2"
    ))
    .await;
}

#[tokio::test]
async fn rule_of_another_namespace_restricts_that_namespaces_own_wider_rule() {
    let rig = &mut with_protected_admin().await;
    let port = add_private_gateway(rig, "lan", "192.0.2.7");
    attach(rig, "other/blog", MAIN, &rule("value: /blog", "=> web;"));
    protect(rig, "other/policy", "HTTPRoute/drafts", "allowedSources: [127.0.0.1]");
    attach(rig, "other/drafts", LAN, &rule("value: /blog/drafts", "=> web;"));
    rig.expect("http://a.org/blog -> other/web\n http://a.org/blog/drafts -> 403").await;
    rig.expect(&format!("http://a.org:{port}/blog/drafts -> other/web")).await;
    rig.delete("HTTPRoute", "other/drafts");
    rig.expect("http://a.org/blog -> other/web\n http://a.org/blog/drafts -> 500").await;
    rig.delete("HTTPRoute", "other/blog");
    rig.expect("http://a.org/blog/drafts -> v1").await;
}

#[tokio::test]
async fn gateway_at_the_address_of_a_renamed_one_is_closed_until_the_policy_is_changed() {
    let rig = &mut with_protected_admin().await;
    add_private_gateway(rig, "old", "192.0.2.7");
    protect(rig, "edge/policy", "Gateway/old", DENY);
    let port = add_private_gateway(rig, "lan", "192.0.2.7");
    rig.delete("Gateway", "edge/old");
    attach(rig, "wiki", LAN, "hostnames: [wiki.org], rules: [{=> v3;}]");
    rig.expect(&format!("http://wiki.org:{port}/ -> 500\n http://a.org/ -> v1")).await;
    let warnings = rig.list_warnings("Gateway", "edge/lan");
    assert!(warnings.iter().any(|it| it.contains("protects Gateway old")), "{warnings:?}");
    protect(rig, "edge/policy", "Gateway/lan", "allowedSources: [127.0.0.1]");
    rig.expect(&format!("http://wiki.org:{port}/ -> v3")).await;

    protect(rig, "edge/policy", "Gateway/main", DENY);
    rig.delete("Gateway", "edge/main");
    rig.gateway(
        "edge/new",
        &format!("{{name: http, port: 80, protocol: HTTP, hostname: '*.org', {ALL}}}"),
    );
    attach(rig, "site", "name: new, namespace: edge", &rule("value: /", "=> v1;"));
    rig.expect("http://a.org/ -> 500").await;
    rig.delete("AccessPolicy", "edge/policy");
    rig.expect("http://a.org/ -> v1").await;
}

#[tokio::test]
async fn wildcard_listener_reserves_its_hosts_only_if_it_does_not_admit_all_namespaces() {
    let rig = &mut Fixture::new().await;
    rig.apply("Ingress", "old", &ingress("a.org", "v1", ""));
    rig.gateway("edge/main", "{name: http, port: 80, protocol: HTTP, hostname: '*.org'}");
    rig.delete("Ingress", "old");
    rig.apply("Ingress", "old", &ingress("a.org", "v1", ""));
    rig.apply("Ingress", "new", &ingress("b.org", "v2", ""));
    rig.expect("http://a.org/ -> v1\n http://b.org/ -> 404").await;
    assert_eq!(rig.list_warnings("Ingress", "old"), [""; 0]);
    assert_eq!(rig.list_warnings("Ingress", "new").len(), 1);

    rig.gateway(
        "edge/main",
        &format!("{{name: http, port: 80, protocol: HTTP, hostname: '*.org', {ALL}}}"),
    );
    rig.expect("http://a.org/ -> v1\n http://b.org/ -> v2").await;
    assert_eq!(rig.list_warnings("Ingress", "new"), [""; 0]);
    attach(rig, "other/site", MAIN, "hostnames: [c.org], rules: [{=> web;}]");
    rig.apply("Ingress", "late", &ingress("c.org", "v3", ""));
    rig.apply("Ingress", "wide", &ingress("*.d.org", "v3", ""));
    rig.expect("http://c.org/ -> other/web\n http://e.d.org/ -> 404").await;
}

#[tokio::test]
async fn route_that_copies_a_protected_ingress_is_reported_until_it_has_a_policy() {
    let rig = &mut with_protected_admin().await;
    rig.apply("Ingress", "old", &annotated(&ingress("b.org", "v3", ""), ALLOWLIST));
    let copy = "hostnames: [b.org], rules: [{=> v3;}]";
    attach(rig, "copy", MAIN, copy);
    assert_eq!(rig.route_conditions("HTTPRoute", "copy"), "ResolvedRefs:AccessRuleMissing");
    assert!(rig.list_warnings("HTTPRoute", "copy")[0].starts_with("Ingress old restricts"));

    let route = rig.objects.all.get_mut(&key("HTTPRoute", "copy")).unwrap();
    route["metadata"]["annotations"]["gateway.podium.dev/ignored-policies"] = "Ingress/old".into();
    rig.settle();
    assert_eq!(rig.route_conditions("HTTPRoute", "copy"), "fine");

    attach(rig, "copy", MAIN, copy);
    protect(rig, "copy", "HTTPRoute/copy", DENY);
    assert_eq!(rig.route_conditions("HTTPRoute", "copy"), "fine");
    assert_eq!(rig.list_warnings("HTTPRoute", "copy"), [""; 0]);
    rig.delete("Ingress", "old");
    rig.expect("http://b.org/ -> 403").await;
}

#[tokio::test]
async fn variable_of_envoy_in_a_header_gets_a_warning() {
    let rig = &mut Fixture::with_gateway().await;
    for (value, warnings) in
        [("%DOWNSTREAM_REMOTE_ADDRESS%", 1), ("%REQ(host)%", 1), ("a%2Fb%3A", 0), ("100%", 0)]
    {
        let modifier = format!("requestHeaderModifier: {{set: [{{name: a, value: '{value}'}}]}}");
        rig.rules(&format!("{{filters: [{{type: RequestHeaderModifier, {modifier}}}], => v1}}"));
        assert_eq!(rig.list_warnings("HTTPRoute", "route").len(), warnings, "{value}");
    }
}

#[tokio::test]
async fn deleting_the_protected_route_leaves_its_open_twin_on_another_address_served() {
    let rig = &mut with_protected_admin().await;
    let port = add_private_gateway(rig, "lan", "192.0.2.7");
    attach(rig, "inside", LAN, &rule("value: /admin", "=> v3;"));
    rig.delete("HTTPRoute", "admin");
    rig.expect(&format!("http://a.org:{port}/admin -> v3\n http://a.org/admin -> 500")).await;
    assert_eq!(rig.route_conditions("HTTPRoute", "inside"), "fine");
}

#[tokio::test]
async fn renamed_gateway_of_a_tunnel_is_closed() {
    let rig = &mut with_protected_admin().await;
    let metadata = "metadata: {annotations: {gateway.podium.dev/service-type: ClusterIP}}";
    let listeners = format!("listeners: [{{name: http, port: 80, protocol: HTTP, {ALL}}}]");
    let tunnel = format!("{{{metadata}, spec: {{gatewayClassName: podium, {listeners}}}}}");
    rig.apply("Gateway", "edge/old", &tunnel);
    protect(rig, "edge/policy", "Gateway/old", DENY);
    rig.delete("Gateway", "edge/old");
    rig.apply("Gateway", "edge/lan", &tunnel);
    let port = rig.expose("gateway-edge--lan")[&80];
    attach(rig, "wiki", LAN, "hostnames: [wiki.org], rules: [{=> v3;}]");
    rig.expect(&format!("http://wiki.org:{port}/ -> 500\n http://a.org/ -> v1")).await;
}
