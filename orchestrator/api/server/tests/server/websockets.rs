//! Ports and logs over WebSockets.

use tokio_tungstenite::WebSocketStream;

use super::*;

type Socket = WebSocketStream<tokio_rustls::client::TlsStream<tokio::net::TcpStream>>;

/// Opens a WebSocket to a pod subresource. If `protocol` is empty, no subprotocol is offered.
pub(super) async fn open(server: &TestServer, path: &str, protocol: &str) -> Socket {
    let url = format!("wss://localhost/api/v1/namespaces/default/pods/p/{path}");
    let mut request = url.into_client_request().expect("a request");
    if !protocol.is_empty() {
        request.headers_mut().insert("sec-websocket-protocol", protocol.parse().expect("a header"));
    }
    let stream = server.connect(Some(server.pki.self_signed(true))).await.expect("connected");
    let (socket, answer) =
        tokio_tungstenite::client_async(request, stream).await.expect("upgraded");
    let agreed = answer.headers().get("sec-websocket-protocol");
    assert_eq!(agreed.map_or("", |agreed| agreed.to_str().expect("text")), protocol);
    socket
}

async fn next(socket: &mut Socket) -> Message {
    let message = tokio::time::timeout(DEADLINE, socket.next()).await.expect("in time");
    message.expect("a message").expect("no error")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn port_forward_channels_start_with_the_port_number() {
    let server = with_pod().await;
    let mut socket = open(&server, "portforward?ports=80&ports=81", "v4.channel.k8s.io").await;
    let mut heard = vec![Vec::new(); 4];
    let refused = "error forwarding port 81 to pod p, uid ";
    while heard.iter().any(|heard| heard.len() < 2) || heard[3].len() < refused.len() {
        let Message::Binary(bytes) = next(&mut socket).await else { panic!("no bytes") };
        heard[usize::from(bytes[0])].extend_from_slice(&bytes[1..]);
    }
    assert_eq!([&heard[0], &heard[1], &heard[2]], [&[80, 0], &[80, 0], &[81, 0]]);
    assert_eq!(heard[3][..2], [81, 0]);
    let text = String::from_utf8_lossy(&heard[3][2..]);
    assert!(text.starts_with(refused) && text.ends_with(": connection refused"), "{text}");
    for bytes in [&b""[..], b"\0hello", b"\x07nobody", b"\x02nobody"] {
        socket.send(Message::Binary(bytes.to_vec().into())).await.expect("sent");
    }
    assert_eq!(next(&mut socket).await, Message::Binary(b"\0hello"[..].into()));
    drop(socket);
    let path = "/api/v1/namespaces/default/pods/p/portforward";
    let (code, _, text) = server.get(path, &[]).await;
    assert_eq!((code, &parsed(&text)["message"]), (400, &json!("Upgrade request required")));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn port_forward_supports_base64_channels() {
    let server = with_pod().await;
    let mut socket = open(&server, "portforward?ports=80", "v4.base64.channel.k8s.io").await;
    // Each channel begins with the port.
    for _ in 0..2 {
        let begin = next(&mut socket).await;
        assert!(["0UAA=", "1UAA="].contains(&begin.to_text().expect("text")), "{begin}");
    }
    socket.send(Message::text("0aGVsbG8=")).await.expect("sent");
    assert_eq!(next(&mut socket).await, Message::text("0aGVsbG8="));
    drop(socket);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_stream_over_a_websocket() {
    let server = with_pod().await;
    for (protocol, first) in
        [("", "LogOptions"), ("binary.k8s.io", "LogOptions"), ("base64.binary.k8s.io", "TG9nT3B0")]
    {
        let mut socket = open(&server, "log?tailLines=1", protocol).await;
        assert!(next(&mut socket).await.is_empty(), "it begins");
        let message = next(&mut socket).await;
        assert_eq!(message.is_text(), protocol.starts_with("base64"));
        assert!(message.to_text().expect("text").starts_with(first), "{message:?}");
        assert!(next(&mut socket).await.is_close());
    }
    // A followed log closes when the server stops.
    let mut socket = open(&server, "log?follow=true", "binary.k8s.io").await;
    assert!(next(&mut socket).await.is_empty());
    assert!(next(&mut socket).await.is_binary());
    server.stop().await;
    assert!(next(&mut socket).await.is_close());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_supports_base64_and_legacy_protocols() {
    let server = with_pod().await;
    let run = async |protocol: &str, query: &str, input: &[Message]| {
        let mut socket = open(&server, &format!("exec?stdout=true&{query}"), protocol).await;
        for message in input {
            socket.send(message.clone()).await.expect("sent");
        }
        let mut heard = Vec::new();
        loop {
            match next(&mut socket).await {
                Message::Close(_) => return heard,
                message => heard.push(message),
            }
        }
    };
    let bytes = |bytes: &'static [u8]| Message::Binary(bytes.into());
    // The Python client sends input as text messages.
    let input = [Message::text("\0hello"), bytes(b"\xff\0")];
    let heard = run("v5.channel.k8s.io", "command=echo&stdin=true", &input).await;
    assert_eq!(heard[..2], [bytes(b"\x01"), bytes(b"\x01hello")]);
    for protocol in ["channel.k8s.io", ""] {
        let heard = run(protocol, "command=fail", &[]).await;
        let why = b"\x03command terminated with non-zero exit code: exit status 7";
        assert_eq!(heard, [bytes(b"\x01"), bytes(why)], "{protocol}");
    }
    let heard = run("v4.base64.channel.k8s.io", "command=fail", &[]).await;
    assert_eq!(heard[0], Message::text("1"));
    assert!(heard[1].to_text().expect("text").starts_with("3eyJ"), "{heard:?}");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_only_user_cannot_exec() {
    let server = TestServer::start(Arc::new(FakePodStreams)).await;
    create_pod(&server).await;
    let rule = json!({"apiGroups": [""], "resources": ["*"], "verbs": ["get", "list", "watch"]});
    let readers = json!({"metadata": {"name": "readers"}, "rules": [rule]});
    let binding = json!({
        "metadata": {"name": "readers"}, "roleRef": {"kind": "ClusterRole", "name": "readers"},
        "subjects": [{"kind": "User", "name": "bob"}],
    });
    for (kind, object) in [("clusterroles", readers), ("clusterrolebindings", binding)] {
        server.create(&format!("/apis/rbac.authorization.k8s.io/v1/{kind}"), &object).await;
    }
    let upgrade = [
        ("connection", "upgrade"),
        ("upgrade", "websocket"),
        ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
        ("sec-websocket-version", "13"),
        ("sec-websocket-protocol", "v4.channel.k8s.io"),
    ];
    for (path, expected) in [
        ("log", 200),
        ("exec?command=echo&stdout=true", 403),
        ("attach?stdout=true", 403),
        ("portforward?ports=80", 403),
    ] {
        let path = format!("/api/v1/namespaces/default/pods/p/{path}");
        let headers = if expected == 200 { &[][..] } else { &upgrade };
        let asked = request("GET", &path, headers, "");
        let answer = server.send(Some(server.pki.identity("bob", &[])), asked).await;
        assert_eq!(answer.expect("an answer").status(), expected, "{path}");
        let answer = server.admin(request("GET", &path, headers, "")).await.status();
        assert_eq!(answer, if expected == 200 { 200 } else { 101 }, "{path}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_output_survives_client_traffic_after_the_exit() {
    let server = with_pod().await;
    let mut socket =
        open(&server, "exec?command=echo&stdin=true&stdout=true", "v5.channel.k8s.io").await;
    for bytes in [&b"\0hello"[..], b"\xff\0"] {
        socket.send(Message::binary(bytes)).await.expect("sent");
    }
    // More than the socket buffers hold, so the server must still be reading after the command has exited.
    for _ in 0..256 {
        socket.send(Message::binary(vec![0; 64 << 10])).await.expect("the connection is open");
    }
    assert_eq!(next(&mut socket).await, Message::binary(&b"\x01"[..]));
    assert_eq!(next(&mut socket).await, Message::binary(&b"\x01hello"[..]));
    assert!(next(&mut socket).await.to_text().expect("text").contains("Success"));
    assert!(next(&mut socket).await.is_close());
    server.stop().await;
}
