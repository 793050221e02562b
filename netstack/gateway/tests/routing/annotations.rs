//! Tests of the features that ingress-nginx's annotations reach.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::fixture::{Fixture, responder};
use crate::ingresses::{annotated, event_reasons, ingress, path, with_paths};

/// Applies an Ingress for `a.org`, named after its Service. `annotations` are `name=value` pairs without the prefix.
pub(crate) fn serve(rig: &mut Fixture, service: &str, written_path: &str, annotations: &str) {
    let pairs = annotations.split(' ').filter_map(|pair| pair.split_once('='));
    let pairs: Vec<_> = pairs
        .map(|(name, value)| format!("nginx.ingress.kubernetes.io/{name}: '{value}'"))
        .collect();
    let spec = with_paths("a.org", &[path("ImplementationSpecific", written_path, service)], "");
    rig.apply("Ingress", service, &annotated(&spec, &pairs.join(", ")));
}

pub(crate) fn put_secret(rig: &mut Fixture, name: &str, key: &str, text: &str) {
    rig.apply(
        "Secret",
        name,
        &format!("{{type: Opaque, data: {{{key}: '{}'}}}}", STANDARD.encode(text)),
    );
}

pub(crate) async fn read_header(rig: &Fixture, request: &str, name: &str) -> String {
    rig.ask(request)
        .await
        .unwrap()
        .headers
        .get(name)
        .map_or("", |value| value.to_str().unwrap())
        .to_owned()
}

pub(crate) async fn read_forwarded(rig: &Fixture, request: &str) -> String {
    rig.ask(request).await.unwrap().text
}

#[tokio::test]
async fn allowlist_believes_only_trusted_proxies() {
    let rig = &mut Fixture::new().await;
    serve(rig, "v1", "/", "whitelist-source-range=192.0.2.0/24 denylist-source-range=192.0.2.9");
    rig.expect("http://a.org/ x-forwarded-for=192.0.2.7 -> 403").await;
    rig.apply("ConfigMap", "kube-system/gateway-settings", "{data: {trustedProxies: 127.0.0.0/8}}");
    rig.expect(
        "http://a.org/ x-forwarded-for=192.0.2.7,127.0.0.5 -> v1
         http://a.org/ x-forwarded-for=192.0.2.7,198.51.100.1 -> 403
         http://a.org/ x-forwarded-for=192.0.2.9 -> 403
         http://a.org/ x-forwarded-for=unknown -> 400",
    )
    .await;
    serve(rig, "v1", "/", "force-ssl-redirect=true");
    rig.expect("http://a.org/ -> 308\n http://a.org/ x-forwarded-proto=https -> v1").await;
}

#[tokio::test]
async fn access_rule_that_cannot_be_applied_closes_its_path() {
    let rig = &mut Fixture::new().await;
    serve(rig, "v1", "/", "");
    put_secret(rig, "other/users", "auth", "user:{PLAIN}word");
    for annotations in [
        "whitelist-source-range=office",
        "whitelist-source-range=",
        "auth-type=basic",
        "auth-type=digest auth-secret=users",
        "auth-secret=other/users",
        "auth-url=http://$http_x/",
        "auth-url=http://absent.infra.svc/",
        "auth-signin=/login",
        "auth-tls-secret=absent",
        "configuration-snippet=x",
    ] {
        serve(rig, "v2", "/admin", annotations);
        assert_eq!(responder(rig.ask("http://a.org/admin").await), "500", "{annotations}");
        assert!(event_reasons(rig).iter().any(|event| event.starts_with("v2 ")), "{annotations}");
    }
}

#[tokio::test]
async fn no_spelling_of_a_path_avoids_its_password() {
    let rig = &mut Fixture::new().await;
    put_secret(rig, "users", "auth", "user:{PLAIN}word");
    serve(rig, "v1", "/", "");
    serve(rig, "v2", "/admin/", "auth-type=Basic auth-secret=users auth-realm=Staff");
    assert_eq!(
        read_header(rig, "http://a.org/admin/", "www-authenticate").await,
        "Basic realm=\"Staff\""
    );
    for (credentials, expected) in
        [("user:word", "v2"), ("user:wor", "401"), ("other:word", "401"), ("user:word", "v2")]
    {
        rig.expect(&format!(
            "http://a.org/admin/ authorization=Basic~{} -> {expected}",
            STANDARD.encode(credentials)
        ))
        .await;
    }
    rig.expect("http://a.org//admin/x -> 401\n http://a.org/x//../%61dmin/ -> 401\n http://a.org/admin%2fx -> 400").await;
    for (sent, forwarded) in
        [("/a//b", "/a//b"), ("//a/b", "//a/b"), ("//x/admin/", "/x/admin/"), ("/a%2Fb", "/a%2Fb")]
    {
        assert_eq!(
            read_forwarded(rig, &format!("http://a.org{sent}")).await.split(' ').nth(1),
            Some(forwarded)
        );
    }
    serve(rig, "v2", "/admin/", "auth-secret=users satisfy=any whitelist-source-range=127.0.0.0/8");
    rig.expect("http://a.org/admin/ -> v2").await;
}

#[tokio::test]
async fn authentication_server_decides_and_its_headers_cannot_be_forged() {
    let rig = &mut Fixture::new().await;
    serve(
        rig,
        "v1",
        "/",
        "auth-url=http://web.other.svc.cluster.local:8080/verify auth-response-headers=X-User,X-Role auth-signin=https://$host/in",
    );
    rig.expect("http://a.org/ verdict=403 -> 403\n http://a.org/ verdict=302 -> 500").await;
    assert_eq!(
        read_header(rig, "http://a.org/a?b=c", "location").await,
        "https://a.org/in?rd=http://a.org%2Fa%3Fb%3Dc"
    );
    let forwarded = read_forwarded(
        rig,
        "POST http://a.org/x verdict=200 x-user=forged x_user=forged x-role=forged",
    )
    .await;
    assert!(forwarded.contains("x-user: verified") && !forwarded.contains("forged"), "{forwarded}");
    let question = rig.seen["other/web"].borrow().requests.last().cloned().unwrap();
    assert!(
        question.starts_with("GET /verify") && question.contains("x-original-url: http://a.org/x"),
        "{question}"
    );
}

#[tokio::test]
async fn client_certificate_is_required_for_the_whole_host_and_by_a_gateway() {
    let rig = &mut Fixture::new().await;
    let (known, unknown) = (rig.certify("client"), rig.certify("client"));
    rig.secret("tls", "a.org b.org");
    put_secret(rig, "clients", "ca.crt", &known.cert.pem());
    rig.apply(
        "Ingress",
        "open",
        &ingress("a.org", "v1", "tls: [{hosts: [a.org], secretName: tls}]"),
    );
    serve(rig, "v2", "/admin", "auth-tls-secret=infra/clients");
    rig.apply(
        "ConfigMap",
        "clients",
        &serde_json::json!({"data": {"ca.crt": known.cert.pem()}}).to_string(),
    );
    rig.apply("Gateway", "gate",
        "{spec: {gatewayClassName: podium, tls: {frontend: {default: {validation: {caCertificateRefs: [{group: '', kind: ConfigMap, name: clients}]}}}},
          listeners: [{name: https, port: 443, protocol: HTTPS, hostname: b.org, tls: {certificateRefs: [{name: tls}]}}]}}");
    rig.rules("{=> v1}");
    for (key, expected) in [(None, "400"), (Some(unknown), "400"), (Some(known), "v1")] {
        rig.client_key = key;
        rig.expect(&format!(
            "https://a.org/ -> {expected}\n https://b.org/ -> {expected}\n http://a.org/ -> 400"
        ))
        .await;
    }
    assert!(
        read_forwarded(rig, "https://a.org/ ssl-client-subject-dn=forged")
            .await
            .contains("ssl-client-subject-dn: CN=0\n")
    );
    serve(rig, "v2", "/admin", "auth-tls-secret=clients auth-tls-match-cn=CN=1");
    rig.expect("https://a.org/ -> 403\n http://a.org/admin -> 308").await;
}

#[tokio::test]
async fn paths_are_rewritten_as_in_ingress_nginx() {
    let rig = &mut Fixture::new().await;
    for (written_path, target, sent, forwarded) in [
        ("/api(/|$)(.*)", "/$2", "/API/a%20b?c=d", "/a%20b?c=d"),
        ("/api(/|$)(.*)", "/$2", "/api", "/"),
        ("/api", "/", "/api/users", "/"),
        ("/", "/", "/users", "/users"),
        ("/u/(\\d+)", "/user?id=$1", "/u/7?full", "/user?id=7&full"),
        ("/files(.*)", "/public/$1", "/files../secret", "Bad"),
    ] {
        serve(rig, "v1", written_path, &format!("rewrite-target={target}"));
        assert_eq!(
            read_forwarded(rig, &format!("http://a.org{sent}")).await.split(' ').nth(1),
            Some(forwarded),
            "{sent}"
        );
    }
    serve(rig, "v1", "/", "permanent-redirect=https://b.org$request_uri app-root=/start");
    assert_eq!(read_header(rig, "http://a.org/x?y", "location").await, "https://b.org/x?y");
    assert_eq!(read_header(rig, "http://a.org/", "location").await, "http://a.org/start");
}

#[tokio::test]
async fn canary_follows_session_then_header_then_cookie_then_weight() {
    let rig = &mut Fixture::new().await;
    serve(
        rig,
        "v2",
        "/",
        "canary=true canary-weight=30 canary-by-header=beta canary-by-cookie=beta",
    );
    serve(rig, "v1", "/", "affinity=cookie");
    assert_eq!(rig.shares("http://a.org/").await, "v1:70 v2:30");
    assert_eq!(rig.shares("http://a.org/ beta=never cookie=beta=always").await, "v1:100");
    assert_eq!(rig.shares("http://a.org/ cookie=beta=always").await, "v2:100");
    let cookie = read_header(rig, "http://a.org/ beta=always", "set-cookie").await;
    let session = format!(
        "http://a.org/ beta=never cookie={}",
        cookie.strip_suffix("; Path=/; HttpOnly").unwrap()
    );
    assert_eq!(rig.shares(&session).await, "v2:100");
    assert_eq!(read_header(rig, &session, "set-cookie").await, "");
    serve(rig, "v2", "/", "canary=true canary-weight=100 whitelist-source-range=192.0.2.1");
    rig.expect("http://a.org/ -> v1").await;
}

#[tokio::test]
async fn cors_admits_only_listed_origins() {
    let rig = &mut Fixture::with_gateway().await;
    serve(rig, "v1", "/", "enable-cors=true cors-allow-origin=https://*.b.org");
    rig.rules("{filters: [{type: CORS, cors: {allowOrigins: ['https://*.b.org']}}], => v2}");
    for host in ["a.org", "gateway.org"] {
        rig.expect(&format!(
            "OPTIONS http://{host}/ origin=https://x.b.org access-control-request-method=PUT -> 204"
        ))
        .await;
        for (origin, is_allowed) in
            [("https://x.b.org", true), ("https://b.org", false), ("https://x.b.org.test", false)]
        {
            let allowed = read_header(
                rig,
                &format!("http://{host}/ origin={origin}"),
                "access-control-allow-origin",
            )
            .await;
            assert_eq!(allowed, if is_allowed { origin } else { "" });
        }
    }
}

#[tokio::test]
async fn size_time_and_rate_are_limited() {
    let rig = &mut Fixture::new().await;
    serve(rig, "v1", "/", "proxy-body-size=1K");
    for request in ["POST http://a.org/", "POST http://a.org/ transfer-encoding=chunked"] {
        for (bytes, expected) in [(1024, "v1"), (1025, "413")] {
            let mut connection = rig.connect("http://a.org", false).await.unwrap();
            assert_eq!(
                responder(connection.ask(request, &"x".repeat(bytes)).await),
                expected,
                "{request}"
            );
        }
    }
    serve(rig, "v1", "/", "proxy-read-timeout=1");
    rig.expect("http://a.org/never -> 504").await;
    serve(rig, "v1", "/", "limit-rpm=1 limit-burst-multiplier=9");
    assert_eq!(rig.shares("http://a.org/").await, "503:90 v1:10");
}

#[tokio::test]
async fn backends_are_reached_by_tls_grpc_and_external_name() {
    let rig = &mut Fixture::new().await;
    rig.service("secure", Some("a.org")).await;
    for (annotations, check) in [
        ("backend-protocol=https", "http://a.org/ -> secure"),
        ("backend-protocol=HTTPS proxy-ssl-verify=on", "http://a.org/ -> 502"),
        ("backend-protocol=GRPCS", "POST http://a.org/ content-type=application/grpc -> secure"),
        ("ssl-passthrough=true", "https://a.org/ -> secure"),
        ("ssl-passthrough=true whitelist-source-range=192.0.2.1", "https://a.org/ -> nobody"),
    ] {
        serve(rig, "secure", "/", annotations);
        rig.expect(check).await;
    }
    serve(rig, "secure", "/elsewhere", "");
    rig.apply("Service", "v1", "{spec: {type: ExternalName, externalName: web.other.svc.cluster.local, ports: [{name: web, port: 8080}]}}");
    serve(rig, "v1", "/", "");
    rig.expect("http://a.org/ -> 500").await;
    rig.apply("ConfigMap", "kube-system/gateway-settings", "{data: {allowExternalNames: 'true'}}");
    rig.secret("kube-system/gateway-default-certificate", "a.org");
    rig.expect("https://a.org/ -> other/web").await;
}

#[tokio::test]
async fn client_cannot_forge_the_headers_of_ingress_nginx() {
    let rig = &mut Fixture::new().await;
    serve(rig, "v1", "/", "proxy-body-size=1m");
    let text =
        read_forwarded(rig, "http://a.org/ x-scheme=forged x-original-forwarded-for=forged").await;
    assert!(text.contains("x-scheme") && !text.contains("forged"), "{text}");
}

#[tokio::test]
async fn invalid_redirect_code_is_replaced_by_the_default() {
    let rig = &mut Fixture::new().await;
    serve(rig, "v1", "/", "permanent-redirect=https://b.org/ permanent-redirect-code=200");
    rig.expect("http://a.org/ -> 301").await;
}

#[test]
fn values_that_close_an_ingress_cause_a_warning() {
    for (name, value, count) in [
        ("whitelist-source-range", "192.0.2.7/32, 2001:db8::1", 0),
        ("whitelist-source-range", "192.0.2.0/33", 1),
        ("backend-protocol", "grpc", 0),
        ("backend-protocol", "FCGI", 1),
    ] {
        let key = format!("nginx.ingress.kubernetes.io/{name}");
        let ingress = serde_json::json!({"metadata": {"annotations": {key: value}}});
        assert_eq!(
            podium_types::gateway::annotations::list_warnings(&ingress).count(),
            count,
            "{value}"
        );
    }
}
