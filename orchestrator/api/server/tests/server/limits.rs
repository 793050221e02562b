//! Tests of the client limits that protect the server and other clients.

use std::time::Duration;

use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use hyper_util::rt::{TokioExecutor, TokioIo};
use podium_api::http::{ClientLimits, Limits};
use tokio::io::AsyncRead;
use tokio::time::timeout;

use super::client::THREAD;
use super::*;

/// Timeout for test cases that expect it to expire. No successful request has to finish within it.
const SHORT: Duration = Duration::from_millis(500);
/// Memory charged per request, excluding the body.
const REQUEST_BYTES: usize = 64 * 1024;

async fn within(limits: Limits) -> TestServer {
    TestServer::start_within(limits, Arc::new(NoPodStreams)).await
}

/// Reads until the server closes the connection and returns the data.
async fn rest(mut stream: impl AsyncRead + Unpin) -> String {
    let mut received = Vec::new();
    // A read error also counts as a close.
    let _ = timeout(DEADLINE, stream.read_to_end(&mut received)).await.expect("closed in time");
    String::from_utf8_lossy(&received).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partial_anonymous_bodies_use_no_memory_and_block_nobody() {
    let mut limits = Limits { refused_body: SHORT, ..Limits::default() };
    // Raise the budget above the expected usage.
    limits.unauthenticated.memory_bytes = limits.administrators.memory_bytes;
    let server = within(limits).await;
    let mut head = format!("POST {CONFIG_MAPS} HTTP/1.1\r\nhost: localhost\r\n").into_bytes();
    head.extend_from_slice(b"content-length: 3000000\r\n\r\n{\"data\": {\"a\": \"");
    head.resize(50_000, b'x');
    let strangers = async {
        let half_sent = (0..200_u8).map(|number| {
            let (server, head) = (&server, &head);
            async move {
                let stream = server.reach([127, 0, 4, number / 10 + 1]).await;
                // Some connections are evicted before they send anything.
                let mut stream = server.secure(None, stream).await.ok()?;
                let _ = stream.write_all(head).await;
                Some(rest(stream).await)
            }
        });
        futures::future::join_all(half_sent).await
    };
    let (mut most_bytes, mut served) = (0, 0);
    let administrator = async {
        loop {
            let (code, _, _) = server.get("/api/v1/namespaces", &[]).await;
            assert_eq!(code, 200);
            served += 1;
            most_bytes = most_bytes.max(server.server.unauthenticated_memory_bytes());
        }
    };
    let answers = tokio::select! {
        answers = strangers => answers,
        () = administrator => Vec::new(),
    };
    let refused = |answer: &&String| answer.starts_with("HTTP/1.1 401");
    assert!(answers.iter().flatten().filter(refused).count() > 0, "who writes on reads why");
    // An unauthenticated request is charged its base cost and nothing for its body.
    assert!(most_bytes <= limits.unauthenticated.connections.all * REQUEST_BYTES, "{most_bytes}");
    assert!(served > 0);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_partial_bodies_on_one_connection_are_rejected() {
    let server = within(Limits { refused_body: SHORT, ..Limits::default() }).await;
    let stream = TokioIo::new(server.connect(None).await.expect("connected"));
    let mut client = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
    // Use one stream until the server advertises its limit, or the excess would be refused unread.
    let handshake = client.initial_max_send_streams(1).handshake(stream);
    let (sender, connection) = handshake.await.expect("HTTP/2");
    tokio::spawn(connection);
    let posts = (0..24).map(|_| {
        let mut sender = sender.clone();
        async move {
            let piece = Ok::<_, std::io::Error>(Frame::data(Bytes::from(vec![b' '; 20_000])));
            let body = StreamBody::new(stream::iter([piece]).chain(stream::pending()));
            let request = http::Request::post(format!("https://localhost{CONFIG_MAPS}"));
            sender.send_request(request.body(body).expect("a request")).await
        }
    });
    let answers = timeout(DEADLINE, futures::future::join_all(posts)).await.expect("in time");
    let codes = answers.into_iter().map(|answer| answer.expect("an answer").status().as_u16());
    let codes: Vec<u16> = codes.collect();
    // Requests within the stream limit get 401, and the rest 429.
    assert!(codes.iter().all(|code| [401, 429].contains(code)), "{codes:?}");
    assert!(codes.iter().filter(|code| **code == 401).count() >= 8, "{codes:?}");
    assert_eq!(server.get("/api/v1/namespaces", &[]).await.0, 200);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_and_slow_header_connections_are_closed() {
    let server = within(Limits { handshake: SHORT, ..Limits::default() }).await;
    assert_eq!(rest(server.reach([127, 0, 0, 1]).await).await, "", "not even TLS");
    server.stop().await;
    let limits = Limits::default();
    let strangers = ClientLimits { idle: SHORT, ..limits.unauthenticated };
    let administrators = ClientLimits { idle: SHORT, ..limits.administrators };
    let server = within(Limits { unauthenticated: strangers, administrators, ..limits }).await;
    for identity in [None, Some(server.pki.self_signed(true))] {
        let known = identity.is_some();
        let stream = server.connect(identity).await.expect("connected");
        let (incoming, mut outgoing) = tokio::io::split(stream);
        let dripping = async {
            let _ = outgoing.write_all(b"GET /livez HTTP/1.1\r\n").await;
            while outgoing.write_all(b"x-more: x\r\n").await.is_ok() {
                tokio::time::sleep(SHORT / 10).await;
            }
            std::future::pending::<()>().await;
        };
        let said = tokio::select! { said = rest(incoming) => said, () = dripping => String::new() };
        assert!(!said.contains(" 200 "), "{known}: {said}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_connect_while_anonymous_slots_are_full() {
    let long = Duration::from_secs(3600);
    let limits = Limits::default();
    let strangers = ClientLimits { idle: long, ..limits.unauthenticated };
    let server = within(Limits { handshake: long, unauthenticated: strangers, ..limits }).await;
    let mut silent = Vec::new();
    for number in 0..200_u8 {
        silent.push(server.reach([127, 0, 5, number / 2 + 1]).await);
    }
    let node = server.pki.identity("system:node:n", &["system:nodes"]);
    let list = || request("GET", "/api/v1/namespaces", &[], "");
    assert_eq!(server.send(Some(node), list()).await.expect("an answer").status(), 200);
    assert_eq!(server.admin(list()).await.status(), 200);
    assert_eq!(rest(silent.remove(0)).await, "", "the oldest has made room");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_do_not_share_a_thread_with_anonymous_clients() {
    let server = within(Limits::default()).await;
    let mut threads = Vec::new();
    for identity in [None, Some(server.pki.self_signed(true))] {
        let answer = server.send(identity, request("GET", THREAD, &[], "")).await;
        let body = answer.expect("an answer").into_body().collect().await.expect("a body");
        threads.push(parsed(&String::from_utf8_lossy(&body.to_bytes())));
    }
    assert_eq!(threads[0], "strangers");
    assert_ne!(threads[1], "strangers");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_over_its_memory_limit_gets_retry_after() {
    let mut limits = Limits::default();
    // Without an idle pool, watches keep their full reservation.
    limits.watches_bytes.all = 0;
    let mut administrators = limits.administrators;
    administrators.memory_bytes.each = 2 * REQUEST_BYTES;
    let server = within(Limits { administrators, refused_body: SHORT, ..limits }).await;
    let watch = || request("GET", "/api/v1/namespaces?watch=true", &[], "");
    let first = server.admin(watch()).await;
    // This body exceeds the remaining budget.
    let object = json!({"metadata": {"name": "c"}, "data": {"a": "x".repeat(20_000)}});
    let (code, _, _) = server.call("POST", CONFIG_MAPS, &[], &object.to_string()).await;
    assert_eq!(code, 429);
    let mut second = server.admin(watch()).await;
    assert!(second.body_mut().frame().await.is_some(), "a watch goes on");
    let (code, headers, text) = server.get(CONFIG_MAPS, &[]).await;
    assert_eq!((code, headers["retry-after"].to_str().ok()), (429, Some("1")));
    assert_eq!(parsed(&text)["reason"], "TooManyRequests");
    assert!(text.contains("limit api-admin-request-bytes"), "{text}");
    let node = server.pki.identity("system:node:n", &["system:nodes"]);
    let others = server.send(Some(node), request("GET", "/api/v1/namespaces", &[], "")).await;
    assert_eq!(others.expect("an answer").status(), 200, "others have their own");
    drop((first, second));
    let begun = std::time::Instant::now();
    while server.get(CONFIG_MAPS, &[]).await.0 != 200 {
        assert!(begun.elapsed() < DEADLINE, "what has ended takes nothing");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_body_with_huge_decoded_size_is_rejected() {
    let server = server().await;
    let body = json!({"kind": vec![json!({"": 0}); 30_000], "metadata": {"name": "many"}});
    assert_eq!(server.call("POST", CONFIG_MAPS, &[], &body.to_string()).await.0, 400);
    let quoted = json!({"metadata": {"name": "text"}, "data": {"a": body.to_string()}});
    server.create(CONFIG_MAPS, &quoted).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_of_connections_beyond_the_handshake_limit_is_served() {
    let mut limits = Limits::default();
    limits.unauthenticated.connections.each = 2;
    let server = within(limits).await;
    let replies = futures::future::join_all((0..16).map(|_| server.get("/livez", &[]))).await;
    assert!(replies.iter().all(|(code, ..)| *code == 200));
    server.stop().await;
}
