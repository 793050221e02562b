//! Tests of the webhook client: endpoint resolution, TLS verification and response limits.

use std::time::Duration;

use podium_api::webhook_client::{
    CallError, CallLimits, HttpsClient, ServerLocation, TlsOptions, WebhookClient as _,
    WebhookRequest, WebhookTarget,
};
use podium_tls::Proxy;
use tokio::io::{AsyncBufReadExt as _, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::webhook::{Webhook, WebhookReply};

const CALL_LIMITS: CallLimits = CallLimits { time: DEADLINE, response_bytes_max: 1024 * 1024 };

/// Fake pods backed by local ports. Connections to the pod named `dead` hang.
pub(super) struct LocalPods;

impl PodStreams for LocalPods {
    fn connect_to_pod_ip<'a>(
        &'a self,
        pod: &'a Value,
        port: u16,
    ) -> BoxFuture<'a, Result<Connection, Status>> {
        Box::pin(async move {
            if object::name(pod) == "dead" {
                std::future::pending::<()>().await;
            }
            let stream = TcpStream::connect(("127.0.0.1", port)).await;
            let (reader, writer) = stream.map_err(Status::internal)?.into_split();
            Ok(Connection { reader: Box::pin(reader), writer: Box::pin(writer) })
        })
    }
}

/// Creates a Service in `default` whose pods serve the webhook, and returns its `clientConfig`.
pub(super) async fn serve(server: &TestServer, hook: &Webhook, name: &str, pods: &[&str]) -> Value {
    const MERGE: (&str, &str) = ("content-type", "application/merge-patch+json");
    let service = json!({"metadata": {"name": name}, "spec": {"ports": [{"port": 443}]}});
    server.create("/api/v1/namespaces/default/services", &service).await;
    let mut endpoints = Vec::new();
    for (index, pod) in pods.iter().enumerate() {
        let (path, address) = ("/api/v1/namespaces/default/pods", format!("10.0.0.{}", index + 1));
        let spec = json!({"nodeName": pod, "containers": [{"name": "c", "image": "i"}]});
        server.create(path, &json!({"metadata": {"name": pod}, "spec": spec})).await;
        let status = json!({"status": {"podIP": address}}).to_string();
        server.call("PATCH", &format!("{path}/{pod}/status"), &[MERGE], &status).await;
        let target = json!({"kind": "Pod", "namespace": "default", "name": pod});
        endpoints.push(json!({"addresses": [address], "targetRef": target}));
    }
    let slice = json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4", "ports": [{"port": hook.port}], "endpoints": endpoints,
    });
    server.create("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", &slice).await;
    let service = json!({"namespace": "default", "name": name, "path": "/ask"});
    json!({"service": service, "caBundle": hook.client_config()["caBundle"]})
}

async fn post(server: &TestServer, callee: &WebhookTarget) -> Result<Value, String> {
    let answer =
        server.pipeline.external().webhook_client.post(callee, "7".into(), CALL_LIMITS).await;
    answer.map(|body| serde_json::from_slice(&body).expect("JSON")).map_err(|it| it.to_string())
}

fn assert_fails(answer: Result<Value, String>, why: &str) {
    assert!(answer.as_ref().is_err_and(|it| it.contains(why)), "{answer:?} for {why}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_is_verified_by_name_and_ca_bundle() {
    let (server, hook) = (server().await, Webhook::start(Value::clone).await);
    let callee = WebhookTarget::from_client_config(&hook.client_config());
    assert_eq!(post(&server, &callee).await, Ok(json!(7)));
    let stranger = Webhook::start(Value::clone).await.authority.clone().into_bytes();
    for (authorities, why) in
        [(stranger, "invalid peer"), (Vec::new(), "UnknownIssuer"), (b"no".to_vec(), "PEM")]
    {
        assert_fails(post(&server, &WebhookTarget { authorities, ..callee.clone() }).await, why);
    }
    let place = ServerLocation::Url(format!("https://localhost:{}", hook.port));
    let misnamed = WebhookTarget { location: place, ..callee.clone() };
    assert_fails(post(&server, &misnamed).await, "not valid for name");
    assert_eq!(hook.calls(), 1);
    let careless = TlsOptions { insecure_skip_verify: true, ..TlsOptions::default() };
    let webhook_client = &server.pipeline.external().webhook_client;
    assert!(webhook_client.connect(&misnamed, &careless, DEADLINE).await.is_ok());

    for (last_year, expected) in [(4000, None), (2001, Some("Expired"))] {
        let (mut params, key) = (Webhook::names(), rcgen::KeyPair::generate().expect("a key"));
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        let own = params.self_signed(&key).expect("a certificate");
        let hook = Webhook::with_certificate(&own, &key, own.pem(), Value::clone).await;
        let answer = post(&server, &WebhookTarget::from_client_config(&hook.client_config())).await;
        match expected {
            None => assert_eq!(answer, Ok(json!(7)), "it is its own authority"),
            Some(why) => assert_fails(answer, why),
        }
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_are_reused_and_closed_ones_replaced() {
    let (server, hook) = (server().await, Webhook::start(Value::clone).await);
    let callee = WebhookTarget::from_client_config(&hook.client_config());
    for _ in 0..5 {
        assert_eq!(post(&server, &callee).await, Ok(json!(7)));
    }
    assert_eq!(hook.connections(), 1);
    for _ in 0..5 {
        hook.hang_up();
        assert_eq!(post(&server, &callee).await, Ok(json!(7)));
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn response_has_time_and_size_limits_and_no_redirects() {
    let hook = Webhook::start(|body: &Value| match body.as_str() {
        Some("hang") => WebhookReply::Held(Value::Null),
        Some("flood") => WebhookReply::Flood(100 << 20),
        _ => WebhookReply::Raw(307, ""),
    });
    let (server, hook) = (server().await, hook.await);
    let (callee, short) =
        (WebhookTarget::from_client_config(&hook.client_config()), Duration::from_millis(100));
    for (body, time, error) in [
        ("\"hang\"", short, CallError::TooSlow(short)),
        ("\"flood\"", DEADLINE, CallError::TooLarge(CALL_LIMITS.response_bytes_max)),
        ("\"move\"", DEADLINE, CallError::Refused(307)),
    ] {
        let webhook_client = &server.pipeline.external().webhook_client;
        let answer =
            webhook_client.post(&callee, body.into(), CallLimits { time, ..CALL_LIMITS }).await;
        assert_eq!(answer, Err(error));
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_call_uses_a_responsive_ready_pod() {
    let (server, hook) =
        (TestServer::start(Arc::new(LocalPods)).await, Webhook::start(Value::clone).await);
    let callee =
        WebhookTarget::from_client_config(&serve(&server, &hook, "hook", &["dead", "alive"]).await);
    for _ in 0..2 {
        assert_eq!(post(&server, &callee).await, Ok(json!(7)));
        hook.hang_up();
    }
    let other =
        WebhookTarget::from_client_config(&serve(&server, &hook, "other", &["third"]).await);
    assert_fails(post(&server, &other).await, "not valid for name");

    assert_eq!(post(&server, &callee).await, Ok(json!(7)));
    let slice = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/hook";
    server.call("DELETE", slice, &[], "").await;
    assert_fails(post(&server, &callee).await, "no endpoints available for service \"hook\"");
    server.call("DELETE", "/api/v1/namespaces/default/services/hook", &[], "").await;
    assert_fails(post(&server, &callee).await, "service \"hook\" not found");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redirects_are_followed_on_request_and_only_to_https() {
    let (server, keys) = (server().await, Webhook::start(|_: &Value| json!(7)).await);
    for (scheme, follow_redirects, expected) in [
        ("https", true, Ok("7".into())),
        ("https", false, Err(CallError::Refused(302))),
        (
            "http",
            true,
            Err(CallError::Unreachable("'https' is the only allowed URL scheme".into())),
        ),
    ] {
        let target = format!("{scheme}://127.0.0.1:{}/keys", keys.port);
        let moved = Webhook::start(move |_: &Value| WebhookReply::Redirect(target.clone())).await;
        let mut callee = WebhookTarget::from_client_config(&moved.client_config());
        callee.authorities.extend(keys.authority.bytes());
        let call = WebhookRequest { follow_redirects, ..WebhookRequest::default() };
        let webhook_client = &server.pipeline.external().webhook_client;
        assert_eq!(webhook_client.send(&callee, call, CALL_LIMITS).await, expected);
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn url_uses_the_proxy_and_falls_back_to_direct() {
    // Linux connects this address to loopback, but unlike 127.0.0.1 it is not exempt from the proxy.
    const HOST: &str = "0.0.0.0";
    let own = rcgen::generate_simple_self_signed([HOST.to_owned()]).expect("a certificate");
    let start = |name: u8| {
        Webhook::with_certificate(&own.cert, &own.signing_key, own.cert.pem(), move |_: &Value| {
            json!(name)
        })
    };
    let (server, proxied, direct) = (server().await, start(1).await, start(2).await);
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let (address, target) =
        (listener.local_addr().expect("bound"), format!("{HOST}:{}", direct.port));
    let place = ServerLocation::Url(format!("https://{target}/"));
    let callee = WebhookTarget { location: place, authorities: own.cert.pem().into() };
    let upstream = ("127.0.0.1", proxied.port);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (mut client, mut head) = (BufReader::new(client), String::new());
            while client.read_line(&mut head).await.expect("a line") > 2 {}
            let is_allowed =
                head.starts_with(&format!("CONNECT {target} ")) && head.contains("Basic YTpi");
            let response = format!("HTTP/1.1 {} -\r\n\r\n", if is_allowed { 200 } else { 407 });
            tokio::io::copy(&mut response.as_bytes(), &mut client).await.expect("sent");
            if is_allowed {
                let mut upstream = TcpStream::connect(upstream).await.expect("connected");
                tokio::spawn(async move { copy_bidirectional(&mut client, &mut upstream).await });
            }
        }
    });
    for (login, except, expected) in [("a:b", "", "1"), ("a:wrong", "", "2"), ("a:b", HOST, "2")] {
        let proxy = Proxy::new(&format!("http://{login}@{address}"), &[except.to_owned()]);
        let https = HttpsClient::new(Arc::clone(server.pipeline.store())).with_proxy(proxy);
        assert_eq!(
            https.send(&callee, WebhookRequest::default(), CALL_LIMITS).await,
            Ok(expected.into())
        );
    }
    server.stop().await;
}
