//! Tests of response formats other than plain JSON.

use std::io::Read as _;

use http_body_util::BodyExt as _;

use super::*;

const METADATA: (&str, &str) =
    ("accept", "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json");
const GZIP: (&str, &str) = ("accept-encoding", "gzip");

/// Sends a GET and returns the headers and raw body.
async fn raw(
    server: &TestServer,
    path: &str,
    headers: &[(&str, &str)],
) -> (hyper::HeaderMap, Bytes) {
    let answer = server.admin(request("GET", path, headers, "")).await;
    let (parts, body) = answer.into_parts();
    assert_eq!(parts.status, 200, "{path}");
    (parts.headers, body.collect().await.expect("a whole body").to_bytes())
}

fn unpacked(packed: &[u8]) -> String {
    let mut text = String::new();
    flate2::read::GzDecoder::new(packed).read_to_string(&mut text).expect("packed");
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_responses_are_gzipped_if_accepted() {
    let server = server().await;
    let half = "some text ".repeat(7 * 1024);
    for name in ["a", "b"] {
        let map = json!({"metadata": {"name": name}, "data": {"text": half}});
        server.create(CONFIG_MAPS, &map).await;
    }
    let (headers, plain) = raw(&server, CONFIG_MAPS, &[]).await;
    assert!(!headers.contains_key("content-encoding"));
    let (headers, packed) = raw(&server, CONFIG_MAPS, &[GZIP]).await;
    assert_eq!(
        (&headers["content-encoding"], &headers["vary"]),
        (&"gzip".parse().expect("a value"), &"Accept-Encoding".parse().expect("a value"))
    );
    assert!(packed.len() < plain.len() / 10, "{} of {}", packed.len(), plain.len());
    assert_eq!(parsed(&unpacked(&packed)), parsed(std::str::from_utf8(&plain).expect("text")));
    // A single object is small, and an OpenAPI document is large.
    for (path, is_packed) in [
        (&*format!("{CONFIG_MAPS}/a"), false),
        ("/openapi/v3/api/v1", true),
        ("/openapi/v2", true),
        ("/version", false),
    ] {
        let (headers, _) = raw(&server, path, &[GZIP]).await;
        assert_eq!(headers.contains_key("content-encoding"), is_packed, "{path}");
    }
    // Watch events are not delayed for compression.
    let watch = request("GET", &format!("{CONFIG_MAPS}?watch=1"), &[GZIP], "");
    let mut lines = Lines::of(server.admin(watch).await);
    assert_eq!(lines.next().await.expect("an event")["object"]["metadata"]["name"], "a");
    drop(lines);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn review_responses_have_no_table_form() {
    let server = server().await;
    let reviews = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let review = r#"{"spec": {"resourceAttributes": {"verb": "get", "resource": "pods"}}}"#;
    let table = ("accept", "application/json;as=Table;v=v1;g=meta.k8s.io");
    let (code, _, text) = server.call("POST", reviews, &[table], review).await;
    assert_eq!((code, &parsed(&text)["reason"]), (406, &json!("NotAcceptable")));
    let (code, _, text) = server.call("POST", reviews, &[TABLE], review).await;
    assert_eq!((code, &parsed(&text)["status"]["allowed"]), (201, &json!(true)));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_are_yaml_if_the_client_accepts_yaml() {
    let server = server().await;
    let yaml = [("accept", "application/yaml")];
    let (code, headers, text) = server.get(&format!("{CONFIG_MAPS}/nope"), &yaml).await;
    assert_eq!((code, headers["content-type"].to_str().ok()), (404, Some("application/yaml")));
    let status: Value = serde_saphyr::from_str(&text).expect("YAML");
    assert_eq!((&status["kind"], &status["code"]), (&json!("Status"), &json!(404)));
    let (_, _, text) = server.get("/apis", &yaml).await;
    let groups: Value = serde_saphyr::from_str(&text).expect("YAML");
    assert_eq!(groups["kind"], "APIGroupList");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_supports_metadata_only_and_table_output() {
    let server = server().await;
    server.create(CONFIG_MAPS, &json!({"metadata": {"name": "a"}, "data": {"b": "c"}})).await;
    let first = async |query: &str, header| {
        let watch = request("GET", &format!("{CONFIG_MAPS}?watch=1{query}"), &[header], "");
        Lines::of(server.admin(watch).await).next().await.expect("an event")["object"].clone()
    };
    let metadata = first("", METADATA).await;
    assert_eq!((&metadata["kind"], metadata.get("data")), (&json!("PartialObjectMetadata"), None));
    let row = first("&includeObject=Object", TABLE).await["rows"][0].clone();
    assert_eq!((&row["cells"][0], &row["object"]["data"]), (&json!("a"), &json!({"b": "c"})));
    assert_eq!(first("&includeObject=None", TABLE).await["rows"][0]["object"], Value::Null);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_works_over_a_websocket() {
    let server = server().await;
    server.create(CONFIG_MAPS, &json!({"metadata": {"name": "a"}})).await;
    let url = format!("wss://localhost{CONFIG_MAPS}?watch=true");
    let mut request = url.into_client_request().expect("a request");
    let protocol = "base64.binary.k8s.io".parse().expect("a header");
    request.headers_mut().insert("sec-websocket-protocol", protocol);
    let stream = server.connect(Some(server.pki.self_signed(true))).await.expect("connected");
    let (mut socket, _) = tokio_tungstenite::client_async(request, stream).await.expect("upgraded");
    let mut next = async || {
        let message = tokio::time::timeout(DEADLINE, socket.next()).await.expect("in time");
        message.expect("a message").expect("no error")
    };
    for name in ["a", "b"] {
        let event = parsed(next().await.to_text().expect("text"));
        assert_eq!(
            (&event["type"], &event["object"]["metadata"]["name"]),
            (&json!("ADDED"), &json!(name))
        );
        if name == "a" {
            server.create(CONFIG_MAPS, &json!({"metadata": {"name": "b"}})).await;
        }
    }
    // The watch closes when the server stops.
    tokio::join!(server.stop(), async { assert!(next().await.is_close()) });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openapi_v2_is_served_as_json_and_protobuf() {
    let server = server().await;
    let (headers, text) = raw(&server, "/openapi/v2", &[]).await;
    let document = parsed(std::str::from_utf8(&text).expect("text"));
    let patch = &document["paths"]["/api/v1/namespaces/{namespace}/pods/{name}"]["patch"];
    assert_eq!(patch["x-kubernetes-group-version-kind"]["kind"], "Pod");
    assert!(
        patch["parameters"].as_array().expect("a list").iter().any(|it| it["name"] == "dryRun")
    );
    assert_eq!(document["definitions"]["io.k8s.api.apps.v1.Deployment"]["type"], "object");
    let tag = headers["etag"].to_str().expect("text");
    assert_eq!(server.get("/openapi/v2", &[("if-none-match", tag)]).await.0, 304);

    let asked = ("accept", "application/com.github.proto-openapi.spec.v2@v1.0+protobuf");
    let (headers, message) = raw(&server, "/openapi/v2", &[asked]).await;
    assert_ne!(headers["etag"].to_str().expect("text"), tag);
    assert_eq!(
        headers["content-type"],
        "application/com.github.proto-openapi.spec.v2.v1.0+protobuf"
    );
    // Check the `swagger` field and one definition name.
    assert!(message.starts_with(b"\x0a\x032.0"));
    let name = b"io.k8s.api.apps.v1.Deployment";
    assert!(message.windows(name.len()).any(|part| part == name));
    assert_eq!(server.get("/openapi/v2", &[("accept", "text/html")]).await.0, 406);

    let (headers, _) = raw(&server, "/openapi/v3/api/v1", &[]).await;
    let tag = headers["etag"].to_str().expect("text");
    assert_eq!(server.get("/openapi/v3/api/v1", &[("if-none-match", tag)]).await.0, 304);
    server.stop().await;
}
