//! Tests of the pod, Service and node proxy.

use std::convert::Infallible;

use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio_rustls::{TlsAcceptor, rustls::ServerConfig};

use super::*;

const PODS: &str = "/api/v1/namespaces/default/pods";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const NODES: &str = "/api/v1/nodes";

/// Fake pods with HTTP on port 80, HTTPS on 443 and a WebSocket echo on 81. Other ports are closed.
struct FakeBackends(Arc<ServerConfig>);

impl PodStreams for FakeBackends {
    fn logs<'a>(
        &'a self,
        pod: &'a Value,
        options: LogOptions,
    ) -> BoxFuture<'a, Result<BoxStream<'static, std::io::Result<Bytes>>, Status>> {
        FakePodStreams.logs(pod, options)
    }

    fn connect_to_pod_ip<'a>(
        &'a self,
        pod: &'a Value,
        port: u16,
    ) -> BoxFuture<'a, Result<Connection, Status>> {
        let name = podium_types::object::name(pod).to_owned();
        Box::pin(async move {
            let (ours, theirs) = tokio::io::duplex(1024);
            match port {
                80 => drop(tokio::spawn(serve(name, theirs))),
                81 => drop(tokio::spawn(repeat(theirs))),
                443 => {
                    let acceptor = TlsAcceptor::from(Arc::clone(&self.0));
                    tokio::spawn(async move {
                        serve(name, acceptor.accept(theirs).await.expect("TLS")).await;
                    });
                }
                _ => return Err(Status::bad_request("connection refused")),
            }
            let (reader, writer) = tokio::io::split(ours);
            Ok(Connection { reader: Box::pin(reader), writer: Box::pin(writer) })
        })
    }
}

async fn serve(pod: String, stream: impl AsyncRead + AsyncWrite + Unpin) {
    let site = service_fn(|request| page(pod.clone(), request));
    let served = hyper::server::conn::http1::Builder::new();
    // The client may disconnect once it has its response.
    let _ = served.serve_connection(TokioIo::new(stream), site).await;
}

/// `/page` and `/moved` serve browser content. Other paths echo the request.
async fn page(
    pod: String,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (parts, body) = request.into_parts();
    let body = body.collect().await.expect("a whole body").to_bytes();
    let headers: Vec<String> = parts
        .headers
        .iter()
        .map(|(name, value)| format!("{name}: {}", value.to_str().expect("text")))
        .collect();
    let answer = Response::builder().header("access-control-allow-origin", "*");
    let (answer, text) = match parts.uri.path() {
        "/page" => (
            answer.header("content-type", "text/html; charset=utf-8"),
            r#"<a href="/rewriteme">test</a>"#.to_owned(),
        ),
        "/moved" => {
            (answer.status(302).header("location", "http://localhost/new?a"), String::new())
        }
        path => {
            let query = parts.uri.query().unwrap_or_default();
            let said = format!("{pod} {} {path}?{query}\n{}\n", parts.method, headers.join("\n"));
            (answer, said + std::str::from_utf8(&body).expect("text"))
        }
    };
    Ok(answer.body(Full::new(text.into())).expect("an answer"))
}

async fn repeat(stream: DuplexStream) {
    let mut socket = tokio_tungstenite::accept_async(stream).await.expect("a WebSocket");
    while let Some(Ok(message)) = socket.next().await {
        if !message.is_close() {
            socket.send(message).await.expect("sent");
        }
    }
}

async fn sites() -> TestServer {
    let server =
        TestServer::start(Arc::new(FakeBackends(Arc::new(pki::Pki::new().server_config())))).await;
    let spec = json!({"nodeName": "n", "containers": [{"name": "c", "image": "i", "ports": [{"containerPort": 80}]}]});
    for (name, address) in [("p", "10.244.0.7"), ("q", "10.244.0.8")] {
        let pod = json!({"metadata": {"name": name}, "spec": spec});
        let mut pod = server.create(PODS, &pod).await;
        pod["status"]["podIPs"] = json!([{"ip": address}]);
        pod["status"]["podIP"] = json!(address);
        let path = format!("{PODS}/{name}/status");
        let (code, _, text) = server.call("PUT", &path, &[], &pod.to_string()).await;
        assert_eq!(code, 200, "{text}");
    }
    server
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_receives_the_request_unchanged() {
    let server = sites().await;
    let headers = [
        ("authorization", "Bearer of secrets"),
        ("connection", "x-hop"),
        ("x-hop", "1"),
        ("x-own", "2"),
    ];
    let path = format!("{PODS}/p/proxy/a%2Fb//../c/?d=%20&e");
    let (code, answer, text) = server.call("POST", &path, &headers, "hello").await;
    assert_eq!(code, 200, "{text}");
    assert!(!answer.contains_key("access-control-allow-origin"), "{answer:?}");
    let mut lines: Vec<&str> = text.lines().collect();
    assert_eq!((lines.remove(0), lines.pop()), ("p POST /a%2Fb//../c/?d=%20&e", Some("hello")));
    lines.sort_unstable();
    let uri = format!("x-forwarded-uri: {PODS}/p/proxy/a%2Fb//../c/");
    let expected =
        ["content-length: 5", "host: localhost", "x-forwarded-for: 127.0.0.1", &uri, "x-own: 2"];
    assert_eq!(lines, expected);
    for method in ["GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"] {
        let (code, _, text) = server.call(method, &format!("{PODS}/p:80/proxy/"), &[], "").await;
        assert_eq!((code, text.lines().next()), (200, Some(&*format!("p {method} /?"))));
    }
    assert_eq!(server.call("HEAD", &format!("{PODS}/p/proxy/"), &[], "").await.0, 200);
    assert_eq!(server.call("TRACE", &format!("{PODS}/p/proxy/"), &[], "").await.0, 405);
    let (code, _, text) = server.get(&format!("{PODS}/https:p:443/proxy/x"), &[]).await;
    assert_eq!((code, text.lines().next()), (200, Some("p GET /x?")));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_content_is_sandboxed_from_the_api_origin() {
    let server = sites().await;
    let (path, typed) = (format!("{PODS}/p/proxy/page"), ("sec-fetch-site", "none"));
    let (code, headers, _) = server.get(&path, &[typed]).await;
    assert_eq!((code, headers["content-security-policy"].as_bytes()), (200, &b"sandbox"[..]));
    let (code, headers, _) = server.get(&path, &[typed, ("x-forwarded-for", "127.0.0.1")]).await;
    assert_eq!((code, headers.get("content-security-policy")), (200, None), "by `kubectl proxy`");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_links_are_rewritten_through_the_proxy() {
    let server = sites().await;
    let proxy = format!("{PODS}/http:p:80/proxy");
    let (code, headers, _) = server.get(&format!("{proxy}?a=b"), &[]).await;
    let location =
        |headers: &hyper::HeaderMap| headers["location"].to_str().expect("text").to_owned();
    assert_eq!((code, location(&headers)), (301, format!("{proxy}/?a=b")));
    let (_, _, text) = server.get(&format!("{proxy}/page"), &[]).await;
    assert_eq!(text, format!(r#"<a href="{proxy}/rewriteme">test</a>"#));
    let (code, headers, _) = server.get(&format!("{proxy}/moved"), &[]).await;
    assert_eq!((code, location(&headers)), (302, format!("{proxy}/new?a")));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn websocket_to_a_pod_works_through_the_proxy() {
    let server = sites().await;
    let request = format!("wss://localhost{PODS}/p:81/proxy/echo").into_client_request();
    let stream = server.connect(Some(server.pki.self_signed(true))).await.expect("connected");
    let opened = tokio_tungstenite::client_async(request.expect("a request"), stream).await;
    let (mut socket, _) = opened.expect("upgraded");
    for word in ["one", "two"] {
        socket.send(Message::text(word)).await.expect("sent");
        let heard = tokio::time::timeout(DEADLINE, socket.next()).await.expect("in time");
        assert_eq!(heard.expect("a message").expect("no error"), Message::text(word));
    }
    drop(socket);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_proxy_uses_only_ready_pods() {
    let server = sites().await;
    let ports = json!([{"name": "web", "port": 8080, "targetPort": 80}, {"name": "tls", "port": 8443, "targetPort": 443}]);
    server.create(SERVICES, &json!({"metadata": {"name": "s"}, "spec": {"ports": ports}})).await;
    let get = async |name: &str| {
        let (code, _, text) = server.get(&format!("{SERVICES}/{name}/proxy/x"), &[]).await;
        (code, text)
    };
    let refusal = async |name| {
        let (code, text) = get(name).await;
        (code, parsed(&text)["message"].as_str().expect("a message").to_owned())
    };
    let none = || (503, "no endpoints available for service \"s\"".to_owned());
    assert_eq!(refusal("s:web").await, none());
    let endpoint = |address: &str, pod: &str, ready: bool| {
        json!({
            "addresses": [address], "conditions": {"ready": ready},
            "targetRef": {"kind": "Pod", "namespace": "default", "name": pod},
        })
    };
    let slice = |name: &str, endpoints: Vec<Value>| {
        json!({
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": "s"}}, "addressType": "IPv4",
            "ports": [{"name": "web", "port": 80}, {"name": "tls", "port": 443}], "endpoints": endpoints,
        })
    };
    let slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    // Endpoints that are not ready, have the wrong address, or are not pods.
    let elsewhere = json!({"addresses": ["192.0.2.1"]});
    let wrong =
        vec![endpoint("10.244.0.7", "p", false), endpoint("10.96.0.1", "p", true), elsewhere];
    server.create(slices, &slice("wrong", wrong)).await;
    assert_eq!(refusal("s:web").await, none());
    server.create(slices, &slice("right", vec![endpoint("10.244.0.8", "q", true)])).await;
    for name in ["s:web", "s:8080", "http:s:web", "https:s:tls", "https:s:8443"] {
        let (code, text) = get(name).await;
        assert_eq!((code, text.lines().next()), (200, Some("q GET /x?")), "{name}: {text}");
    }
    assert_eq!(refusal("s:nope").await, none());
    let missing = "no service port 80 found for service \"s\"".to_owned();
    assert_eq!(refusal("s:80").await, (503, missing));
    assert_eq!(refusal("t").await.0, 404);
    assert_eq!(
        refusal("ftp:s:web").await,
        (400, "invalid service request \"ftp:s:web\"".to_owned())
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forbidden_or_unreachable_pod_reports_the_reason() {
    let server = sites().await;
    for (path, expected, message) in [
        ("p:82/proxy/", 503, "error trying to reach service: connection refused"),
        ("p:http/proxy/", 400, "\"http\" is not a port number"),
        ("nope/proxy/", 404, "pods \"nope\" not found"),
    ] {
        let (code, _, text) = server.get(&format!("{PODS}/{path}"), &[]).await;
        assert_eq!((code, &parsed(&text)["message"]), (expected, &json!(message)), "{path}");
    }
    let delete = request("DELETE", &format!("{PODS}/http:p:80/proxy/"), &[], "");
    let answer = server.send(Some(server.pki.identity("bob", &[])), delete).await;
    let answer = answer.expect("an answer");
    assert_eq!(answer.status(), 403);
    let text = answer.into_body().collect().await.expect("a body").to_bytes();
    let text = String::from_utf8(text.to_vec()).expect("text");
    let why =
        r#"pods \"http:p:80\" is forbidden: User \"bob\" cannot delete resource \"pods/proxy\""#;
    assert!(text.contains(why), "{text}");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_proxy_serves_the_supported_kubelet_endpoints() {
    let server = sites().await;
    server.create(NODES, &json!({"metadata": {"name": "n"}})).await;
    server.create(NODES, &json!({"metadata": {"name": "m"}})).await;
    let get = async |path: &str| {
        let (code, _, text) = server.get(&format!("{NODES}/{path}"), &[]).await;
        (code, text)
    };
    let names = |text: &str| {
        let items = parsed(text)["items"].as_array().expect("items").clone();
        items.iter().map(|pod| pod["metadata"]["name"].clone()).collect::<Vec<_>>()
    };
    assert_eq!(names(&get("n/proxy/pods").await.1), ["p", "q"]);
    assert_eq!(names(&get("https:m:10250/proxy/pods").await.1), [Value::Null; 0]);
    let (code, log) = get("n/proxy/containerLogs/default/p/c?tailLines=7").await;
    assert_eq!((code, log.contains("tail_lines: Some(7)")), (200, true), "{log}");
    assert!(get("n:10250/proxy/logs/").await.1.contains("machine.log"));
    for (path, expected) in [
        ("m/proxy/containerLogs/default/p/c", 404),
        ("n/proxy/healthz", 503),
        ("n/proxy/run/default/p/c", 404),
        ("n:22/proxy/", 400),
        ("o/proxy/pods", 404),
    ] {
        assert_eq!(get(path).await.0, expected, "{path}");
    }
    let (code, _, _) = server.call("POST", &format!("{NODES}/n/proxy/pods"), &[], "").await;
    assert_eq!(code, 405);
    server.server.set_machine_streams(Arc::new(machines::Machines::default()));
    assert_eq!(get("n/proxy/healthz").await, (200, "ok".to_owned()));
    assert!(get("n/proxy/logs/machine.log?boot=-1").await.1.starts_with("n BootLog { boot: -1"));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kubelet_port_authorizes_each_path_for_its_node() {
    let server = sites().await;
    server.create(NODES, &json!({"metadata": {"name": "n"}})).await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let rule = json!({"apiGroups": [""], "resources": ["nodes/pods"], "resourceNames": ["n"], "verbs": ["get"]});
    server
        .create(
            &format!("{rbac}/clusterroles"),
            &json!({"metadata": {"name": "r"}, "rules": [rule]}),
        )
        .await;
    let binding = json!({
        "metadata": {"name": "r"}, "roleRef": {"kind": "ClusterRole", "name": "r"}, "subjects": [{"kind": "User", "name": "bob"}],
    });
    server.create(&format!("{rbac}/clusterrolebindings"), &binding).await;
    for (user, node, path, expected) in [
        (Some("bob"), "n", "/pods", Some("200")),
        (Some("bob"), "m", "/pods", Some("403")),
        (Some("bob"), "n", "/stats/summary", Some("403")),
        (Some("bob"), "n", "/version", Some("403")),
        (Some("bob"), "n", "/pods/../containerLogs/default/p/c", Some("403")),
        (Some("bob"), "n/status?", "/pods", None),
        (None, "n", "/metrics", Some("401")),
    ] {
        let mut stream = server.reach([127, 0, 0, 1]).await;
        stream.write_all(podium_api::http::kubelet::preamble(node).as_bytes()).await.expect("sent");
        let mut response = String::new();
        if let Ok(mut stream) =
            server.secure(user.map(|it| server.pki.identity(it, &[])), stream).await
        {
            let request = format!("GET {path} HTTP/1.1\r\nhost: n\r\nconnection: close\r\n\r\n");
            stream.write_all(request.as_bytes()).await.expect("sent");
            stream.read_to_string(&mut response).await.expect("a response");
        }
        assert_eq!(response.split(' ').nth(1), expected, "{node} {path}: {response}");
    }
    server.stop().await;
}
