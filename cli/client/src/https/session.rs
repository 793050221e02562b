//! Keep-alive HTTPS connection for sequential requests or a watch.
//!
//! A session never reconnects and never sends a request twice.

use std::io::{self, BufRead as _, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use hyper::body::{Body as _, Bytes, Incoming};
use hyper::client::conn::http1::SendRequest;
use hyper::header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE, HOST, HeaderValue, TRANSFER_ENCODING};
use hyper::{Request, Response, StatusCode};
use rustls::pki_types::CertificateDer;
use rustls::{ClientConnection, StreamOwned};
use serde_json::Value;

use super::request_body::RequestBody;
use super::transport::Transport;
use super::{HttpResponse, HttpsClient, RESPONSE_TIMEOUT};

pub(super) type ResponseFuture =
    Pin<Box<dyn Future<Output = hyper::Result<Response<Incoming>>> + Send + Sync>>;

/// A connection that is kept open between requests.
pub struct Session {
    pub(super) transport: Transport,
    sender: SendRequest<RequestBody>,
    host: String,
    /// Size limit for one response or one line.
    bytes_max: usize,
    /// The server's warning, if the last response has the last known state instead of the current one.
    pub stale_warning: Option<String>,
}

/// Handle that closes a [`Session`] from another thread. Pending reads then fail.
#[derive(Debug)]
pub struct AbortHandle(TcpStream);

/// The events of a watch, or the lines of a log.
pub struct Events {
    session: Session,
    body: Incoming,
    /// Received bytes after the last line that was returned.
    unread: Bytes,
}

impl HttpsClient {
    /// Opens a keep-alive connection.
    pub fn session(&self) -> anyhow::Result<Session> {
        let socket = TcpStream::connect_timeout(&self.address, RESPONSE_TIMEOUT)?;
        socket.set_nodelay(true)?;
        let connection = ClientConnection::new(Arc::clone(&self.config), self.name.clone())?;
        let (transport, sender) = Transport::new(StreamOwned::new(connection, socket))?;
        Ok(Session {
            transport,
            sender,
            host: self.address.to_string(),
            bytes_max: usize::MAX,
            stale_warning: None,
        })
    }

    /// Opens a connection with `limit` as its read and write timeout, and completes the TLS handshake. On failure, no
    /// request has been sent.
    pub fn session_within(&self, limit: Duration) -> anyhow::Result<Session> {
        let mut session = self.session()?;
        session.limit(Some(limit), usize::MAX)?;
        let StreamOwned { conn, sock } = &mut session.transport.stream;
        while conn.is_handshaking() {
            conn.complete_io(sock)?;
        }
        Ok(session)
    }
}

impl AbortHandle {
    /// Closes the session.
    pub fn end(self) {
        // Fails harmlessly if the connection is already closed.
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

impl Session {
    /// Sets the I/O timeout, which must not be zero, and limits each response or line to `bytes_max`.
    pub fn limit(&mut self, timeout: Option<Duration>, bytes_max: usize) -> anyhow::Result<()> {
        self.bytes_max = bytes_max;
        let socket = &self.transport.stream.sock;
        socket.set_read_timeout(timeout)?;
        Ok(socket.set_write_timeout(timeout)?)
    }

    /// Returns the socket, with which an upgraded connection can be polled.
    #[must_use]
    pub fn socket(&self) -> &TcpStream {
        &self.transport.stream.sock
    }

    /// Returns a handle that closes this session from another thread, to interrupt a read that has no timeout.
    pub fn breaker(&self) -> anyhow::Result<AbortHandle> {
        Ok(AbortHandle(self.transport.stream.sock.try_clone()?))
    }

    /// Sends a request with a JSON body, or none if `body` is null, and reads the response. After a connection error,
    /// the request may or may not have been applied.
    pub fn request(
        &mut self,
        method: &str,
        path: &str,
        body: &Value,
    ) -> anyhow::Result<HttpResponse> {
        self.send(build_json_request(method, path, body)?)
    }

    /// Like [`Self::request`], for any request. It adds `Content-Length`, and `Host` if that is missing.
    pub fn send(&mut self, request: Request<Vec<u8>>) -> anyhow::Result<HttpResponse> {
        let response = self.fetch_head(request)?;
        self.read_body(response)
    }

    /// Starts a watch. A status other than 200 is returned as the inner error.
    pub fn watch(mut self, path: &str) -> anyhow::Result<Result<Events, u16>> {
        let response = self.fetch_head(build_json_request("GET", path, &Value::Null)?)?;
        if response.status() != StatusCode::OK {
            return Ok(Err(response.status().as_u16()));
        }
        ensure!(is_chunked(&response), "the watch response is not chunked");
        Ok(Ok(self.into_events(response)))
    }

    /// Returns the server's certificate, once the TLS handshake is complete.
    pub(super) fn server_certificate(&self) -> Option<&CertificateDer<'static>> {
        self.transport.stream.conn.peer_certificates()?.first()
    }

    /// Sends a request and reads the response headers.
    fn fetch_head(&mut self, request: Request<Vec<u8>>) -> anyhow::Result<Response<Incoming>> {
        let (mut head, content) = request.into_parts();
        head.headers.insert(CONTENT_LENGTH, content.len().into());
        let body = RequestBody::default();
        body.push(content.into());
        body.finish();
        let mut response = self.enqueue(Request::from_parts(head, body))?;
        self.transport.block_on(|context| response.as_mut().poll(context))
    }

    pub(super) fn enqueue(
        &mut self,
        mut request: Request<RequestBody>,
    ) -> anyhow::Result<ResponseFuture> {
        request.headers_mut().entry(HOST).or_insert(HeaderValue::from_str(&self.host)?);
        self.transport.block_on(|context| self.sender.poll_ready(context))?;
        Ok(Box::pin(self.sender.send_request(request)))
    }

    /// Reads the whole body, up to the size limit, and updates `stale_warning`.
    pub(super) fn read_body(
        &mut self,
        response: Response<Incoming>,
    ) -> anyhow::Result<HttpResponse> {
        let (head, mut incoming) = response.into_parts();
        let warning = head.headers.get("podium-stale");
        self.stale_warning =
            warning.map(|text| String::from_utf8_lossy(text.as_bytes()).into_owned());
        self.check_size(usize::try_from(incoming.size_hint().lower())?)?;
        let mut body = Vec::new();
        while let Some(data) = self.read_data(&mut incoming)? {
            self.check_size(body.len().saturating_add(data.len()))?;
            body.extend_from_slice(&data);
        }
        Ok(HttpResponse { status: head.status.as_u16(), body })
    }

    /// Reads the next bytes of a body, or `None` at its end. A truncated body is an error.
    fn read_data(&mut self, body: &mut Incoming) -> anyhow::Result<Option<Bytes>> {
        let frame = self
            .transport
            .block_on(|context| Pin::new(&mut *body).poll_frame(context).map(Option::transpose))?;
        // A frame without data holds the trailers, which are not used.
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }

    fn check_size(&self, bytes: usize) -> anyhow::Result<()> {
        ensure!(bytes <= self.bytes_max, "the response has more than {} bytes", self.bytes_max);
        Ok(())
    }

    pub(super) fn into_events(self, response: Response<Incoming>) -> Events {
        Events { session: self, body: response.into_body(), unread: Bytes::new() }
    }
}

fn build_json_request(method: &str, path: &str, body: &Value) -> anyhow::Result<Request<Vec<u8>>> {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    Request::builder()
        .method(method)
        .uri(path)
        .header(ACCEPT, "application/json")
        .header(CONTENT_TYPE, "application/json")
        .body(body.into_bytes())
        .with_context(|| format!("invalid request: {method} {path:?}"))
}

/// Whether the body is chunked, which lets the client tell the end of a stream from a lost connection.
pub(super) fn is_chunked(response: &Response<Incoming>) -> bool {
    let coding = response.headers().get(TRANSFER_ENCODING);
    coding.is_some_and(|coding| coding.as_bytes().eq_ignore_ascii_case(b"chunked"))
}

impl Events {
    /// Returns a handle that closes this watch from another thread.
    pub fn breaker(&self) -> anyhow::Result<AbortHandle> {
        self.session.breaker()
    }

    /// Reads the next watch event, or `None` when the server ends the watch.
    pub fn next_event(&mut self) -> anyhow::Result<Option<Value>> {
        Ok(self.next_line()?.map(|line| serde_json::from_slice(&line)).transpose()?)
    }

    /// Copies the rest of the body to a writer.
    pub fn copy_to(mut self, writer: &mut impl Write) -> anyhow::Result<()> {
        writer.write_all(&self.unread)?;
        while let Some(data) = self.session.read_data(&mut self.body)? {
            writer.write_all(&data)?;
        }
        Ok(())
    }

    /// Reads the next line, including its newline, or `None` at the end of the stream.
    pub fn next_line(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        loop {
            let length = self.unread.as_ref().read_until(b'\n', &mut line)?;
            self.unread = self.unread.slice(length..);
            self.session.check_size(line.len())?;
            if line.ends_with(b"\n") {
                return Ok(Some(line));
            }
            let Some(data) = self.session.read_data(&mut self.body)? else { return Ok(None) };
            self.unread = data;
        }
    }
}

impl std::fmt::Debug for Session {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Session").field("host", &self.host).finish_non_exhaustive()
    }
}

/// The connection after a protocol upgrade.
impl Read for Session {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.transport.read(buffer)
    }
}

impl Write for Session {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.transport.stream.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.transport.stream.flush()
    }
}
