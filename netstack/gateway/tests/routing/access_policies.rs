//! AccessPolicies and ExternalAuth filters.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use tokio::net::UdpSocket;

use crate::annotations::{put_secret, read_forwarded};
use crate::cluster::key;
use crate::fixture::{Fixture, conditions, with_timeout};
use crate::ingresses::ingress;

pub(crate) const DENY: &str = "allowedSources: [192.0.2.0/24]";
const ADMIN: &str = "matches: [{path: {value: /admin}}]";
/// The hash of `word`.
const HASH: &str = "{SHA}PLzZCtxLGSqHpiWFC38jHK3fDrM=";

/// Applies a policy for a target that is written as `KIND/NAME` or `KIND/NAME/SECTION`.
pub(crate) fn protect(rig: &mut Fixture, name: &str, target: &str, rules: &str) {
    let fields = ["kind", "name", "sectionName"].into_iter().zip(target.split('/'));
    let target =
        fields.map(|(field, value)| format!("{field}: {value}")).collect::<Vec<_>>().join(", ");
    rig.apply("AccessPolicy", name, &format!("{{spec: {{targetRefs: [{{{target}}}], {rules}}}}}"));
}

async fn with_open_and_admin_routes() -> Fixture {
    let mut rig = Fixture::with_gateway().await;
    rig.route("HTTPRoute", "site", "", "rules: [{=> v1}]");
    rig.rules(&format!("{{name: admin, {ADMIN}, => v2}}, {{name: health, matches: [{{path: {{value: /admin/health}}}}], => v3}}"));
    rig
}

#[tokio::test]
async fn policy_protects_a_route_a_rule_a_listener_or_an_ingress() {
    let rig = &mut with_open_and_admin_routes().await;
    rig.gateway(
        "gate",
        "{name: http, port: 80, protocol: HTTP}, {name: second, port: 8080, protocol: HTTP}",
    );
    rig.apply("Ingress", "web", &ingress("b.org", "v3", ""));
    for (target, expected, status) in [
        ("HTTPRoute/route", "v1 403 403 v1 v3", "fine"),
        ("HTTPRoute/route/admin", "v1 403 v3 v1 v3", "fine"),
        ("HTTPRoute/route/admim", "v1 403 403 v1 v3", "Accepted:TargetNotFound"),
        ("Gateway/gate", "403 403 403 403 v3", "fine"),
        ("Gateway/gate/second", "v1 v2 v3 403 v3", "fine"),
        ("Ingress/web", "v1 v2 v3 v1 403", "fine"),
        ("HTTPRoute/absent", "v1 v2 v3 v1 v3", "Accepted:TargetNotFound"),
    ] {
        protect(rig, "policy", target, DENY);
        let urls = ["a.org/", "a.org/admin", "a.org/admin/health", "a.org:8080/", "b.org/"];
        for (url, expected) in urls.into_iter().zip(expected.split(' ')) {
            rig.expect(&format!("http://{url} x-target={target} -> {expected}")).await;
        }
        assert_eq!(conditions(rig.status("AccessPolicy", "policy")), status, "{target}");
    }
    protect(rig, "other/policy", "HTTPRoute/route", DENY);
    rig.expect("http://a.org/admin -> v2").await;
}

#[tokio::test]
async fn request_must_pass_the_policies_of_its_gateway_and_of_its_route() {
    let rig = &mut with_open_and_admin_routes().await;
    let login = |credentials: &str| format!("authorization=Basic~{}", STANDARD.encode(credentials));
    let (right, wrong) = (login("user:word"), login("user:other"));
    protect(rig, "network", "Gateway/gate", "allowedSources: [127.0.0.0/8]");
    protect(rig, "password", "HTTPRoute/route", "basicAuth: {secretName: users, realm: Staff}");
    // The forms of Envoy Gateway, Traefik and ingress-nginx.
    for (name, value) in [
        (".htpasswd", format!("user:{HASH}\n")),
        ("users", format!("\u{feff}# staff\r\nuser:{HASH}\r\n")),
        ("user", HASH.to_owned()),
    ] {
        put_secret(rig, "users", name, &value);
        rig.settle();
        rig.expect(&format!("http://a.org/ -> v1\n http://a.org/admin -> 401\n http://a.org/admin {wrong} -> 401\n http://a.org/admin {right} -> v2")).await;
    }
    assert!(
        !read_forwarded(rig, &format!("http://a.org/admin {right}"))
            .await
            .contains("authorization")
    );
    rig.expect(
        "http://a.org/admin%2Fx -> 400\n http://a.org//admin -> 401\n http://a.org/a%2Fb -> v1",
    )
    .await;
    protect(
        rig,
        "password",
        "HTTPRoute/route",
        "basicAuth: {secretName: users}, allowedSources: [127.0.0.1], satisfy: Any",
    );
    rig.expect("http://a.org/admin -> v2").await;
    protect(rig, "network", "Gateway/gate", "deniedSources: [127.0.0.1]");
    rig.expect(&format!("http://a.org/admin {right} -> 403")).await;
}

#[tokio::test]
async fn rule_that_cannot_be_applied_closes_its_paths() {
    let rig = &mut with_open_and_admin_routes().await;
    put_secret(rig, "token", "users", "not a hash");
    for (rules, field) in [
        ("basicAuth: {secretName: absent}", "spec.basicAuth.secretName"),
        ("basicAuth: {secretName: token}", "spec.basicAuth.secretName"),
        ("clientCertificate: {secretName: absent}", "spec.clientCertificate.secretName"),
        ("forwardAuth: {url: 'http://absent.infra.svc/'}", "spec.forwardAuth.url"),
        ("forwardAuth: {url: 'http://$host/'}", "spec.forwardAuth.url"),
        ("forwardAuth: {url: 'http://v1:8080', protocol: Later}", "spec"),
        ("laterRule: {}", "spec"),
    ] {
        protect(rig, "policy", "HTTPRoute/route", rules);
        rig.expect("http://a.org/ -> v1\n http://a.org/admin -> 500").await;
        assert_eq!(rig.route_conditions("HTTPRoute", "route"), "ResolvedRefs:InvalidPolicy");
        let message =
            rig.status("AccessPolicy", "policy")["conditions"][0]["message"].as_str().unwrap();
        assert!(message.starts_with(field), "{message}");
    }
    // A rejected route's requests must not reach the wider rule.
    protect(rig, "policy", "HTTPRoute/route", "deniedSources: [192.0.2.1]");
    rig.rules(&format!("{{{ADMIN}, retry: {{}}, => v2}}"));
    rig.expect("http://a.org/ -> v1\n http://a.org/admin -> 500").await;
    rig.rules("{matches: [{path: {type: RegularExpression, value: '/admin/(?!a)'}}], => v2}");
    rig.expect("http://a.org/admin/b -> 500").await;
    protect(rig, "policy", "Gateway/gate", "basicAuth: {secretName: absent}");
    rig.expect("http://a.org/ -> 500").await;
    assert_eq!(rig.route_conditions("HTTPRoute", "site"), "ResolvedRefs:ListenerClosed");
}

#[tokio::test]
async fn authentication_server_is_asked_as_by_traefik_or_by_envoy() {
    let rig = &mut Fixture::with_gateway().await;
    rig.rules("{=> v1}");
    let last_question =
        |rig: &Fixture| rig.seen["other/web"].borrow().requests.last().unwrap().clone();
    let forged = "x-user=forged x_user=forged x-forwarded-uri=/forged x-original-url=/forged";
    for (protocol, request_line, host, accepted) in [
        ("ForwardAuth", "GET /verify ", "web.other:8080", "v1"),
        ("ExtAuthz", "POST /verify/a?b ", "a.org", "500"),
    ] {
        protect(
            rig,
            "login",
            "HTTPRoute/route",
            &format!(
                "forwardAuth: {{url: 'http://web.other:8080/verify', protocol: {protocol}, responseHeaders: [X-User]}}"
            ),
        );
        let forwarded =
            read_forwarded(rig, &format!("POST http://a.org/a?b verdict=200 {forged}")).await;
        assert!(
            forwarded.contains("x-user: verified\n") && !forwarded.contains("user: forged"),
            "{forwarded}"
        );
        let question = last_question(rig);
        assert!(question.starts_with(request_line) && !question.contains("/forged"), "{question}");
        for line in [
            &format!("host: {host}"),
            "x-forwarded-uri: /a?b",
            "x-forwarded-method: POST",
            "x-forwarded-host: a.org",
        ] {
            assert!(question.lines().any(|sent| sent == line), "{line}: {question}");
        }
        let redirect = rig
            .ask("http://a.org/ verdict=302 reply-location=/in reply-set-cookie=state")
            .await
            .unwrap();
        assert_eq!(
            (
                redirect.status,
                redirect.headers["location"].as_bytes(),
                redirect.headers["set-cookie"].as_bytes()
            ),
            (302, &b"/in"[..], &b"state"[..])
        );
        let page = rig.ask("http://a.org/ verdict=403").await.unwrap();
        assert!(page.status == 403 && page.text.contains("/verify"), "{page:?}");
        rig.expect(&format!(
            "http://a.org/ verdict=202 -> {accepted}\n http://a.org/ verdict=404 -> 500"
        ))
        .await;
    }
    protect(
        rig,
        "login",
        "HTTPRoute/route",
        "forwardAuth: {url: 'http://web.other.svc:8080/verify', signInURL: /oauth2/start}",
    );
    assert_eq!(
        rig.ask("http://a.org/a").await.unwrap().headers["location"],
        "/oauth2/start?rd=http://a.org%2Fa"
    );
}

#[tokio::test]
async fn external_auth_filter_sends_and_copies_only_the_listed_headers() {
    let rig = &mut with_open_and_admin_routes().await;
    let apply = |rig: &mut Fixture, fields: &str| {
        let filter = format!(
            "{{type: ExternalAuth, externalAuth: {{backendRef: {{name: v3, port: 8080}}, {fields}}}}}"
        );
        rig.rules(&format!("{{{ADMIN}, filters: [{filter}], => v2}}"));
    };
    apply(
        rig,
        "protocol: HTTP, http: {path: /verify, allowedHeaders: [Verdict], allowedResponseHeaders: [X-User]}",
    );
    let forwarded = read_forwarded(rig, "http://a.org/admin verdict=200 cookie=private").await;
    assert!(
        forwarded.contains("x-user: verified\n") && !forwarded.contains("backend:"),
        "{forwarded}"
    );
    let question = rig.seen["v3"].borrow().requests[0].clone();
    assert!(
        question.starts_with("GET /verify/admin ") && !question.contains("private"),
        "{question}"
    );
    assert_eq!(rig.ask("http://a.org/admin").await.unwrap().status, 401);
    apply(rig, "protocol: HTTP, http: {path: /verify, allowedHeaders: [Verdict]}");
    assert!(read_forwarded(rig, "http://a.org/admin verdict=200").await.contains("backend: v3\n"));
    for fields in ["protocol: GRPC", "protocol: HTTP, forwardBody: {maxSize: 1}"] {
        apply(rig, fields);
        rig.expect("http://a.org/ -> v1\n http://a.org/admin verdict=200 -> 500").await;
        assert_eq!(rig.route_conditions("HTTPRoute", "route"), "ResolvedRefs:UnsupportedValue");
    }
}

#[tokio::test]
async fn extension_filter_is_closed_until_a_policy_has_its_name_or_replaces_it() {
    let rig = &mut with_open_and_admin_routes().await;
    for (kind, fields) in [("AccessPolicy", ""), ("Middleware", "replaces: [Middleware/login]")] {
        rig.rules(&format!("{{{ADMIN}, filters: [{{type: ExtensionRef, extensionRef: {{kind: {kind}, name: login}}}}], => v2}}"));
        rig.expect("http://a.org/admin -> 500\n http://a.org/admin%2Fusers -> 400\n http://a.org/%2Fadmin/users -> 400").await;
        assert_eq!(
            rig.list_warnings("HTTPRoute", "route").len(),
            usize::from(kind == "Middleware")
        );
        for (rules, expected) in [(DENY, "403"), ("deniedSources: [192.0.2.1]", "v2")] {
            rig.apply("AccessPolicy", "login", &format!("{{spec: {{{rules}, {fields}}}}}"));
            rig.expect(&format!("http://a.org/admin -> {expected}")).await;
        }
        assert_eq!(conditions(rig.status("AccessPolicy", "login")), "fine");
        rig.delete("AccessPolicy", "login");
    }
}

#[tokio::test]
async fn policy_requires_a_client_certificate() {
    let rig = &mut Fixture::new().await;
    let [known, unknown] = ["known.test", "unknown.test"].map(|name| rig.certify(name));
    put_secret(rig, "clients", "ca.crt", &known.cert.pem());
    rig.secret("tls", "a.org");
    rig.gateway("gate", "{name: http, port: 80, protocol: HTTP}, {name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: tls}]}}");
    rig.rules("{=> v1}");
    protect(rig, "policy", "HTTPRoute/route", "clientCertificate: {secretName: clients}");
    for (key, expected) in [(None, "400"), (Some(unknown), "400"), (Some(known), "v1")] {
        rig.client_key = key;
        rig.expect(&format!("https://a.org/ -> {expected}\n http://a.org/ -> 400")).await;
    }
}

#[tokio::test]
async fn tcp_and_udp_routes_have_address_lists_but_no_login() {
    let rig = &mut Fixture::new().await;
    put_secret(rig, "users", "user", HASH);
    rig.gateway(
        "gate",
        "{name: tcp, port: 9300, protocol: TCP}, {name: udp, port: 5300, protocol: UDP}",
    );
    rig.route("TCPRoute", "route", "", "rules: [{=> v1}]");
    for target in ["TCPRoute/route", "Gateway/gate"] {
        for (rules, expected) in [
            (DENY, "nobody"),
            ("basicAuth: {secretName: users}", "nobody"),
            ("allowedSources: [127.0.0.1]", "v1"),
        ] {
            protect(rig, "policy", target, rules);
            rig.expect(&format!("http://a.org:9300/ -> {expected}")).await;
        }
    }
    let endpoint = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let slice = json!({"ports": [{"port": endpoint.local_addr().unwrap().port()}], "endpoints": [{"addresses": ["127.0.0.1"]}]});
    rig.objects.put(key("EndpointSlice", "v2"), slice);
    rig.apply("Service", "v2", "{spec: {ports: [{port: 8080, protocol: UDP}]}}");
    rig.route("UDPRoute", "route", "", "rules: [{=> v2}]");
    for source in ["127.0.0.2", "127.0.0.1"] {
        let client = UdpSocket::bind((source, 0)).await.unwrap();
        client.send_to(source.as_bytes(), (rig.address, 5300)).await.unwrap();
    }
    let mut buffer = [0; 16];
    let length = with_timeout(endpoint.recv(&mut buffer)).await.unwrap();
    assert_eq!(&buffer[..length], b"127.0.0.1");
}

#[tokio::test]
async fn login_of_a_gateway_names_the_route_to_exempt() {
    let rig = &mut Fixture::with_gateway().await;
    rig.rules("{=> v1}");
    rig.route("HTTPRoute", "login", "", "rules: [{matches: [{path: {value: /oauth2}}], => v3}]");
    let login = "forwardAuth: {url: 'http://v3:8080/verify', signInURL: /oauth2/start, responseHeaders: ['X-Us*']}";
    protect(rig, "policy", "Gateway/gate", login);
    rig.expect("http://a.org/oauth2/start -> 302").await;
    let message = rig.status("AccessPolicy", "policy")["conditions"][0]["message"]
        .as_str()
        .unwrap()
        .to_owned();
    let advised =
        message.strip_suffix(" to spec.exemptRoutes").unwrap().rsplit(' ').next().unwrap();
    for route in [advised, "login"] {
        protect(rig, "policy", "Gateway/gate", &format!("{login}, exemptRoutes: [{route}]"));
        rig.expect("http://a.org/oauth2/start -> v3\n http://a.org/ -> 302").await;
        assert_eq!(conditions(rig.status("AccessPolicy", "policy")), "fine");
    }
    let forwarded =
        read_forwarded(rig, "http://a.org/ verdict=200 x_user=forged x-user-group=forged").await;
    assert!(
        forwarded.contains("x-user: verified\n") && !forwarded.contains("forged"),
        "{forwarded}"
    );
    protect(rig, "policy", "Gateway/gate", &format!("{login}, exemptRoutes: [other/login]"));
    rig.expect("http://a.org/oauth2/start -> 302").await;
}

#[tokio::test]
async fn allowlist_that_contains_the_pod_network_gets_a_warning() {
    let rig = &mut with_open_and_admin_routes().await;
    rig.apply("Node", "n1", "{spec: {podCIDR: 10.244.1.0/24}}");
    for (rules, count) in [
        ("allowedSources: [10.0.0.0/8]", 1),
        ("allowedSources: [10.0.0.0/8], deniedSources: [10.244.0.0/16]", 0),
        ("allowedSources: [10.0.0.0/16]", 0),
    ] {
        protect(rig, "policy", "HTTPRoute/route", rules);
        assert_eq!(rig.list_warnings("AccessPolicy", "policy").len(), count, "{rules}");
    }
}

#[tokio::test]
async fn client_cannot_set_the_headers_of_a_login_on_an_open_rule_of_the_same_service() {
    let rig = &mut Fixture::with_gateway().await;
    rig.rules("{=> v1}");
    rig.route("HTTPRoute", "api", "", "rules: [{matches: [{path: {value: /api}}], => v1}, {matches: [{path: {value: /other}}], => v2}]");
    let headers = "responseHeaders: [X-User, 'X-Auth-*', Authorization]";
    protect(
        rig,
        "login",
        "HTTPRoute/route",
        &format!("forwardAuth: {{url: 'http://web.other:8080/verify', {headers}}}"),
    );
    let sent = "verdict=200 x-user=forged x_user=forged x-auth-name=forged authorization=token";
    let forwarded = read_forwarded(rig, &format!("http://a.org/api {sent}")).await;
    assert!(
        !forwarded.contains("forged") && forwarded.contains("authorization: token"),
        "{forwarded}"
    );
    let forwarded = read_forwarded(rig, &format!("http://a.org/ {sent}")).await;
    assert!(forwarded.contains("x-user: verified\n"), "{forwarded}");
    let forwarded = read_forwarded(rig, &format!("http://a.org/other {sent}")).await;
    assert!(forwarded.contains("x-user: forged\n"), "{forwarded}");
}
