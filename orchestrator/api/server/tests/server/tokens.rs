//! Tests of bearer token authentication, as used by in-cluster clients.

use std::time::Duration;

use http_body_util::{BodyExt as _, Empty};
use hyper_util::rt::{TokioExecutor, TokioIo};
use podium_api::http::{ClientLimits, Limits};

use super::client::THREAD;
use super::*;

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const IDENTITY: &str = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
const PODS: &str = "/api/v1/namespaces/default/pods";
const PROTOBUF: (&str, &str) = ("content-type", "application/vnd.kubernetes.protobuf");

/// Creates a ServiceAccount and a pod, and returns a header with a pod-bound token.
async fn enter(server: &TestServer) -> String {
    server.create(ACCOUNTS, &json!({"metadata": {"name": "robot"}})).await;
    let spec = json!({"serviceAccountName": "robot", "containers": [{"name": "c", "image": "i"}]});
    server.create(PODS, &json!({"metadata": {"name": "p"}, "spec": spec})).await;
    let bound = json!({"kind": "Pod", "apiVersion": "v1", "name": "p"});
    let request = json!({"spec": {"boundObjectRef": bound}});
    let answer = server.create(&format!("{ACCOUNTS}/robot/token"), &request).await;
    format!("Bearer {}", answer["status"]["token"].as_str().expect("a token"))
}

async fn code(server: &TestServer, header: &str, path: &str) -> u16 {
    let asked = request("GET", path, &[("authorization", header)], "");
    server.send(None, asked).await.expect("an answer").status().as_u16()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_authenticates_while_its_pod_exists() {
    let server = server().await;
    let header = enter(&server).await;
    let asked = request("POST", IDENTITY, &[("authorization", &header)], "{}");
    let answer = server.send(None, asked).await.expect("an answer");
    let body = answer.into_body().collect().await.expect("a body").to_bytes();
    let user = &parsed(&String::from_utf8_lossy(&body))["status"]["userInfo"];
    assert_eq!(user["username"], "system:serviceaccount:default:robot");
    assert_eq!(user["extra"]["authentication.kubernetes.io/pod-name"], json!(["p"]));
    assert_eq!(code(&server, &header, PODS).await, 403, "known, and may not");
    assert_eq!(code(&server, "Bearer a.b.c", "/livez").await, 401, "worse than none");
    assert_eq!(code(&server, "Basic a", "/livez").await, 200, "that is none");

    let (gone, _, _) =
        server.call("DELETE", &format!("{PODS}/p?gracePeriodSeconds=0"), &[], "").await;
    assert_eq!((gone, code(&server, &header, PODS).await), (200, 401));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn issuer_discovery_publishes_verification_keys() {
    let server = server().await;
    let header = enter(&server).await;
    let get = async |path: &str| {
        let (code, headers, text) = server.get(path, &[]).await;
        assert_eq!(code, 200, "{text}");
        (headers["content-type"].to_str().expect("text").to_owned(), parsed(&text))
    };
    let (_, configuration) = get("/.well-known/openid-configuration").await;
    let issuer = "https://kubernetes.default.svc.cluster.local";
    assert_eq!(configuration["issuer"], issuer);
    assert_eq!(configuration["jwks_uri"], format!("{issuer}/openid/v1/jwks"));
    let (form, keys) = get("/openid/v1/jwks").await;
    assert_eq!(
        (form.as_str(), &keys["keys"][0]["alg"]),
        ("application/jwk-set+json", &json!("ES256"))
    );
    assert_eq!(code(&server, &header, "/openid/v1/jwks").await, 200, "pods may ask");
    let stranger = server.send(None, request("GET", "/openid/v1/jwks", &[], "")).await;
    assert_eq!(stranger.expect("an answer").status(), 401);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_request_accepts_protobuf() {
    let server = server().await;
    enter(&server).await;
    // The envelope with the type, containing spec{audiences ["a"], expirationSeconds 600}.
    let body = b"k8s\0\x0a\x28\x0a\x18authentication.k8s.io/v1\x12\x0cTokenRequest\x12\x08\x12\x06\x0a\x01a\x20\xd8\x04";
    let (code, _, text) =
        server.call("POST", &format!("{ACCOUNTS}/robot/token"), &[PROTOBUF], body).await;
    assert_eq!(code, 201, "{text}");
    assert_eq!(
        parsed(&text)["spec"],
        json!({"audiences": ["a"], "boundObjectRef": null, "expirationSeconds": 600})
    );
    server.stop().await;
}

/// Token clients get the resources reserved for authenticated users.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn valid_token_promotes_the_connection() {
    let limits = Limits::default();
    let short = Duration::from_millis(300);
    let strangers = ClientLimits { idle: short, ..limits.unauthenticated };
    let server = TestServer::start_within(
        Limits { unauthenticated: strangers, ..limits },
        Arc::new(NoPodStreams),
    )
    .await;
    let header = enter(&server).await;
    let stream = TokioIo::new(server.connect(None).await.expect("connected"));
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(stream).await.expect("HTTP/1.1");
    tokio::spawn(connection);
    let mut ask = async |headers: &[(&str, &str)]| {
        sender.ready().await.expect("the connection is there");
        let answer = sender.send_request(request("GET", THREAD, headers, "")).await;
        let body = answer.expect("an answer").into_body().collect().await.expect("a body");
        parsed(&String::from_utf8_lossy(&body.to_bytes()))
    };
    assert_eq!(ask(&[]).await, "strangers");
    assert_ne!(ask(&[("authorization", &header)]).await, "strangers");
    // Fill all unauthenticated slots. This connection must survive, whether busy or idle.
    let mut others = Vec::new();
    for number in 0..200_u8 {
        others.push(server.reach([127, 0, 6, number / 2 + 1]).await);
    }
    tokio::time::sleep(short * 3).await;
    assert_ne!(ask(&[("authorization", &header)]).await, "strangers");
    server.stop().await;
}

/// A client's informers open one watch per kind, all on one connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_client_gets_the_authenticated_stream_limit() {
    let server = server().await;
    let header = enter(&server).await;
    let stream = TokioIo::new(server.connect(None).await.expect("connected"));
    let client = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
    let (sender, connection) = client.handshake(stream).await.expect("HTTP/2");
    tokio::spawn(connection);
    let ask = |token: Option<&str>, path: &str| {
        let mut request = http::Request::get(format!("https://localhost{path}"));
        if let Some(token) = token {
            request = request.header("authorization", token);
        }
        let mut sender = sender.clone();
        let request = request.body(Empty::<Bytes>::new()).expect("a request");
        async move { sender.send_request(request).await.expect("an answer") }
    };
    // The account has few permissions. Getting a 403 shows that the stream was accepted.
    let asked = (0..40).map(|_| ask(Some(&header), "/api/v1/namespaces?watch=true"));
    for answer in futures::future::join_all(asked).await {
        assert_eq!(answer.status(), 403);
    }
    let stranger = (0..40).map(|_| ask(None, "/livez"));
    for answer in futures::future::join_all(stranger).await {
        assert!([200, 429].contains(&answer.status().as_u16()));
    }
    server.stop().await;
}

/// Invalid tokens consume no more resources than anonymous requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_tokens_keep_anonymous_limits() {
    let server = server().await;
    let good = enter(&server).await;
    let mut bad = good.clone();
    bad.replace_range(bad.len() - 4.., "AAAA");
    let body = "x".repeat(50_000);
    for token in [bad.as_str(), "Bearer x", &format!("Bearer {}", "x".repeat(9000))] {
        for _ in 0..20 {
            let asked = request("POST", CONFIG_MAPS, &[("authorization", token)], &body);
            let answer = server.send(None, asked).await.expect("an answer");
            assert_eq!(answer.status(), 401);
            // A request holds its memory until its response is sent.
            let freed = async {
                while server.server.unauthenticated_memory_bytes() > 0 {
                    tokio::task::yield_now().await;
                }
            };
            tokio::time::timeout(DEADLINE, freed).await.expect("nothing is kept of it");
        }
    }
    let stream = TokioIo::new(server.connect(None).await.expect("connected"));
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(stream).await.expect("HTTP/1.1");
    tokio::spawn(connection);
    let asked = request("GET", "/livez", &[("authorization", &bad)], "");
    let refusal = sender.send_request(asked).await.expect("an answer");
    assert_eq!(refusal.status(), 401);
    refusal.into_body().collect().await.expect("a body");
    sender.ready().await.expect("the connection is there");
    let answer = sender.send_request(request("GET", THREAD, &[], "")).await.expect("an answer");
    let thread = answer.into_body().collect().await.expect("a body").to_bytes();
    assert_eq!(parsed(&String::from_utf8_lossy(&thread)), "strangers");
    server.stop().await;
}
