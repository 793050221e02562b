//! The headers and cookies that Ingresses set, and proxies in front of the gateway.

use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::annotations::{read_forwarded, read_header, serve};
use crate::cluster::key;
use crate::fixture::{Fixture, responder};
use crate::ingresses::ingress;

const SNIPPET: &str = "nginx.ingress.kubernetes.io/configuration-snippet";

fn annotate(rig: &mut Fixture, name: &str, value: &str) {
    rig.objects.all.get_mut(&key("Ingress", "v1")).unwrap()["metadata"]["annotations"][name] =
        json!(value);
    rig.settle();
}

#[tokio::test]
async fn headers_come_from_config_maps_annotations_and_snippets() {
    let rig = &mut Fixture::new().await;
    rig.apply("ConfigMap", "headers", "{data: {X-Frame-Options: DENY}}");
    serve(
        rig,
        "v1",
        "/",
        "custom-headers=headers auth-url=http://web.other.svc:8080/verify auth-proxy-set-headers=infra/headers",
    );
    annotate(rig, "nginx.ingress.kubernetes.io/auth-snippet", "proxy_set_header Verdict 200;");
    annotate(
        rig,
        "gateway.podium.dev/response-headers",
        "Strict-Transport-Security: max-age=60\r\n",
    );
    annotate(
        rig,
        SNIPPET,
        "# a; comment\r\nmore_set_headers \"X-A: 'a'; b\";\nadd_header X-B $host always; proxy_set_header X-Role '';",
    );
    let response = rig.ask("http://a.org/ x-role=forged x_role=forged").await.unwrap();
    for (name, value) in [
        ("x-frame-options", "DENY"),
        ("strict-transport-security", "max-age=60"),
        ("x-a", "'a'; b"),
        ("x-b", "a.org"),
    ] {
        assert_eq!(response.headers[name], value);
    }
    assert!(response.status == 200 && !response.text.contains("forged"), "{response:?}");
    assert!(rig.seen["other/web"].borrow().requests[0].contains("x-frame-options: DENY"));
}

#[tokio::test]
async fn snippet_that_does_more_closes_its_ingress() {
    let rig = &mut Fixture::new().await;
    serve(rig, "v1", "/", "");
    for snippet in [
        "add_header A b; deny all;",
        "add_header A b#; deny all;",
        "add_header A 'b\\\\'; deny all; #';",
        "if ($a) { add_header A b; }",
        "add_header A b",
        "proxy_set_header A $upstream_http_a;",
        "proxy_set_header Content-Length 0;",
        "proxy_set_header Upgrade '';",
        "more_set_headers -s 404 'A: b';",
    ] {
        annotate(rig, SNIPPET, snippet);
        assert_eq!(responder(rig.ask("http://a.org/").await), "500", "{snippet}");
    }
}

#[tokio::test]
async fn one_cookie_keeps_the_sessions_of_two_services() {
    let rig = &mut Fixture::new().await;
    let mut cookie = "a=b".to_owned();
    for service in ["v1", "v2"] {
        serve(rig, service, &format!("/{service}"), "affinity=cookie session-cookie-path=/");
        cookie = read_header(rig, &format!("http://a.org/{service} cookie={cookie}"), "set-cookie")
            .await;
        cookie.truncate(cookie.find(';').unwrap());
    }
    for service in ["v1", "v2"] {
        assert_eq!(
            read_header(rig, &format!("http://a.org/{service} cookie={cookie}"), "set-cookie")
                .await,
            ""
        );
    }
}

#[tokio::test]
async fn forwarded_host_of_a_trusted_proxy_reaches_the_backend_but_not_the_login() {
    let rig = &mut Fixture::new().await;
    serve(rig, "v1", "/", "auth-url=http://web.other.svc:8080/verify");
    let request = "http://a.org/ verdict=200 x-forwarded-host=public.org";
    assert!(!read_forwarded(rig, request).await.contains("public.org"));
    rig.apply("ConfigMap", "kube-system/gateway-settings", "{data: {trustedProxies: 127.0.0.0/8}}");
    assert!(read_forwarded(rig, request).await.contains("x-forwarded-host: public.org"));
    assert!(!rig.seen["other/web"].borrow().requests.concat().contains("public.org"));
}

#[tokio::test]
async fn port_443_in_a_proxy_header_counts_as_https() {
    let rig = &mut Fixture::new().await;
    serve(rig, "v1", "/", "force-ssl-redirect=true");
    rig.apply(
        "ConfigMap",
        "kube-system/gateway-settings",
        "{data: {proxyProtocolSources: 127.0.0.0/8}}",
    );
    for (port, expected) in [(80, b"HTTP/1.1 308"), (443, b"HTTP/1.1 200")] {
        let mut stream = tokio::net::TcpStream::connect((rig.address, 80)).await.unwrap();
        let request = format!(
            "PROXY TCP4 192.0.2.1 192.0.2.2 5000 {port}\r\nGET / HTTP/1.1\r\nHost: a.org\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut start = [0; 12];
        stream.read_exact(&mut start).await.unwrap();
        assert_eq!(&start, expected);
    }
}

#[tokio::test]
async fn host_gets_a_certificate_that_covers_it_and_a_tunnel_gets_the_default() {
    let rig = &mut Fixture::new().await;
    rig.secret("tls", "*.a.org");
    rig.apply(
        "Ingress",
        "v1",
        &ingress("www.a.org", "v1", "tls: [{hosts: [a.org], secretName: tls}]"),
    );
    rig.secret("kube-system/gateway-default-certificate", "tunnel.org");
    rig.expect("https://www.a.org/ -> v1").await;
    let mut connection = rig.connect("https://tunnel.org", false).await.unwrap();
    assert_eq!(responder(connection.ask("https://www.a.org/", "").await), "v1");
}
