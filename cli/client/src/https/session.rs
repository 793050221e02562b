//! Keep-alive HTTPS connection for sequential requests or a watch.
//!
//! A session never reconnects and never sends a request twice.

use std::io::{self, BufRead as _, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use hyper::body::{Body as _, Bytes, Incoming};
use hyper::client::conn::http1::SendRequest;
use hyper::header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE, HOST, TRANSFER_ENCODING};
use hyper::{Request, Response, StatusCode};
use rustls::pki_types::CertificateDer;
use rustls::{ClientConnection, StreamOwned};
use serde_json::Value;

use super::transport::Transport;
use super::{HttpResponse, HttpsClient, RESPONSE_TIMEOUT};

type ResponseFuture =
    Pin<Box<dyn Future<Output = hyper::Result<Response<Incoming>>> + Send + Sync>>;

/// A connection that is kept open between requests.
pub struct Session {
    transport: Transport,
    sender: SendRequest<String>,
    /// The final response to a raw request, while the caller handles its `100 Continue`.
    continued: Option<ResponseFuture>,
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
            continued: None,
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
        let response = self.send(method, path, body)?;
        self.read_body(response)
    }

    /// Starts a watch. A status other than 200 is returned as the inner error.
    pub fn watch(mut self, path: &str) -> anyhow::Result<Result<Events, u16>> {
        let response = self.send("GET", path, &Value::Null)?;
        if response.status() != StatusCode::OK {
            return Ok(Err(response.status().as_u16()));
        }
        ensure!(is_chunked(&response), "the watch response is not chunked");
        Ok(Ok(self.into_events(response)))
    }

    /// Sends raw bytes: a request or part of one. [`Self::answer`] or [`Self::events`] reads the response.
    pub fn send_raw(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        self.write_all(bytes)?;
        Ok(self.flush()?)
    }

    /// Reads the next response to a raw request. After status 100, send the body and call this again.
    pub fn answer(&mut self) -> anyhow::Result<HttpResponse> {
        match self.read_raw_response()? {
            Some(response) => self.read_body(response),
            None => Ok(HttpResponse { status: StatusCode::CONTINUE.as_u16(), body: Vec::new() }),
        }
    }

    /// Reads the headers of a streaming response to a raw request. A fixed-length or non-200 response is returned as
    /// the inner error.
    pub fn events(mut self) -> anyhow::Result<Result<Events, HttpResponse>> {
        let response = self.read_raw_response()?.context("unexpected 100 Continue")?;
        if response.status() == StatusCode::OK && is_chunked(&response) {
            Ok(Ok(self.into_events(response)))
        } else {
            self.read_body(response).map(Err)
        }
    }

    /// Returns the server's certificate, once the TLS handshake is complete.
    pub(super) fn server_certificate(&self) -> Option<&CertificateDer<'static>> {
        self.transport.stream.conn.peer_certificates()?.first()
    }

    /// Sends a request and reads the response headers.
    fn send(
        &mut self,
        method: &str,
        path: &str,
        body: &Value,
    ) -> anyhow::Result<Response<Incoming>> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, &self.host)
            .header(ACCEPT, "application/json")
            .header(CONTENT_TYPE, "application/json")
            .header(CONTENT_LENGTH, body.len())
            .body(body)
            .with_context(|| format!("invalid request: {method} {path:?}"))?;
        let mut response = self.enqueue(request)?;
        self.transport.block_on(|context| response.as_mut().poll(context))
    }

    fn enqueue(&mut self, request: Request<String>) -> anyhow::Result<ResponseFuture> {
        self.transport.block_on(|context| self.sender.poll_ready(context))?;
        Ok(Box::pin(self.sender.send_request(request)))
    }

    /// Reads the response headers for a raw request. Returns `None` for `100 Continue`.
    fn read_raw_response(&mut self) -> anyhow::Result<Option<Response<Incoming>>> {
        let may_continue = Arc::new(AtomicBool::new(false));
        let mut pending = match self.continued.take() {
            Some(pending) => pending,
            None => self.expect_response(Arc::clone(&may_continue))?,
        };
        let response = self.transport.block_on(|context| {
            if may_continue.load(Ordering::Relaxed) {
                return Poll::Ready(Ok(None));
            }
            pending.as_mut().poll(context).map_ok(Some)
        })?;
        if response.is_none() {
            self.continued = Some(pending);
        }
        Ok(response)
    }

    /// Makes hyper read the response to a raw request, and set `may_continue` on `100 Continue`. hyper only reads
    /// responses to its own requests, so it gets a placeholder that is not sent.
    fn expect_response(&mut self, may_continue: Arc<AtomicBool>) -> anyhow::Result<ResponseFuture> {
        let mut placeholder = Request::new(String::new());
        hyper::ext::on_informational(&mut placeholder, move |response| {
            if response.status() == StatusCode::CONTINUE {
                may_continue.store(true, Ordering::Relaxed);
            }
        });
        let pending = self.enqueue(placeholder)?;
        self.transport.discard_request();
        Ok(pending)
    }

    /// Reads the whole body, up to the size limit, and updates `stale_warning`.
    fn read_body(&mut self, response: Response<Incoming>) -> anyhow::Result<HttpResponse> {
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

    fn into_events(self, response: Response<Incoming>) -> Events {
        Events { session: self, body: response.into_body(), unread: Bytes::new() }
    }
}

/// Whether the body is chunked, which lets the client tell the end of a stream from a lost connection.
fn is_chunked(response: &Response<Incoming>) -> bool {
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
