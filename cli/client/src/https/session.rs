//! Keep-alive HTTPS connection for sequential requests or a watch.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustls::{ClientConnection, StreamOwned};
use serde_json::Value;

use super::{HttpResponse, HttpsClient, RESPONSE_TIMEOUT};

/// A connection that is kept open between requests.
pub struct Session {
    stream: BufReader<StreamOwned<ClientConnection, TcpStream>>,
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
    chunk_bytes: usize,
}

impl HttpsClient {
    /// Opens a keep-alive connection.
    pub fn session(&self) -> anyhow::Result<Session> {
        let socket = TcpStream::connect_timeout(&self.address, RESPONSE_TIMEOUT)?;
        socket.set_nodelay(true)?;
        let connection = ClientConnection::new(Arc::clone(&self.config), self.name.clone())?;
        let stream = BufReader::new(StreamOwned::new(connection, socket));
        Ok(Session {
            stream,
            host: self.address.to_string(),
            bytes_max: usize::MAX,
            stale_warning: None,
        })
    }

    /// Opens a connection with `limit` as its read and write timeout, and completes the TLS handshake. On failure, no request has been
    /// sent.
    pub fn session_within(&self, limit: Duration) -> anyhow::Result<Session> {
        let mut session = self.session()?;
        let StreamOwned { conn, sock } = session.stream.get_mut();
        sock.set_read_timeout(Some(limit))?;
        sock.set_write_timeout(Some(limit))?;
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
    /// Sets the I/O timeout to `wait`, which must not be zero, and limits each response or line to `bytes_max`.
    pub fn limit(&mut self, wait: Option<Duration>, bytes_max: usize) -> anyhow::Result<()> {
        self.bytes_max = bytes_max;
        let socket = &self.stream.get_ref().sock;
        socket.set_read_timeout(wait)?;
        Ok(socket.set_write_timeout(wait)?)
    }

    /// Returns a handle that closes this session from another thread, to interrupt a read that has no timeout.
    pub fn breaker(&self) -> anyhow::Result<AbortHandle> {
        Ok(AbortHandle(self.stream.get_ref().sock.try_clone()?))
    }

    /// Sends a request with a JSON body and reads the response. After a connection error, the request may or may not have been applied.
    pub fn request(
        &mut self,
        method: &str,
        path: &str,
        body: &Value,
    ) -> anyhow::Result<HttpResponse> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        self.send(method, path, &body)?;
        self.answer()
    }

    /// Sends raw bytes: a request, part of one, or several.
    pub fn send_raw(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        let stream = self.stream.get_mut();
        stream.write_all(bytes)?;
        Ok(stream.flush()?)
    }

    /// Reads the next response.
    pub fn answer(&mut self) -> anyhow::Result<HttpResponse> {
        let (status, framing) = self.head()?;
        self.body(status, framing)
    }

    /// Reads the headers of a streaming response. A fixed-length or non-200 response is returned as the inner error.
    pub fn events(mut self) -> anyhow::Result<Result<Events, HttpResponse>> {
        match self.head()? {
            (200, None) => Ok(Ok(Events { session: self, chunk_bytes: 0 })),
            (status, framing) => self.body(status, framing).map(Err),
        }
    }

    fn body(&mut self, status: u16, framing: Option<usize>) -> anyhow::Result<HttpResponse> {
        self.check_size(framing.unwrap_or_default())?;
        let mut bytes = vec![0; framing.unwrap_or_default()];
        self.stream.read_exact(&mut bytes)?;
        if framing.is_none() {
            while let length @ 1.. = self.chunk_length()? {
                let start = bytes.len();
                self.check_size(start.saturating_add(length))?;
                bytes.resize(start + length, 0);
                self.stream.read_exact(&mut bytes[start..])?;
                self.line()?;
            }
            self.line()?;
        }
        Ok(HttpResponse { status, body: bytes })
    }

    /// Starts a watch. A status other than 200 is returned as the inner error.
    pub fn watch(mut self, path: &str) -> anyhow::Result<Result<Events, u16>> {
        self.send("GET", path, "")?;
        let (status, framing) = self.head()?;
        if status != 200 {
            return Ok(Err(status));
        }
        ensure!(framing.is_none(), "the watch response is not chunked");
        Ok(Ok(Events { session: self, chunk_bytes: 0 }))
    }

    fn send(&mut self, method: &str, path: &str, body: &str) -> anyhow::Result<()> {
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: {}\r\nAccept: application/json\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
            self.host,
            body.len()
        );
        self.send_raw(request.as_bytes())
    }

    /// Reads the headers. Returns the status, and the body length unless the body is chunked (RFC 9112, 6.3).
    fn head(&mut self) -> anyhow::Result<(u16, Option<usize>)> {
        let first = self.line()?;
        let status = first.split(' ').nth(1).context("no status line")?.parse()?;
        let mut framing = Some(0);
        self.stale_warning = None;
        loop {
            let line = self.line()?;
            let Some((name, value)) = line.split_once(':') else { return Ok((status, framing)) };
            match (name.to_ascii_lowercase().as_str(), value.trim()) {
                ("content-length", length) => framing = Some(length.parse()?),
                ("transfer-encoding", coding) if coding.eq_ignore_ascii_case("chunked") => {
                    framing = None;
                }
                ("podium-stale", warning) => self.stale_warning = Some(warning.to_owned()),
                _ => {}
            }
        }
    }

    fn line(&mut self) -> anyhow::Result<String> {
        let mut line = String::new();
        self.stream.by_ref().take(u64::try_from(self.bytes_max)?).read_line(&mut line)?;
        ensure!(line.ends_with('\n'), "the server closed the connection");
        Ok(line.trim_end().to_owned())
    }

    fn check_size(&self, bytes: usize) -> anyhow::Result<()> {
        ensure!(bytes <= self.bytes_max, "the response has more than {} bytes", self.bytes_max);
        Ok(())
    }

    fn chunk_length(&mut self) -> anyhow::Result<usize> {
        let line = self.line()?;
        Ok(usize::from_str_radix(line.split(';').next().unwrap_or_default(), 16)?)
    }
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

    /// Copies the whole body to a writer. No part of the body may have been read yet.
    pub fn copy_to(mut self, to: &mut impl std::io::Write) -> anyhow::Result<()> {
        while let length @ 1.. = self.session.chunk_length()? {
            std::io::copy(&mut self.session.stream.by_ref().take(u64::try_from(length)?), to)?;
            self.session.line()?;
        }
        Ok(())
    }

    /// Reads the next line, or `None` at the end of the stream.
    pub fn next_line(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        loop {
            if self.chunk_bytes == 0 {
                self.chunk_bytes = self.session.chunk_length()?;
                if self.chunk_bytes == 0 {
                    return Ok(None);
                }
            }
            self.session.check_size(line.len().saturating_add(self.chunk_bytes))?;
            let limit = u64::try_from(self.chunk_bytes)?;
            let read = self.session.stream.by_ref().take(limit).read_until(b'\n', &mut line)?;
            ensure!(read > 0, "the server closed the connection");
            self.chunk_bytes -= read;
            if self.chunk_bytes == 0 {
                self.session.line()?;
            }
            if line.ends_with(b"\n") {
                return Ok(Some(line));
            }
        }
    }
}

/// The connection after a protocol upgrade.
impl std::io::Read for Session {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        self.stream.read(buffer)
    }
}

impl std::io::Write for Session {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.stream.get_mut().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.stream.get_mut().flush()
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::served;
    use serde_json::json;

    #[test]
    fn oversized_response_is_rejected_before_allocation() {
        for answer in [
            "HTTP/1.1 200 OK\r\nContent-Length: 99999999999999\r\n\r\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nffffffffffff\r\n",
        ] {
            let mut session = served(&[answer]).session().expect("connect");
            session.limit(None, 1000).expect("limits");
            let error = session.request("GET", "/", &json!(null)).expect_err("too much");
            assert_eq!(error.to_string(), "the response has more than 1000 bytes");
        }
    }

    #[test]
    fn session_reuses_connection_and_streams_watch_events() {
        let https = served(&[
            "HTTP/1.1 201 Created\r\nContent-Length: 7\r\n\r\n{\"a\":1}",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\n{\"b\r\n4\r\n\":2}\r\n0\r\n\r\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\n{}\n{\r\n2\r\n}\n\r\n0\r\n\r\n",
        ]);
        let mut session = https.session().expect("connect");
        let created = session.request("POST", "/", &json!({})).expect("an answer");
        assert_eq!((created.status, created.json().expect("JSON")), (201, json!({"a": 1})));
        let read = session.request("GET", "/", &json!(null)).expect("an answer");
        assert_eq!(read.json().expect("JSON"), json!({"b": 2}));
        let mut events = session.watch("/").expect("an answer").expect("200");
        assert_eq!(events.next_event().expect("an event"), Some(json!({})));
        assert_eq!(events.next_event().expect("an event"), Some(json!({})));
        assert_eq!(events.next_event().expect("the end"), None);
    }
}
