//! Access rules that involve several Ingresses, namespaces or a class.

use serde_json::json;

use crate::annotations::{put_secret, read_forwarded, serve};
use crate::cluster::key;
use crate::fixture::Fixture;
use crate::ingresses::{annotated, ingress, path, with_paths};

const NGINX: &str = "nginx.ingress.kubernetes.io";
const ALLOWLIST: &str = "whitelist-source-range=192.0.2.1";

#[tokio::test]
async fn rules_match_the_decoded_path_and_rewrites_keep_its_encoding() {
    let rig = &mut Fixture::new().await;
    serve(rig, "v1", "/", "");
    for written in ["/büro/", "/b%c3%bcro/"] {
        for regex in ["false", "true"] {
            serve(rig, "v2", written, &format!("{ALLOWLIST} use-regex={regex}"));
            rig.expect("http://a.org/b%C3%BCro/x -> 403\n http://a.org/b%C3%BCro;a/x -> 400\n http://a.org/b%C3%BCro%5Cx -> 400").await;
        }
        serve(rig, "v2", &format!("{written}(.*)"), "rewrite-target=/$1");
        assert!(
            read_forwarded(rig, "http://a.org/b%C3%BCro/%FF%3F%2Fa")
                .await
                .starts_with("GET /%FF%3F%2Fa ")
        );
    }
}

#[tokio::test]
async fn equally_long_paths_are_ordered_by_descending_text() {
    let rig = &mut Fixture::new().await;
    serve(rig, "v1", "/(.*)", &format!("{ALLOWLIST} use-regex=true"));
    serve(rig, "v2", "/auth", "proxy-body-size=1m");
    rig.expect("http://a.org/auth/start -> v2\n http://a.org/x -> 403").await;
}

#[tokio::test]
async fn login_request_through_the_gateway_reaches_its_server_or_fails() {
    const HOST: &str = "www.infra.svc";
    let rig = &mut Fixture::new().await;
    let slice = json!({"ports": [{"name": "web", "port": 80}], "endpoints": [{"addresses": [rig.address]}]});
    rig.objects.put(key("EndpointSlice", "www"), slice);
    rig.apply("Service", "www", "{spec: {ports: [{name: web, port: 80}]}}");
    let site = ingress(HOST, "v1", "");
    rig.apply(
        "Ingress",
        "site",
        &annotated(&site, &format!("{NGINX}/auth-url: 'http://$host/oauth2/auth'")),
    );
    rig.expect(&format!("http://{HOST}/ -> 500")).await;

    rig.apply("Ingress", "site", &site);
    rig.apply("Ingress", "other/login", &with_paths(HOST, &[path("Prefix", "/oauth2", "web")], ""));
    serve(rig, "v2", "/", &format!("auth-url=http://{HOST}/oauth2/auth"));
    rig.expect(&format!("http://a.org/ -> 500\n http://{HOST}/oauth2/auth -> v1")).await;
    rig.apply("IngressClass", "apart", "{metadata: {annotations: {podium.dev/address-pool: lan}}, spec: {controller: podium.dev/gateway}}");
    rig.apply("Ingress", "site", &annotated(&site, "gateway.podium.dev/shared-with: other"));
    for (class, expected) in [("apart", "500"), ("deleted", "500"), ("podium", "v2")] {
        rig.apply(
            "Ingress",
            "other/login",
            &with_paths(
                HOST,
                &[path("Prefix", "/oauth2", "web")],
                &format!("ingressClassName: {class}"),
            ),
        );
        rig.expect(&format!("http://a.org/ -> {expected}")).await;
    }
    let explicit = with_paths(HOST, &[path("Prefix", "/oauth2", "v1")], "");
    for remedy in [explicit, annotated(&site, "gateway.podium.dev/shared-with: other")] {
        rig.apply("Ingress", "site", &remedy);
        rig.expect("http://a.org/ -> v2").await;
    }
}

#[tokio::test]
async fn host_wide_rules_apply_among_the_namespaces_that_share_the_host() {
    let rig = &mut Fixture::new().await;
    let owner = ingress("a.org", "v1", "");
    let guest = with_paths("a.org", &[path("Prefix", "/blog", "web")], "");
    let list_warnings = |rig: &Fixture| rig.list_warnings("Ingress", "other/guest");
    rig.apply("Ingress", "owner", &owner);
    rig.apply(
        "Ingress",
        "other/guest",
        &annotated(&guest, &format!("{NGINX}/auth-tls-secret: absent")),
    );
    rig.expect("http://a.org/ -> v1").await;
    assert_eq!(list_warnings(rig).len(), 1);
    let shared = "gateway.podium.dev/shared-with: other";
    rig.apply("Ingress", "owner", &annotated(&owner, shared));
    rig.expect("http://a.org/ -> 500").await;
    assert!(list_warnings(rig).is_empty());

    let authority = rig.certify("client").cert.pem();
    put_secret(rig, "clients", "ca.crt", &authority);
    rig.apply("Ingress", "other/guest", &guest);
    rig.apply(
        "Ingress",
        "owner",
        &annotated(&owner, &format!("{shared}, {NGINX}/auth-tls-secret: clients")),
    );
    rig.expect("http://a.org/blog -> 400").await;
}

#[tokio::test]
async fn class_gives_its_ingresses_a_login_and_an_allowlist() {
    let rig = &mut Fixture::new().await;
    let login = "auth-url: 'http://web.other.svc:8080/verify'";
    let allowlist = "allowlist-source-range: 192.0.2.1";
    for (of_class, own, expected) in [
        ("proxy-body-size: 1m", "enable-global-auth=true", "500"),
        (login, "", "401"),
        (login, "enable-global-auth=true auth-url=", "401"),
        (login, "enable-global-auth=false", "v1"),
        (allowlist, "", "403"),
        (allowlist, "whitelist-source-range=127.0.0.0/8", "v1"),
        ("global-auth-url: 'http://misplaced/'", "", "500"),
    ] {
        let annotations =
            format!("ingressclass.kubernetes.io/is-default-class: 'true', {NGINX}/{of_class}");
        rig.apply(
            "IngressClass",
            "podium",
            &annotated("{spec: {controller: podium.dev/gateway}}", &annotations),
        );
        serve(rig, "v1", "/", own);
        rig.expect(&format!("http://a.org/ -> {expected}")).await;
    }
}

#[tokio::test]
async fn granted_password_file_protects_all_but_an_acme_challenge() {
    let rig = &mut Fixture::new().await;
    put_secret(rig, "other/users", "auth", "user:{PLAIN}word");
    serve(rig, "v1", "/", "auth-secret=other/users");
    serve(rig, "v2", "/.well-known/acme-challenge/token", "auth-secret=other/users");
    rig.grant("Gateway", "kind: Secret");
    rig.expect("http://a.org/ -> 500").await;
    rig.apply("ReferenceGrant", "other/grant", "{spec: {from: [{group: networking.k8s.io, kind: Ingress, namespace: infra}], to: [{group: '', kind: Secret}]}}");
    rig.expect("http://a.org/.well-known/acme-challenge/other -> 401\n http://a.org/.well-known/acme-challenge/token -> v2").await;
}

#[tokio::test]
async fn authentication_server_may_have_a_name_that_only_the_cluster_knows() {
    let rig = &mut Fixture::new().await;
    rig.apply("Service", "login", "{spec: {type: ExternalName, externalName: login.test}}");
    rig.apply(
        "ConfigMap",
        "kube-system/coredns-custom",
        "{data: {a.override: rewrite name login.test web.other.svc.cluster.local}}",
    );
    serve(rig, "v1", "/", "auth-url=http://login.infra.svc:8080/verify");
    rig.expect("http://a.org/ -> 401").await;
}

#[tokio::test]
async fn restricted_ingress_over_the_quota_closes_routes_and_wildcards_of_its_namespace_only() {
    let rig = &mut Fixture::with_gateway().await;
    rig.route("HTTPRoute", "route", "", "hostnames: [h1.a.org], rules: [{=> v1}]");
    rig.apply("Ingress", "wildcard", &ingress("*.a.org", "v2", ""));
    let rules: Vec<_> = (0..3000).map(|index| json!({"host": format!("h{index}.a.org")})).collect();
    let large = json!({"metadata": {"annotations": {format!("{NGINX}/whitelist-source-range"): "192.0.2.1"}}, "spec": {"rules": rules}});
    for (name, [first, second]) in [("other/large", ["v1", "v2"]), ("large", ["500", "500"])] {
        rig.objects.put(key("Ingress", name), large.clone());
        rig.settle();
        rig.expect(&format!("http://h1.a.org/ -> {first}\n http://h2.a.org/ -> {second}")).await;
    }
}

#[tokio::test]
async fn path_without_a_class_or_a_primary_is_closed_only_for_those_who_share_the_host() {
    let rig = &mut Fixture::new().await;
    let orphan = with_paths(
        "a.org",
        &[path("Prefix", "/admin", "v2"), path("Prefix", "/", "v2")],
        "ingressClassName: deleted",
    );
    rig.apply("Ingress", "other/orphan", &orphan);
    serve(rig, "v1", "/", "");
    rig.expect("http://a.org/admin -> v1").await;
    rig.apply("Ingress", "orphan", &orphan);
    serve(rig, "v3", "/beta", &format!("{ALLOWLIST} canary=true"));
    rig.expect("http://a.org/admin -> 500\n http://a.org/beta -> 500\n http://a.org/ -> v1").await;
}

#[tokio::test]
async fn wildcards_and_route_expressions_take_no_restricted_request() {
    let rig = &mut Fixture::with_gateway().await;
    rig.apply("Ingress", "wide", &ingress("*.b.org", "v1", ""));
    rig.apply("Ingress", "orphan", &ingress("own.b.org", "v2", "ingressClassName: deleted"));
    rig.apply(
        "Ingress",
        "other/orphan",
        &ingress("guest.b.org", "web", "ingressClassName: deleted"),
    );
    serve(rig, "v2", "/admin", &format!("{ALLOWLIST} server-alias=alias.b.org"));
    rig.route("HTTPRoute", "route", "", "hostnames: [a.org], rules: [{matches: [{path: {type: RegularExpression, value: '/.*'}}], => v3}]");
    rig.expect("http://own.b.org/ -> 500\n http://guest.b.org/ -> v1\n http://alias.b.org/admin -> 500\n http://alias.b.org/ -> v1").await;
    rig.expect("http://a.org/admin -> 403\n http://a.org/x -> v3").await;
}

#[tokio::test]
async fn route_that_also_matches_the_method_takes_no_restricted_path() {
    let rig = &mut Fixture::with_gateway().await;
    serve(rig, "v2", "/admin", ALLOWLIST);
    let matches = "[{path: {type: PathPrefix, value: /admin}, method: GET}, {path: {type: PathPrefix, value: /other}, method: GET}]";
    rig.route(
        "HTTPRoute",
        "route",
        "",
        &format!("hostnames: [a.org], rules: [{{matches: {matches}, => v3}}]"),
    );
    rig.expect("http://a.org/admin -> 403\n http://a.org/other -> v3").await;
}

#[tokio::test]
async fn host_with_client_certificates_leaves_no_path_to_a_wildcard() {
    let rig = &mut Fixture::new().await;
    let authority = rig.certify("client").cert.pem();
    put_secret(rig, "clients", "ca.crt", &authority);
    let narrow = with_paths("x.b.org", &[path("Prefix", "/x", "v2")], "");
    rig.apply(
        "Ingress",
        "narrow",
        &annotated(&narrow, &format!("{NGINX}/auth-tls-secret: clients")),
    );
    rig.apply("Ingress", "wide", &ingress("*.b.org", "v1", ""));
    rig.expect(
        "http://x.b.org/x -> 400\n http://x.b.org/admin -> 500\n http://y.b.org/admin -> v1",
    )
    .await;
}

#[test]
fn class_with_a_misspelled_address_setting_is_invalid() {
    let validate = |name: &str| {
        podium_gateway_routes::validate_class(&json!({"metadata": {"annotations": {name: "lan"}}}))
    };
    for name in [
        "podium.dev/adress-pool",
        "podium.io/address-pool",
        "podum.dev/address-pool",
        "address-pool",
    ] {
        assert!(validate(name).is_err(), "{name}");
    }
    assert!(
        validate("podium.dev/address-pool").is_ok() && validate("podium.dev/imported-from").is_ok()
    );
}
