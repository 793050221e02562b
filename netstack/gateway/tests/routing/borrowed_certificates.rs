//! Access rules over HTTPS, for Ingresses whose host gets its certificate from another namespace or from a Gateway.

use crate::annotations::put_secret;
use crate::fixture::{Fixture, responder};
use crate::ingresses::{annotated, ingress, path, with_paths};

const NGINX: &str = "nginx.ingress.kubernetes.io";
const ALLOWLIST: &str = "allowlist-source-range: 192.0.2.0/24";
const SHARED: &str = "gateway.podium.dev/shared-with: other";
const HOST: &str = "x.a.org";

/// The objects in the namespace `infra` that have the certificate, and send `/` to `v1`.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Site {
    Ingress,
    Route { listener_host: &'static str, route_hosts: &'static str },
}

const ROUTE: Site = Site::Route { listener_host: "", route_hosts: HOST };

async fn start(site: Site) -> Fixture {
    let mut rig = Fixture::new().await;
    rig.secret("tls", HOST);
    put_secret(&mut rig, "other/users", "auth", "user:{PLAIN}word");
    put_secret(&mut rig, "users", "auth", "user:{PLAIN}word");
    rig.service("web", None).await;
    match site {
        Site::Ingress => {
            let tls = format!("tls: [{{hosts: [{HOST}], secretName: tls}}]");
            rig.apply("Ingress", "site", &annotated(&ingress(HOST, "v1", &tls), SHARED));
        }
        Site::Route { listener_host, route_hosts } => {
            let host = format!("hostname: '{listener_host}'");
            let listeners = format!(
                "{{name: http, port: 80, protocol: HTTP, {host}}},
                 {{name: https, port: 443, protocol: HTTPS, {host}, tls: {{certificateRefs: [{{name: tls}}]}}}}"
            );
            let gateway =
                format!("{{spec: {{gatewayClassName: podium, listeners: [{listeners}]}}}}");
            rig.apply("Gateway", "gate", &annotated(&gateway, SHARED));
            let spec = format!("hostnames: [{route_hosts}], rules: [{{=> v1}}]");
            rig.route("HTTPRoute", "site", "", &spec);
        }
    }
    rig
}

/// Applies an Ingress that sends a path to the Service `web` of its namespace.
fn serve(rig: &mut Fixture, name: &str, prefix: &str, annotation: &str, more: &str) {
    let spec = with_paths(HOST, &[path("Prefix", prefix, "web")], more);
    let annotations = format!("{NGINX}/ssl-redirect: 'false', {NGINX}/{annotation}");
    rig.apply("Ingress", name, &annotated(&spec, &annotations));
}

#[tokio::test]
async fn access_rule_gives_the_same_answer_over_http_and_https() {
    let both = ["admin", "other/admin"].as_slice();
    let missing_secret = format!("tls: [{{hosts: [{HOST}], secretName: absent}}]");
    for (site, names) in [
        (Site::Ingress, both),
        (ROUTE, both),
        (Site::Route { listener_host: HOST, route_hosts: "" }, both),
        (Site::Route { listener_host: "*.a.org", route_hosts: "" }, &["admin"]),
        (Site::Route { listener_host: "", route_hosts: "" }, &["admin"]),
    ] {
        let rig = &mut start(site).await;
        for name in names {
            let backend = name.replace("admin", "web");
            for more in ["", &missing_secret] {
                for (annotation, expected) in [
                    (ALLOWLIST, "403"),
                    ("allowlist-source-range: 127.0.0.0/8", &backend),
                    ("allowlist-source-range: invalid", "500"),
                    ("auth-secret: users", "401"),
                    ("auth-url: 'http://web.other.svc:8080/verify'", "401"),
                ] {
                    serve(rig, name, "/admin", annotation, more);
                    for scheme in ["http", "https"] {
                        let situation = format!("{scheme}, {site:?}, {name}, {annotation}, {more}");
                        let admin = rig.ask(&format!("{scheme}://{HOST}/admin/users")).await;
                        // The guest's listener without a certificate is more specific than the Gateway's.
                        let has_no_certificate =
                            site == ROUTE && *name == "other/admin" && !more.is_empty();
                        if scheme == "https" && has_no_certificate {
                            assert_eq!(responder(admin), "nobody", "{situation}");
                            continue;
                        }
                        assert_eq!(responder(admin), expected, "{situation}");
                        let rest = rig.ask(&format!("{scheme}://{HOST}/shop")).await;
                        assert_eq!(responder(rest), "v1", "{situation}");
                    }
                }
            }
            rig.delete("Ingress", name);
        }
    }
}

#[tokio::test]
async fn open_ingress_is_served_over_https_only_beside_a_restricted_one() {
    for site in [Site::Ingress, ROUTE] {
        let rig = &mut start(site).await;
        serve(rig, "other/login", "/oauth2", "proxy-body-size: 1m", "");
        rig.expect(&format!("https://{HOST}/oauth2/start -> v1")).await;
        serve(rig, "other/admin", "/admin", ALLOWLIST, "");
        rig.expect(&format!("https://{HOST}/oauth2/start -> other/web")).await;
        rig.expect(&format!("https://{HOST}/admin%2Fusers -> 400")).await;
    }
}

#[tokio::test]
async fn path_whose_class_was_deleted_is_closed_over_https() {
    let rig = &mut start(ROUTE).await;
    serve(rig, "blog", "/blog", "proxy-body-size: 1m", "");
    serve(rig, "admin", "/admin", "proxy-body-size: 1m", "ingressClassName: deleted");
    rig.expect(&format!("http://{HOST}/admin -> 500\n https://{HOST}/admin -> 500")).await;
}

#[tokio::test]
async fn catch_all_certificate_serves_restricted_paths_of_its_own_namespace_only() {
    let rig = &mut start(Site::Route { listener_host: "", route_hosts: "" }).await;
    for (name, expected) in [("other/admin", "v1"), ("admin", "403")] {
        let spec = with_paths("", &[path("Prefix", "/admin", "web")], "");
        rig.apply("Ingress", name, &annotated(&spec, &format!("{NGINX}/{ALLOWLIST}")));
        rig.expect(&format!("https://{HOST}/admin -> {expected}")).await;
    }
}

#[tokio::test]
async fn access_rule_gives_no_access_to_a_host_that_is_not_shared() {
    let rig = &mut start(Site::Ingress).await;
    serve(rig, "third/admin", "/admin", ALLOWLIST, "");
    rig.expect(&format!("https://{HOST}/admin -> v1")).await;
}
