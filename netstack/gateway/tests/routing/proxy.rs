//! Route-independent proxy tests: connection handling, ambiguous requests and denial-of-service resistance.

use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::cluster::key;
use crate::fixture::{Fixture, responder, with_timeout};
use crate::ingresses::ingress;

async fn served(mut rig: Fixture) -> Fixture {
    rig.secret("tls", "a.org");
    rig.apply(
        "Ingress",
        "web",
        &ingress("a.org", "v1", "tls: [{hosts: [a.org], secretName: tls}]"),
    );
    rig
}

async fn send(rig: &Fixture, bytes: &str) -> TcpStream {
    let mut stream = TcpStream::connect((rig.address, 80)).await.expect("connected");
    stream.write_all(bytes.replace('\n', "\r\n").as_bytes()).await.expect("sent");
    stream
}

/// Reads until the connection closes.
async fn rest(mut stream: TcpStream) -> String {
    let mut text = Vec::new();
    let _ = with_timeout(stream.read_to_end(&mut text)).await;
    String::from_utf8_lossy(&text).into_owned()
}

#[tokio::test]
async fn certificate_and_table_reload_keeps_connections_open() {
    let mut rig = served(Fixture::new().await).await;
    let mut connections = Vec::new();
    for is_http2 in [false, true] {
        connections.push(rig.connect("https://a.org/", is_http2).await.expect("connected"));
    }
    for service in ["v2", "v3"] {
        rig.trusted.clear();
        rig.secret("tls", "a.org");
        rig.apply(
            "Ingress",
            "web",
            &ingress("a.org", service, "tls: [{hosts: [a.org], secretName: tls}]"),
        );
        rig.expect(&format!("https://a.org/ -> {service}")).await;
        for connection in &mut connections {
            assert_eq!(responder(connection.ask("https://a.org/", "").await), service);
        }
    }
}

#[tokio::test]
async fn bodies_are_proxied_across_http_versions_on_reused_connections() {
    let mut rig = served(Fixture::new().await).await;
    let body = "0123456789".repeat(100_000);
    for (protocol, version) in [("http", "HTTP/1.1"), ("kubernetes.io/h2c", "HTTP/2.0")] {
        rig.apply(
            "Service",
            "v1",
            &format!("{{spec: {{ports: [{{name: web, port: 8080, appProtocol: {protocol}}}]}}}}"),
        );
        for is_http2 in [false, true] {
            let mut connection = rig.connect("https://a.org/", is_http2).await.expect("connected");
            let text = connection.ask("PUT https://a.org/", &body).await.expect("an answer").text;
            assert!(
                text.ends_with(&body)
                    && text.lines().next().is_some_and(|it| it.ends_with(version))
            );
        }
    }
    let rig = served(Fixture::new().await).await;
    assert_eq!(rig.shares("http://a.org/").await, "v1:100");
    assert_eq!(rig.seen["v1"].borrow().connections, 1);
}

#[tokio::test]
async fn proxy_sets_forwarded_headers_and_strips_hop_by_hop_headers() {
    let rig = served(Fixture::new().await).await;
    let claims = "x-forwarded-for=10.0.0.1 x_forwarded_for=10.0.0.1 forwarded=for=10.0.0.1 x-forwarded-prefix=10.0.0.1 proxy=10.0.0.1";
    let hops = "connection=x-secret,x-forwarded-for,host x-secret=10.0.0.1 upgrade=h2c";
    let answer = rig.ask(&format!("https://a.org/ {claims} {hops}")).await.expect("an answer");
    let mut lines: Vec<&str> = answer.text.lines().skip(1).filter(|it| !it.is_empty()).collect();
    lines.sort_unstable();
    let expected = "host: a.org, x-forwarded-for: 127.0.0.1, x-forwarded-host: a.org, x-forwarded-port: 443, \
        x-forwarded-proto: https, x-real-ip: 127.0.0.1";
    assert_eq!(lines.join(", "), expected);
    assert!(!answer.headers.contains_key("keep-alive"));
    let mut connection = rig.connect("http://a.org/", true).await.expect("connected");
    let text =
        connection.ask("http://a.org/ cookie=a=1 cookie=b=2", "").await.expect("an answer").text;
    assert!(text.contains("cookie: a=1; b=2\n"), "{text}");
}

#[tokio::test]
async fn gateway_prevents_request_smuggling() {
    let rig = served(Fixture::new().await).await;
    for (request, status) in [
        ("GET / HTTP/1.1\nhost: a.org\nhost: b.org", 400),
        ("GET / HTTP/1.1", 400),
        ("GET / HTTP/1.1\nhost: b.org@a.org", 400),
        ("GET http://b.org/ HTTP/1.1\nhost: a.org", 404),
        ("GET /a/..%2fb HTTP/1.1\nhost: a.org", 400),
        ("CONNECT a.org:80 HTTP/1.1\nhost: a.org", 501),
        ("POST / HTTP/1.1\nhost: a.org\ntransfer-encoding: gzip, chunked", 501),
        ("POST / HTTP/1.1\nhost: a.org\ncontent-length: 1\ncontent-length: 2", 400),
    ] {
        let said = rest(send(&rig, &format!("{request}\nconnection: close\n\n")).await).await;
        assert!(said.starts_with(&format!("HTTP/1.1 {status} ")), "{request}: {said}");
    }
    let inner = "GET /inner HTTP/1.1\nhost: a.org\n\n";
    let framing = "content-length: 4\ntransfer-encoding: chunked\nconnection: close";
    let request = format!(
        "GET /a/%2e%2e//b HTTP/1.1\nhost: a.org\n{framing}\n\n{:x}\n{inner}\n0\n\n",
        inner.len() + 3
    );
    rest(send(&rig, &request).await).await;
    let seen = rig.seen["v1"].borrow();
    let [only] = &seen.requests[..] else { panic!("{seen:?}") };
    assert!(
        only.starts_with("GET /b ")
            && only.contains("GET /inner")
            && !only.contains("content-length"),
        "{only}"
    );
}

#[tokio::test]
async fn websocket_is_bidirectional_and_survives_route_changes() {
    let mut rig = served(Fixture::new().await).await;
    let mut stream =
        send(&rig, "GET / HTTP/1.1\nhost: a.org\nconnection: Upgrade\nupgrade: WebSocket\n\n")
            .await;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(with_timeout(stream.read_u8()).await.expect("a head"));
    }
    let head = String::from_utf8_lossy(&head);
    assert!(head.starts_with("HTTP/1.1 101 ") && head.contains("upgrade: websocket"), "{head}");
    rig.delete("Ingress", "web");
    for number in 0..3 {
        stream.write_u64(number).await.expect("sent");
        assert_eq!(with_timeout(stream.read_u64()).await.expect("an echo"), number);
    }
    assert_eq!(rig.proxy.connections(), 1);
}

#[tokio::test]
async fn proxy_retries_refused_connections_and_skips_removed_endpoints() {
    let mut rig = served(Fixture::new().await).await;
    let set = |rig: &mut Fixture, addresses: &[&str]| {
        let slice = rig.objects.all.get_mut(&key("EndpointSlice", "v1")).expect("a slice");
        slice["endpoints"] = addresses.iter().map(|it| json!({"addresses": [it]})).collect();
        rig.settle();
    };
    set(&mut rig, &["127.0.0.1", "127.0.0.2", "127.0.0.3"]);
    let mut connection = rig.connect("http://a.org/", false).await.expect("connected");
    for _ in 0..6 {
        assert!(
            connection
                .ask("POST http://a.org/", "once")
                .await
                .expect("an answer")
                .text
                .ends_with("once")
        );
    }
    set(&mut rig, &["127.0.0.2"]);
    assert_eq!(responder(connection.ask("http://a.org/", "").await), "502");
    assert_eq!(rig.seen["v1"].borrow().requests.len(), 6);
}

#[tokio::test]
async fn slow_or_numerous_clients_cannot_starve_gateway() {
    let rig =
        served(Fixture::with(|options| options.second = Duration::from_millis(5)).await).await;
    assert_eq!(rest(send(&rig, "GET / HTTP/1.1\nhost: a.o").await).await, "");
    assert_eq!(rest(TcpStream::connect((rig.address, 443)).await.expect("connected")).await, "");
    let hour = Duration::from_secs(3600);
    let rig =
        served(Fixture::with(|options| (options.connections, options.second) = (8, hour)).await)
            .await;
    let mut crowd = Vec::new();
    for _ in 0..20 {
        crowd.push(send(&rig, "GET").await);
    }
    rig.expect("http://a.org/ -> v1").await;
    assert_eq!(rest(crowd.remove(0)).await, "");
    assert!(rig.proxy.connections() <= 8);
}

#[tokio::test]
async fn logs_and_metrics_report_requests_and_port_conflicts() {
    let rig = Fixture::new().await;
    let squatter = std::net::TcpListener::bind((rig.address, 443)).expect("a port");
    let rig = served(rig).await;
    assert!(rig.proxy.listener_errors().starts_with("port 443: "));
    assert!(rig.proxy.metrics().contains("podium_gateway_listening{port=\"443\"} 0\n"));
    drop(squatter);
    rig.proxy.maintain();
    rig.expect("https://a.org/x?secret -> v1").await;
    let (log, metrics) = (rig.proxy.log(), rig.proxy.metrics());
    assert!(
        log.contains(" 127.0.0.1 \"GET a.org/x\" 200 ")
            && log.contains(" Ingress/infra/web 127.0.0.1:"),
        "{log}"
    );
    assert!(
        metrics.contains(
            "podium_gateway_requests_total{code=\"200\",route=\"Ingress/infra/web\"} 1\n"
        ),
        "{metrics}"
    );
}

#[tokio::test]
async fn endless_streams_cannot_starve_gateway() {
    let rig = served(Fixture::with(|options| options.connections = 8).await).await;
    let mut crowd = tokio::task::JoinSet::new();
    for _ in 0..5 {
        let mut connection = rig.connect("http://a.org/", true).await.expect("connected");
        crowd.spawn(async move { responder(connection.ask("http://a.org/never", "").await) });
    }
    assert_eq!(crowd.join_next().await.expect("one").expect("its end"), "nobody");
    let mut connection = rig.connect("http://a.org/", true).await.expect("connected");
    assert_eq!(responder(connection.ask("http://a.org/", "").await), "v1");
    let many = format!("http://a.org/{}", " a=b".repeat(300));
    assert_eq!(responder(connection.ask(&many, "").await), "431");
}

/// Points the Service `v1` at a server that reads a request, and sends `response` after `delay`.
async fn answer_raw(rig: &mut Fixture, response: &'static str, delay: Duration) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            if stream.read(&mut [0; 4096]).await.is_ok() {
                tokio::time::sleep(delay).await;
                let _ = stream.write_all(response.as_bytes()).await;
            }
        }
    });
    let slice = json!({"ports": [{"name": "web", "port": port}], "endpoints": [{"addresses": ["127.0.0.1"]}]});
    rig.objects.put(key("EndpointSlice", "v1"), slice);
    rig.settle();
}

#[tokio::test]
async fn obsolete_syntax_in_a_response_is_repaired() {
    let mut rig = served(Fixture::new().await).await;
    for response in [
        "HTTP/1.1 200 OK\r\nX-A: 1\r\n 2\r\nContent-Length: 2\r\n\r\nok",
        "HTTP/1.1 200 OK\r\nX-A : 1 2\r\nContent-Length: 2\r\n\r\nok",
        "HTTP/1.1 200 OK\r\nX-A: 1 2\r\nContent-Length: 2\r\nContent-Length: 2\r\n\r\nok",
        "HTTP/1.1 200 OK\r\nX-A: 1 2\r\nContent-Length: 2, 2\r\n\r\nok",
    ] {
        answer_raw(&mut rig, response, Duration::ZERO).await;
        let answer = rig.ask("http://a.org/").await.unwrap();
        assert_eq!(
            (answer.text.as_str(), answer.headers["x-a"].as_bytes()),
            ("ok", &b"1 2"[..]),
            "{response}"
        );
    }
    answer_raw(
        &mut rig,
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 3\r\n\r\nok!",
        Duration::ZERO,
    )
    .await;
    rig.expect("http://a.org/ -> 502").await;
}

#[tokio::test]
async fn route_with_a_long_timeout_or_none_waits_beyond_the_idle_timeout() {
    // A client then has 100 ms for its request, and the idle timeout is 3 s.
    let mut rig = Fixture::with(|options| options.second = Duration::from_millis(10)).await;
    rig.gateway("gate", "{name: http, port: 80, protocol: HTTP}");
    answer_raw(&mut rig, "HTTP/1.1 204 No Content\r\n\r\n", Duration::from_secs(4)).await;
    for timeout in ["30m", "0s"] {
        rig.rules(&format!("{{=> v1, timeouts: {{request: {timeout}}}}}"));
        let answer =
            rest(send(&rig, "GET / HTTP/1.1\nhost: a.org\nconnection: close\n\n").await).await;
        assert!(answer.starts_with("HTTP/1.1 204"), "{timeout}: {answer}");
    }
}
