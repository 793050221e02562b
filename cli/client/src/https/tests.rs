//! Tests of the client against a scripted TLS server on a loopback port.

use std::io::{BufRead as _, BufReader, Read, Write as _};
use std::net::TcpListener;
use std::sync::mpsc::{self, Receiver, Sender};

use hyper::Request;
use hyper::header::{CONNECTION, CONTENT_LENGTH, EXPECT, UPGRADE};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::json;

use super::*;

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi";
const CHUNKED: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
const CONTINUE: &str = "HTTP/1.1 100 Continue\r\n\r\n";
/// In a script: read a request and send nothing.
const NO_RESPONSE: &str = "";

struct Server {
    client: HttpsClient,
    /// The index of the connection and the first line, for each request.
    requests: Receiver<String>,
}

impl Server {
    /// Accepts one connection per script. On each, responds to one request per entry, and then closes it.
    fn start(scripts: &[&[&str]]) -> Self {
        let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], key)
            .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let scripts: Vec<Vec<String>> = scripts
            .iter()
            .map(|script| script.iter().map(|&text| text.to_owned()).collect())
            .collect();
        let (log, requests) = mpsc::channel();
        std::thread::spawn(move || serve(&listener, &Arc::new(config), &scripts, &log));
        let mut client = HttpsClient::new(address, "127.0.0.1", &identity.cert.pem()).unwrap();
        // Reuse must not depend on how busy the test host is.
        client.idle_max = Duration::MAX;
        Self { client, requests }
    }

    fn connect(&self) -> Session {
        self.client.connect().unwrap()
    }

    fn received(&self) -> Vec<String> {
        self.requests.try_iter().collect()
    }
}

fn serve(
    listener: &TcpListener,
    config: &Arc<ServerConfig>,
    scripts: &[Vec<String>],
    log: &Sender<String>,
) -> anyhow::Result<()> {
    for (index, script) in scripts.iter().enumerate() {
        let (socket, _) = listener.accept()?;
        let connection = ServerConnection::new(Arc::clone(config))?;
        let mut stream = BufReader::new(StreamOwned::new(connection, socket));
        for response in script {
            let Some(first_line) = read_request(&mut stream) else { break };
            log.send(format!("{index}: {first_line}"))?;
            stream.get_mut().write_all(response.as_bytes())?;
            stream.get_mut().flush()?;
        }
    }
    Ok(())
}

/// Reads lines up to an empty one, and the body if there is a length and no `Expect`. Returns the first line. The
/// text of a deferred body counts as the next request, and is returned whole.
fn read_request(stream: &mut BufReader<impl Read>) -> Option<String> {
    let lines = stream.by_ref().lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let Some(first_line) = head.first()?.strip_suffix(" HTTP/1.1") else {
        return Some(head.join("|"));
    };
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
    if !head.iter().any(|line| line == "expect: 100-continue") {
        stream.read_exact(&mut vec![0; length.map_or(0, |length| length.parse().unwrap())]).ok()?;
    }
    Some(first_line.to_owned())
}

/// Sends the headers of an upload, which is chunked if it has no length.
fn begin_upload(server: &Server, length: Option<u64>) -> Result<Exchange, HttpResponse> {
    let mut head = Request::post("/file").header(EXPECT, "100-continue");
    if let Some(length) = length {
        head = head.header(CONTENT_LENGTH, length);
    }
    server.connect().begin(head.body(()).unwrap()).unwrap().wait_for_continue().unwrap()
}

#[test]
fn body_is_delimited_by_length_chunks_or_eof() {
    for text in [
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi and more",
        "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\nh\r\n1;x=y\r\ni\r\n0\r\n\r\n",
        "HTTP/1.1 200 OK\r\n\r\nhi",
    ] {
        let server = Server::start(&[&[text]]);
        let response = server.client.get("/").expect(text);
        assert_eq!((response.status, response.body.as_slice()), (200, &b"hi"[..]), "{text}");
    }
}

#[test]
fn truncated_response_is_an_error() {
    for text in [
        "",
        "HTTP/1.1 200 OK\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nhi",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhi",
    ] {
        let server = Server::start(&[&[text]]);
        let error = server.client.get("/").expect_err(text);
        assert_eq!(error.to_string(), "the server closed the connection", "{text:?}");
    }
}

#[test]
fn oversized_response_is_rejected_before_allocation() {
    for text in [
        "HTTP/1.1 200 OK\r\nContent-Length: 99999999999999\r\n\r\n",
        &format!("{CHUNKED}ffffffffffff\r\n{}", "x".repeat(1001)),
    ] {
        let server = Server::start(&[&[text]]);
        let mut session = server.connect();
        session.limit(None, 1000).unwrap();
        let error = session.request("GET", "/", &Value::Null).unwrap_err();
        assert_eq!(error.to_string(), "the response has more than 1000 bytes");
    }
}

#[test]
fn large_bodies_and_many_chunks_arrive_intact() {
    let text = format!("{CHUNKED}{}0\r\n\r\n", "5\r\nhello\r\n".repeat(20_000));
    let server = Server::start(&[&[&text]]);
    let response = server.connect().request("PUT", "/", &json!("x".repeat(1 << 20))).unwrap();
    assert!(response.body == "hello".repeat(20_000).as_bytes());
}

#[test]
fn get_reuses_a_recent_connection_only() {
    let mut server = Server::start(&[&[OK, OK, OK], &[OK]]);
    server.client.get("/a").unwrap();
    server.client.clone().get("/b").unwrap();
    server.client.idle_max = Duration::ZERO;
    server.client.get("/c").unwrap();
    assert_eq!(server.received(), ["0: GET /a", "0: GET /b", "1: GET /c"]);
}

#[test]
fn get_is_repeated_if_the_reused_connection_was_closed() {
    let server = Server::start(&[&[OK], &[OK, NO_RESPONSE], &[OK]]);
    for path in ["/a", "/b", "/c"] {
        assert_eq!(server.client.get(path).unwrap().body, b"hi");
    }
    assert_eq!(server.received(), ["0: GET /a", "1: GET /b", "1: GET /c", "2: GET /c"]);
}

#[test]
fn write_is_not_repeated_if_the_reused_connection_was_closed() {
    for method in ["POST", "PUT", "PATCH", "DELETE"] {
        let server = Server::start(&[&[OK, NO_RESPONSE], &[OK]]);
        let mut session = server.connect();
        session.request("GET", "/a", &Value::Null).unwrap();
        session.request(method, "/b", &json!({})).unwrap_err();
        session.request(method, "/c", &json!({})).unwrap_err();
        server.client.get("/d").unwrap();
        assert_eq!(server.received(), ["0: GET /a", &format!("0: {method} /b"), "1: GET /d"]);
    }
}

#[test]
fn session_reuses_connection_and_streams_watch_events() {
    let server = Server::start(&[&[
        "HTTP/1.1 201 Created\r\nContent-Length: 7\r\n\r\n{\"a\":1}",
        &format!("{CHUNKED}3\r\n{{\"b\r\n4\r\n\":2}}\r\n0\r\n\r\n"),
        &format!("{CHUNKED}4\r\n{{}}\n{{\r\n2\r\n}}\n\r\n0\r\n\r\n"),
    ]]);
    let mut session = server.connect();
    let created = session.request("POST", "/", &json!({})).unwrap();
    assert_eq!((created.status, created.json().unwrap()), (201, json!({"a": 1})));
    let read = session.request("GET", "/", &Value::Null).unwrap();
    assert_eq!(read.json().unwrap(), json!({"b": 2}));
    let mut events = session.watch("/").unwrap().unwrap();
    assert_eq!(events.next_event().unwrap(), Some(json!({})));
    assert_eq!(events.next_event().unwrap(), Some(json!({})));
    assert_eq!(events.next_event().unwrap(), None);
}

#[test]
fn open_stream_yields_lines_until_it_is_aborted() {
    let server = Server::start(&[&[&format!("{CHUNKED}3\r\nhi\n\r\n"), NO_RESPONSE]]);
    let mut events = server.connect().watch("/").unwrap().unwrap();
    assert_eq!(events.next_line().unwrap().unwrap(), b"hi\n");
    let handle = events.breaker().unwrap();
    let reader = std::thread::spawn(move || events.next_line());
    handle.end();
    reader.join().unwrap().unwrap_err();
}

#[test]
fn truncated_download_is_an_error() {
    let server = Server::start(&[&[&format!("{CHUNKED}2\r\nhi\r\n")]]);
    let exchange = server.connect().begin(Request::new(())).unwrap();
    let mut copy = Vec::new();
    exchange.events().unwrap().unwrap().copy_to(&mut copy).unwrap_err();
    assert_eq!(copy, b"hi");
}

#[test]
fn stale_warning_is_that_of_the_last_response() {
    let stale = "HTTP/1.1 200 OK\r\nPodium-Stale: no leader\r\nContent-Length: 0\r\n\r\n";
    let server = Server::start(&[&[stale, OK]]);
    let mut session = server.connect();
    for warning in [Some("no leader"), None] {
        session.send(Request::new(Vec::new())).unwrap();
        assert_eq!(session.stale_warning.as_deref(), warning);
    }
}

#[test]
fn upload_with_a_length_is_sent_as_it_is_written() {
    let server = Server::start(&[&[CONTINUE, NO_RESPONSE, OK]]);
    let mut upload = begin_upload(&server, Some(10)).unwrap();
    upload.write(b"one\n\n".to_vec()).unwrap();
    for expected in ["0: POST /file", "0: one"] {
        assert_eq!(server.requests.recv_timeout(RESPONSE_TIMEOUT).unwrap(), expected);
    }
    upload.write(b"two\n\n".to_vec()).unwrap();
    upload.write(b"excess".to_vec()).unwrap_err();
    assert_eq!(upload.finish().unwrap().body, b"hi");
    assert_eq!(server.received(), ["0: two"]);
}

#[test]
fn upload_without_a_length_is_chunked() {
    let server = Server::start(&[&[CONTINUE, OK]]);
    let mut upload = begin_upload(&server, None).unwrap();
    let large = "x".repeat(1 << 20);
    for chunk in ["one", "", &large] {
        upload.write(chunk.into()).unwrap();
    }
    assert_eq!(upload.finish().unwrap().body, b"hi");
    assert!(server.received() == ["0: POST /file", &format!("0: 3|one|100000|{large}|0")]);
}

#[test]
fn abandoned_upload_has_no_last_chunk() {
    let server = Server::start(&[&[CONTINUE, NO_RESPONSE]]);
    begin_upload(&server, None).unwrap().write(b"one".to_vec()).unwrap();
    assert_eq!(server.requests.iter().collect::<Vec<_>>(), ["0: POST /file", "0: 3|one"]);
}

#[test]
fn upload_that_is_shorter_than_its_length_fails() {
    let server = Server::start(&[&[CONTINUE, OK]]);
    let mut upload = begin_upload(&server, Some(10)).unwrap();
    upload.write(b"one".to_vec()).unwrap();
    upload.finish().unwrap_err();
}

#[test]
fn declined_upload_returns_the_response() {
    let refusal = "HTTP/1.1 422 No\r\nConnection: close\r\nContent-Length: 4\r\n\r\nfull";
    for text in [refusal, &format!("{CONTINUE}{refusal}")] {
        let response = begin_upload(&Server::start(&[&[text]]), Some(10)).unwrap_err();
        assert_eq!((response.status, response.body.as_slice()), (422, &b"full"[..]));
    }
}

#[test]
fn rejection_is_read_after_the_server_has_closed_an_upload() {
    let refusal = "HTTP/1.1 422 No\r\nContent-Length: 4\r\n\r\nfull";
    for (text, expected) in [(refusal, Some((422, b"full".to_vec()))), (OK, None), ("", None)] {
        let server = Server::start(&[&[CONTINUE, text]]);
        let mut upload = begin_upload(&server, Some(1 << 40)).unwrap();
        upload.write(b"one\n\n".to_vec()).unwrap();
        // The log ends when the server has closed the connection.
        assert_eq!(server.requests.iter().count(), 2);
        while upload.write(vec![0; 1 << 16]).is_ok() {}
        let rejection = upload.take_rejection().map(|response| (response.status, response.body));
        assert_eq!(rejection, expected, "{text}");
    }
}

#[test]
fn upgrade_keeps_the_bytes_after_the_headers() {
    let early = "x".repeat(12_000);
    let upgrade = format!("HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n\r\n{early}");
    let server = Server::start(&[&[&upgrade, "late"]]);
    let head = Request::get("/").header(CONNECTION, "Upgrade").header(UPGRADE, "websocket");
    let exchange = server.connect().begin(head.body(()).unwrap()).unwrap();
    let mut session = exchange.upgrade().unwrap().unwrap();
    session.write_all(b"frame\r\n\r\n").unwrap();
    session.flush().unwrap();
    let mut received = vec![0; early.len() + 4];
    session.read_exact(&mut received).unwrap();
    assert!(received == format!("{early}late").as_bytes());
}

#[test]
fn timeout_is_a_socket_error_and_ends_the_session() {
    let server = Server::start(&[&[NO_RESPONSE, OK]]);
    let mut session = server.client.session_within(RESPONSE_TIMEOUT).unwrap();
    session.limit(Some(Duration::from_millis(20)), 1000).unwrap();
    assert!(is_timeout(&session.request("POST", "/a", &json!({})).unwrap_err()));
    // A late response must not be taken for the response to the next request.
    let error = session.request("GET", "/b", &Value::Null).unwrap_err();
    assert_eq!(error.to_string(), "the server closed the connection");
}

#[test]
fn untrusted_server_gets_no_request() {
    let server = Server::start(&[&[OK]]);
    let other = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let client = HttpsClient::new(server.client.address, "127.0.0.1", &other.cert.pem()).unwrap();
    let error = client.get("/").unwrap_err();
    let cause = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref).unwrap();
    assert!(matches!(cause.downcast_ref(), Some(rustls::Error::InvalidCertificate(_))), "{error}");
    assert!(server.received().is_empty());
}
