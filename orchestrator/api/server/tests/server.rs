//! Tests of the API server over TLS, with an on-disk store.

use std::sync::Arc;

use bytes::Bytes;
use futures::SinkExt as _;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt as _};
use podium_api::Status;
use podium_api::streams::{
    Connection, ExecExit, ExecRequest, ExecSession, LogOptions, NoPodStreams, PodStreams,
};
use podium_types::object;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;

#[path = "support/cel.rs"]
#[allow(unreachable_pub, reason = "shared with other tests")]
mod cel;
#[path = "support/client.rs"]
#[allow(unreachable_pub, reason = "shared with others")]
mod client;
#[path = "support/extension.rs"]
#[allow(unreachable_pub, reason = "as its neighbours are")]
mod extension;
#[path = "support/pki.rs"]
#[allow(dead_code, unreachable_pub, reason = "shared with others")]
mod pki;
#[path = "support/webhook.rs"]
#[allow(dead_code, unreachable_pub, reason = "shared with others")]
mod webhook;
use client::{DEADLINE, Lines, TestServer, request};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const TABLE: (&str, &str) =
    ("accept", "application/json;as=Table;v=v1;g=meta.k8s.io,application/json");

#[path = "server/access.rs"]
mod access;
#[path = "server/aggregation.rs"]
mod aggregation;
#[path = "server/apply.rs"]
mod apply;
#[path = "server/audit.rs"]
mod audit;
#[path = "server/clients.rs"]
mod clients;
#[path = "server/conversion.rs"]
mod conversion;
#[path = "server/crds.rs"]
mod crds;
#[path = "server/dashboard.rs"]
mod dashboard;
#[path = "server/deleted_pod_logs.rs"]
mod deleted_pod_logs;
#[path = "server/diagnostics.rs"]
mod diagnostics;
#[path = "server/encodings.rs"]
mod encodings;
#[path = "server/extreme_values.rs"]
mod extreme_values;
#[path = "server/leaderless.rs"]
mod leaderless;
#[path = "server/lifecycle.rs"]
mod lifecycle;
#[path = "server/limits.rs"]
mod limits;
#[path = "server/long_requests.rs"]
mod long_requests;
#[path = "server/machines.rs"]
mod machines;
#[path = "server/namespace_isolation.rs"]
mod namespace_isolation;
#[path = "server/oidc.rs"]
mod oidc;
#[path = "server/panics.rs"]
mod panics;
#[path = "server/priority_and_fairness.rs"]
mod priority_and_fairness;
#[path = "server/prometheus.rs"]
mod prometheus;
#[path = "server/protobuf.rs"]
mod protobuf;
#[path = "server/proxy.rs"]
mod proxy;
#[path = "server/scheduler.rs"]
mod scheduler;
#[path = "server/schemas.rs"]
mod schemas;
#[path = "server/storage.rs"]
mod storage;
#[path = "server/tokens.rs"]
mod tokens;
#[path = "server/verbs.rs"]
mod verbs;
#[path = "server/webhook_client.rs"]
mod webhook_client;
#[path = "server/webhooks.rs"]
mod webhooks;
#[path = "server/websockets.rs"]
mod websockets;

async fn server() -> TestServer {
    TestServer::start(Arc::new(NoPodStreams)).await
}

fn parsed(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_certificate_determines_the_user() {
    let server = server().await;
    let list = || request("GET", "/api/v1/namespaces", &[], "");
    let code = async |identity| {
        server.send(identity, list()).await.map(|answer| answer.status().as_u16()).ok()
    };
    assert_eq!(code(Some(server.pki.self_signed(true))).await, Some(200));
    assert_eq!(code(None).await, Some(401));
    assert_eq!(code(Some(server.pki.identity("bob", &[]))).await, Some(403));
    assert_eq!(code(Some(server.pki.identity("root", &["system:masters"]))).await, Some(200));
    assert_eq!(code(Some(server.pki.identity("sly", &["podium:internal"]))).await, Some(403));
    assert_eq!(
        code(Some(server.pki.identity("system:node:n", &["system:nodes"]))).await,
        Some(200)
    );
    assert_eq!(code(Some(server.pki.self_signed(false))).await, None, "a stranger's certificate");
    let stranger = pki::Pki::new().identity("root", &["system:masters"]);
    assert_eq!(code(Some(stranger)).await, None, "another authority's certificate");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_endpoints_need_no_authentication() {
    let server = server().await;
    for (path, code) in [
        ("/livez", 200),
        ("/readyz", 200),
        ("/healthz", 200),
        ("/version", 200),
        ("/readyz/store", 401),
    ] {
        let answer = server.send(None, request("GET", path, &[], "")).await.expect("an answer");
        assert_eq!(answer.status(), code, "{path}");
    }
    assert_eq!(server.get("/readyz/store", &[]).await.0, 200);
    let (code, _, text) = server.get("/readyz?verbose", &[]).await;
    assert_eq!((code, text.contains("[+]store ok")), (200, true));
    let (_, _, version) = server.get("/version", &[]).await;
    assert_eq!(parsed(&version)["gitVersion"], "v1.37.0+podium");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn administrator_can_impersonate() {
    let server = server().await;
    let (code, _, text) = server.get(CONFIG_MAPS, &[("impersonate-user", "bob")]).await;
    assert_eq!(code, 403);
    assert!(text.contains(r#"User \"bob\" cannot list"#), "{text}");
    let bob = server.pki.identity("bob", &[]);
    let asked = request(
        "GET",
        CONFIG_MAPS,
        &[("impersonate-user", "admin"), ("impersonate-group", "system:masters")],
        "",
    );
    let answer = server.send(Some(bob), asked).await.expect("an answer");
    assert_eq!(answer.status(), 403);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discovery_is_served_in_both_formats() {
    let server = server().await;
    let aggregated = (
        "accept",
        "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json",
    );
    let (code, headers, text) = server.get("/apis", &[aggregated]).await;
    assert_eq!(code, 200);
    let form = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
    assert_eq!(headers["content-type"], form);
    let groups = parsed(&text);
    assert_eq!(groups["kind"], "APIGroupDiscoveryList");
    assert_eq!(groups["items"][0]["metadata"]["name"], "apps");
    let deployments = &groups["items"][0]["versions"][0]["resources"][2];
    assert_eq!(deployments["responseKind"]["kind"], "Deployment");
    assert_eq!(deployments["subresources"][0]["responseKind"]["group"], "autoscaling");
    let (code, _, _) = server
        .get("/apis", &[aggregated, ("if-none-match", headers["etag"].to_str().expect("text"))])
        .await;
    assert_eq!(code, 304);

    let (_, headers, text) = server.get("/api", &[]).await;
    assert_eq!(
        (headers["content-type"].to_str().ok(), &parsed(&text)["versions"]),
        (Some("application/json"), &json!(["v1"]))
    );
    let (_, _, text) = server.get("/apis/apps", &[]).await;
    assert_eq!(parsed(&text)["preferredVersion"]["groupVersion"], "apps/v1");
    let (_, _, text) = server.get("/api/v1", &[]).await;
    let list = parsed(&text);
    let eviction = list["resources"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|row| row["name"] == "pods/eviction")
        .expect("listed");
    assert_eq!(
        (&eviction["group"], &eviction["version"], &eviction["kind"]),
        (&json!("policy"), &json!("v1"), &json!("Eviction"))
    );
    let (code, headers, text) = server.get("/apis/foo/v1/x", &[]).await;
    assert_eq!((code, text.as_str()), (404, "404 page not found\n"));
    assert_eq!(headers["content-type"], "text/plain; charset=utf-8");
    let (code, _, text) = server.get("/api/v1/gadgets", &[]).await;
    assert_eq!(
        (code, &parsed(&text)["message"]),
        (404, &json!("the server could not find the requested resource"))
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openapi_enables_server_side_field_validation() {
    let server = server().await;
    let (_, _, index) = server.get("/openapi/v3", &[]).await;
    let index = parsed(&index);
    let url =
        index["paths"]["apis/apps/v1"]["serverRelativeURL"].as_str().expect("a URL").to_owned();
    let (code, _, text) = server.get(&url, &[]).await;
    assert_eq!(code, 200);
    let document = parsed(&text);
    let patch =
        &document["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
    assert_eq!(patch["x-kubernetes-group-version-kind"]["kind"], "Deployment");
    let parameters = patch["parameters"].as_array().expect("parameters");
    assert!(parameters.iter().any(|parameter| parameter["name"] == "fieldValidation"));
    let languages = &patch["requestBody"]["content"];
    assert!(languages.get("application/strategic-merge-patch+json").is_none());
    assert!(languages.get("application/apply-patch+yaml").is_some());
    assert!(
        document["components"]["schemas"]["io.k8s.api.apps.v1.Deployment"]["properties"]["spec"]
            .is_object()
    );
    let (code, headers, _) = server.get("/openapi/v3/apis/apps/v1?hash=old", &[]).await;
    assert_eq!((code, headers["location"].to_str().ok()), (301, Some(url.as_str())));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bodies_use_the_negotiated_media_types() {
    let server = server().await;
    let map = json!({"metadata": {"name": "c"}, "data": {"a": "yes"}});
    // No content type: JSON.
    let made = server.create(CONFIG_MAPS, &map).await;
    assert_eq!(made["kind"], "ConfigMap");
    let yaml = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: 'y'}\ndata: {a: 'yes'}\n";
    let (code, _, text) =
        server.call("POST", CONFIG_MAPS, &[("content-type", "application/yaml")], yaml).await;
    assert_eq!((code, &parsed(&text)["data"]["a"]), (201, &json!("yes")));
    let cbor = ("content-type", "application/cbor");
    let (code, _, text) = server.call("POST", CONFIG_MAPS, &[cbor], "\u{7f}").await;
    assert_eq!(code, 415);
    assert_eq!(
        parsed(&text)["message"],
        "the body of the request was in an unknown format - accepted media types include: application/json, application/yaml, application/vnd.kubernetes.protobuf"
    );
    let one = format!("{CONFIG_MAPS}/c");
    let (code, headers, text) = server.get(&one, &[("accept", "application/yaml")]).await;
    assert_eq!((code, headers["content-type"].to_str().ok()), (200, Some("application/yaml")));
    let read: Value = serde_saphyr::from_str(&text).expect("YAML");
    assert_eq!(read["data"], json!({"a": "yes"}));
    let (code, _, text) = server.get(&one, &[("accept", "application/cbor")]).await;
    assert_eq!((code, &parsed(&text)["reason"]), (406, &json!("NotAcceptable")));
    let metadata = ("accept", "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1");
    let (_, _, text) = server.get(CONFIG_MAPS, &[metadata]).await;
    let list = parsed(&text);
    assert_eq!(list["kind"], "PartialObjectMetadataList");
    assert!(list["items"][0].get("data").is_none());
    server.stop().await;
}

/// kube-state-metrics' `--object-limit` depends on this. The differential test runs without a watch cache.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_at_resource_version_0_ignores_its_limit() {
    let server = server().await;
    let list = async |query: &str| {
        let (_, _, text) = server.get(&format!("/api/v1/namespaces?{query}"), &[]).await;
        let list = parsed(&text);
        let token = list["metadata"]["continue"].as_str().map(str::to_owned);
        (list["items"].as_array().unwrap().len(), token)
    };
    let (total, _) = list("").await;
    assert!(total > 2);
    assert_eq!(list("limit=1&resourceVersion=0").await, (total, None));
    let (count, token) = list("limit=1").await;
    assert_eq!(count, 1);
    let (count, _) = list(&format!("limit=1&resourceVersion=0&continue={}", token.unwrap())).await;
    assert_eq!(count, 1);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn table_output_has_display_rows() {
    let server = server().await;
    let (_, _, text) = server.get("/api/v1/namespaces?limit=2", &[TABLE]).await;
    let table = parsed(&text);
    assert_eq!((&table["kind"], &table["apiVersion"]), (&json!("Table"), &json!("meta.k8s.io/v1")));
    let columns: Vec<&Value> = table["columnDefinitions"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|column| &column["name"])
        .collect();
    assert_eq!(columns, ["Name", "Status", "Age"]);
    assert_eq!(table["rows"][0]["cells"][0], "default");
    assert_eq!(table["rows"][0]["object"]["kind"], "PartialObjectMetadata");
    assert_eq!(table["metadata"]["remainingItemCount"], 2);
    let (_, _, text) =
        server.get("/api/v1/namespaces/default?includeObject=Object", &[TABLE]).await;
    assert_eq!(parsed(&text)["rows"][0]["object"]["status"]["phase"], "Active");
    let (_, _, text) = server.get("/api/v1/namespaces?includeObject=None", &[TABLE]).await;
    assert_eq!(parsed(&text)["rows"][0]["object"], Value::Null);
    let (_, _, text) = server.get(CONFIG_MAPS, &[]).await;
    assert_eq!(parsed(&text)["items"], json!([]));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_field_warnings_are_returned_in_warning_headers() {
    let server = server().await;
    let odd = r#"{"metadata": {"name": "c"}, "dta": {}}"#;
    let (code, headers, _) = server.call("POST", CONFIG_MAPS, &[], odd).await;
    assert_eq!(
        (code, headers["warning"].to_str().ok()),
        (201, Some(r#"299 - "unknown field \"dta\"""#))
    );
    let strict = format!("{CONFIG_MAPS}?fieldValidation=Strict");
    let (code, _, text) = server.call("POST", &strict, &[], odd).await;
    assert_eq!(code, 400);
    assert!(text.contains("strict decoding error: unknown field"), "{text}");
    let (code, _, _) =
        server.call("POST", &format!("{CONFIG_MAPS}?fieldValidation=Maybe"), &[], odd).await;
    assert_eq!(code, 422);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verbs_are_routed_by_path() {
    let server = server().await;
    server
        .create(CONFIG_MAPS, &json!({"metadata": {"name": "c"}, "data": {"a": "1", "b": "2"}}))
        .await;
    let one = format!("{CONFIG_MAPS}/c");
    let merge = ("content-type", "application/merge-patch+json");
    let (code, _, text) = server.call("PATCH", &one, &[merge], r#"{"data": {"a": null}}"#).await;
    assert_eq!((code, &parsed(&text)["data"]), (200, &json!({"b": "2"})));
    let json_patch = ("content-type", "application/json-patch+json");
    let (code, _, _) = server
        .call("PATCH", &one, &[json_patch], r#"[{"op": "add", "path": "/data/c", "value": "3"}]"#)
        .await;
    assert_eq!(code, 200);
    let (code, _, text) = server.call("PATCH", &one, &[merge], "[]").await;
    assert_eq!((code, &parsed(&text)["reason"]), (400, &json!("BadRequest")));
    for (method, path) in [
        ("POST", one.as_str()),
        ("PUT", CONFIG_MAPS),
        ("POST", "/api/v1/configmaps"),
        ("DELETE", "/api/v1/configmaps"),
        ("POST", "/version"),
        ("DELETE", "/api/v1/namespaces"),
    ] {
        let (code, _, _) = server.call(method, path, &[], r#"{"metadata": {"name": "c"}}"#).await;
        assert_eq!(code, 405, "{method} {path}");
    }
    let (code, _, text) = server
        .call(
            "DELETE",
            &one,
            &[],
            r#"{"propagationPolicy": "Background", "preconditions": {"uid": "x"}}"#,
        )
        .await;
    assert_eq!((code, &parsed(&text)["reason"]), (409, &json!("Conflict")));
    let (code, _, text) =
        server.call("DELETE", &format!("{one}?gracePeriodSeconds=0"), &[], "").await;
    assert_eq!((code, &parsed(&text)["status"]), (200, &json!("Success")));
    let (code, _, _) = server.get(&one, &[]).await;
    assert_eq!(code, 404);
    let huge =
        format!(r#"{{"metadata": {{"name": "h"}}, "data": {{"a": "{}"}}}}"#, "x".repeat(4 << 20));
    let (code, _, text) = server.call("POST", CONFIG_MAPS, &[], &huge).await;
    assert_eq!((code, &parsed(&text)["reason"]), (413, &json!("RequestEntityTooLarge")));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_streams_until_its_timeout() {
    let server = server().await;
    let path = format!(
        "{CONFIG_MAPS}?watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true&timeoutSeconds=2"
    );
    server.create(CONFIG_MAPS, &json!({"metadata": {"name": "a"}})).await;
    let mut lines = Lines::of(server.admin(request("GET", &path, &[], "")).await);
    let first = lines.next().await.expect("an event");
    assert_eq!(
        (&first["type"], &first["object"]["metadata"]["name"]),
        (&json!("ADDED"), &json!("a"))
    );
    let end = lines.next().await.expect("an event");
    assert_eq!(end["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");
    let made = server.create(CONFIG_MAPS, &json!({"metadata": {"name": "b"}})).await;
    let event = lines.next().await.expect("an event");
    assert_eq!((&event["type"], &event["object"]), (&json!("ADDED"), &made));
    let last = lines.next().await.expect("a bookmark at the end");
    assert_eq!(last["type"], "BOOKMARK");
    assert_eq!(last["object"]["metadata"]["resourceVersion"], made["metadata"]["resourceVersion"]);
    assert_eq!(lines.next().await, None);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn table_watch_sends_column_definitions_only_in_its_first_event() {
    let server = server().await;
    server.create(CONFIG_MAPS, &json!({"metadata": {"name": "a"}})).await;
    let mut lines = Lines::of(
        server.admin(request("GET", &format!("{CONFIG_MAPS}?watch=true"), &[TABLE], "")).await,
    );
    let first = lines.next().await.expect("an event");
    assert_eq!(first["object"]["kind"], "Table");
    assert_eq!(first["object"]["columnDefinitions"][0]["name"], "Name");
    server.create(CONFIG_MAPS, &json!({"metadata": {"name": "b"}})).await;
    let second = lines.next().await.expect("an event");
    assert_eq!(second["object"].get("columnDefinitions"), Some(&Value::Null));
    assert_eq!(second["object"]["rows"][0]["cells"][0], "b");
    drop(lines);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_end_when_the_server_closes() {
    let server = server().await;
    let mut lines =
        Lines::of(server.admin(request("GET", "/api/v1/namespaces?watch=true", &[], "")).await);
    assert!(lines.next().await.is_some());
    tokio::time::timeout(DEADLINE, server.stop()).await.expect("closes in time");
    while lines.next().await.is_some() {}
}

/// Fake containers: `echo` echoes stdin, `fail` exits with 7, and other commands fail to start.
struct FakePodStreams;

impl PodStreams for FakePodStreams {
    fn logs<'a>(
        &'a self,
        _: &'a Value,
        options: LogOptions,
    ) -> BoxFuture<'a, Result<BoxStream<'static, std::io::Result<Bytes>>, Status>> {
        if let Some(faulty) = panics::inject(&options) {
            return Box::pin(async { Ok(faulty) });
        }
        let said = format!("{options:?}\n");
        Box::pin(async move {
            let first = stream::iter([Ok(Bytes::from(said))]);
            Ok(if options.follow { first.chain(stream::pending()).boxed() } else { first.boxed() })
        })
    }

    fn exec<'a>(
        &'a self,
        _: &'a Value,
        request: ExecRequest,
    ) -> BoxFuture<'a, Result<ExecSession, Status>> {
        Box::pin(async move {
            let (stdin, mut input) = tokio::io::duplex(64);
            let (stdout, mut output) = tokio::io::duplex(64);
            let exit = match request.command[0].as_str() {
                "echo" => ExecExit::Code(0),
                "fail" => ExecExit::Code(7),
                other => return Err(Status::bad_request(format!("{other}: not found"))),
            };
            let program = tokio::spawn(async move {
                let mut bytes = Vec::new();
                if request.stdin {
                    input.read_to_end(&mut bytes).await.expect("input");
                }
                output.write_all(&bytes).await.expect("output");
                exit
            });
            Ok(ExecSession {
                stdin: Some(Box::pin(stdin)),
                stdout: Some(Box::pin(stdout)),
                stderr: None,
                resize: None,
                exit: Box::pin(async move { program.await.expect("no panic") }),
            })
        })
    }

    fn attach<'a>(
        &'a self,
        pod: &'a Value,
        request: ExecRequest,
    ) -> BoxFuture<'a, Result<ExecSession, Status>> {
        self.exec(pod, ExecRequest { command: vec!["echo".to_owned()], ..request })
    }

    fn connect<'a>(&'a self, _: &'a Value, port: u16) -> BoxFuture<'a, Result<Connection, Status>> {
        Box::pin(async move {
            if port != 80 {
                return Err(Status::bad_request("connection refused"));
            }
            let (ours, theirs) = tokio::io::duplex(64);
            tokio::spawn(async move {
                let (mut hears, mut says) = tokio::io::split(theirs);
                tokio::io::copy(&mut hears, &mut says).await.expect("repeated");
                says.shutdown().await.expect("ended");
            });
            let (reader, writer) = tokio::io::split(ours);
            Ok(Connection { reader: Box::pin(reader), writer: Box::pin(writer) })
        })
    }

    fn connect_to_pod_ip<'a>(
        &'a self,
        pod: &'a Value,
        port: u16,
    ) -> BoxFuture<'a, Result<Connection, Status>> {
        NoPodStreams.connect_to_pod_ip(pod, port)
    }
}

async fn with_pod() -> TestServer {
    let server = TestServer::start(Arc::new(FakePodStreams)).await;
    create_pod(&server).await;
    server
}

async fn create_pod(server: &TestServer) {
    let pod = json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i"}]}});
    server.create("/api/v1/namespaces/default/pods", &pod).await;
}

/// Runs a command and returns each channel's output and the close code.
async fn run(
    server: &TestServer,
    query: &str,
    protocol: &str,
    input: &[&[u8]],
) -> (Vec<u8>, Value, Option<u16>) {
    let url = format!("wss://localhost/api/v1/namespaces/default/pods/p/exec?{query}");
    let mut request = url.into_client_request().expect("a request");
    request.headers_mut().insert("sec-websocket-protocol", protocol.parse().expect("a header"));
    let stream = server.connect(Some(server.pki.self_signed(true))).await.expect("connected");
    let (mut socket, answer) =
        tokio_tungstenite::client_async(request, stream).await.expect("upgraded");
    assert_eq!(
        answer.headers()["sec-websocket-protocol"],
        protocol.split(',').next().expect("one")
    );
    for piece in input {
        socket.send(Message::Binary(piece.to_vec().into())).await.expect("sent");
    }
    let (mut output, mut ending, mut code) = (Vec::new(), Value::Null, None);
    while let Some(message) = tokio::time::timeout(DEADLINE, socket.next()).await.expect("in time")
    {
        match message {
            Ok(Message::Binary(bytes)) if bytes[0] == 1 => output.extend_from_slice(&bytes[1..]),
            Ok(Message::Binary(bytes)) if bytes[0] == 3 => {
                ending = serde_json::from_slice(&bytes[1..]).expect("a status");
            }
            Ok(Message::Close(frame)) => code = frame.map(|frame| frame.code.into()),
            Ok(other) => panic!("unexpected {other:?}"),
            Err(_) => break,
        }
    }
    (output, ending, code)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_relays_stdin_and_stdout() {
    let server = with_pod().await;
    let big = [&[0_u8][..], &vec![b'x'; 100_000]].concat();
    let input: [&[u8]; 4] = [b"\0hello ", &[4, b'{', b'}'], &big, &[255, 0]];
    let query = "command=echo&stdin=true&stdout=true";
    let (output, ending, close) =
        run(&server, query, "v5.channel.k8s.io,v4.channel.k8s.io", &input).await;
    assert_eq!((output.len(), &output[..6]), (100_006, &b"hello "[..]));
    assert_eq!(ending, json!({"metadata": {}, "status": "Success"}));
    assert_eq!(close, Some(1000));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_reports_the_exit_code() {
    let server = with_pod().await;
    let (_, ending, _) = run(&server, "command=fail&stdout=true", "v4.channel.k8s.io", &[]).await;
    assert_eq!(
        (&ending["status"], &ending["reason"]),
        (&json!("Failure"), &json!("NonZeroExitCode"))
    );
    assert_eq!(ending["details"]["causes"][0], json!({"reason": "ExitCode", "message": "7"}));
    let (_, ending, _) =
        run(&server, "command=nothing&stdout=true", "v5.channel.k8s.io", &[]).await;
    assert_eq!(
        (&ending["status"], &ending["message"]),
        (&json!("Failure"), &json!("nothing: not found"))
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_streams_report_a_reason() {
    let server = with_pod().await;
    let pod = "/api/v1/namespaces/default/pods/p";
    for (path, code, message) in [
        (
            format!("{pod}/exec?command=a&stdout=1&container=x"),
            400,
            "container x is not valid for pod p",
        ),
        (
            format!("{pod}/exec?stdout=1"),
            400,
            "you must specify at least 1 command for the container",
        ),
        (format!("{pod}/exec?command=a&stdout=1"), 400, "Upgrade request required"),
        (format!("{pod}x/log"), 404, "pods \"px\" not found"),
        (
            format!("{pod}/log?sinceSeconds=0"),
            422,
            "PodLogOptions \"\" is invalid: sinceSeconds: Invalid value: 0: must be greater than 0",
        ),
        (
            format!("{pod}/log?tailLines=x"),
            400,
            "invalid value for query parameter tailLines: \"x\" is not a number",
        ),
    ] {
        let (found, _, text) = server.get(&path, &[]).await;
        assert_eq!((found, &parsed(&text)["message"]), (code, &json!(message)), "{path}");
    }
    let spdy = [("upgrade", "SPDY/3.1"), ("connection", "upgrade")];
    let (code, _, text) =
        server.call("POST", &format!("{pod}/exec?command=a&stdout=1"), &spdy, "").await;
    assert_eq!(code, 400);
    assert!(text.contains("none of the stream protocols"), "{text}");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_options_are_passed_to_the_node() {
    let server = with_pod().await;
    let log = "/api/v1/namespaces/default/pods/p/log";
    let (code, headers, text) = server.get(&format!("{log}?tailLines=3&timestamps=true&previous=true&limitBytes=9&sinceTime=2026-11-21T10:00:00Z"), &[]).await;
    assert_eq!(
        (code, headers["content-type"].to_str().ok()),
        (200, Some("text/plain; charset=utf-8"))
    );
    let wanted = LogOptions {
        container: "c".to_owned(),
        follow: false,
        previous: true,
        since: "2026-11-21T10:00:00Z".parse().ok(),
        tail_lines: Some(3),
        timestamps: true,
        limit_bytes: Some(9),
        output: None,
    };
    assert_eq!(text, format!("{wanted:?}\n"));
    let follow = server.admin(request("GET", &format!("{log}?follow=true"), &[], "")).await;
    let mut body = follow.into_body();
    let first =
        http_body_util::BodyExt::frame(&mut body).await.expect("a piece").expect("no error");
    assert!(first.data_ref().is_some_and(|bytes| bytes.starts_with(b"LogOptions")));
    tokio::time::timeout(DEADLINE, server.stop()).await.expect("closes in time");
}
