//! A connection that is kept: many requests one after the other, or a watch.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustls::{ClientConnection, StreamOwned};
use serde_json::Value;

use super::{ANSWER_DEADLINE, HttpResponse, HttpsClient};

/// A connection that is kept open between requests.
pub struct Session {
    stream: BufReader<StreamOwned<ClientConnection, TcpStream>>,
    host: String,
    /// Of one answer, or one line.
    bytes_max: usize,
}

/// Ends a [`Session`] from another thread: what waits for an answer gets an error.
#[derive(Debug)]
pub struct AbortHandle(TcpStream);

/// The events of a watch, or the lines of a log.
pub struct Events {
    session: Session,
    chunk_bytes: usize,
}

impl HttpsClient {
    /// Opens a connection.
    ///
    /// # Errors
    /// The server is not there or is not trusted.
    pub fn session(&self) -> anyhow::Result<Session> {
        let socket = TcpStream::connect_timeout(&self.address, ANSWER_DEADLINE)?;
        socket.set_nodelay(true)?;
        let connection = ClientConnection::new(Arc::clone(&self.config), self.name.clone())?;
        let stream = BufReader::new(StreamOwned::new(connection, socket));
        Ok(Session { stream, host: self.address.to_string(), bytes_max: usize::MAX })
    }

    /// Opens a connection on which nothing is waited for longer than `limit`. Whole, with its handshake: what fails here has
    /// sent no request.
    ///
    /// # Errors
    /// As [`HttpsClient::session`].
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
    /// Ends the session.
    pub fn end(self) {
        // What has ended already is not connected any more.
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

impl Session {
    /// From now on nothing is waited for longer than `wait`, and an answer or a line of more than `bytes_max` is an error.
    ///
    /// # Errors
    /// `wait` is zero.
    pub fn limit(&mut self, wait: Option<Duration>, bytes_max: usize) -> anyhow::Result<()> {
        self.bytes_max = bytes_max;
        let socket = &self.stream.get_ref().sock;
        socket.set_read_timeout(wait)?;
        Ok(socket.set_write_timeout(wait)?)
    }

    /// What ends this session from another thread. Without it an answer is waited for without end.
    ///
    /// # Errors
    /// The process has too many open files.
    pub fn breaker(&self) -> anyhow::Result<AbortHandle> {
        Ok(AbortHandle(self.stream.get_ref().sock.try_clone()?))
    }

    /// Sends one request with a JSON body and waits for its answer.
    ///
    /// # Errors
    /// The connection ended before the answer did: the request may have been carried out or not.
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

    /// Sends these bytes, which may be a request, a part of one, or several.
    ///
    /// # Errors
    /// The connection has ended.
    pub fn say(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        let stream = self.stream.get_mut();
        stream.write_all(bytes)?;
        Ok(stream.flush()?)
    }

    /// Waits for the answer to what was said.
    ///
    /// # Errors
    /// The connection ended before the answer did.
    pub fn answer(&mut self) -> anyhow::Result<HttpResponse> {
        let (status, framing) = self.head()?;
        self.body(status, framing)
    }

    /// Waits for the beginning of an answer that goes on. One that has an end, or is not 200, is the inner error.
    ///
    /// # Errors
    /// The connection ended before the answer began.
    pub fn events(mut self) -> anyhow::Result<Result<Events, HttpResponse>> {
        match self.head()? {
            (200, None) => Ok(Ok(Events { session: self, chunk_bytes: 0 })),
            (status, framing) => self.body(status, framing).map(Err),
        }
    }

    fn body(&mut self, status: u16, framing: Option<usize>) -> anyhow::Result<HttpResponse> {
        self.bear(framing.unwrap_or_default())?;
        let mut bytes = vec![0; framing.unwrap_or_default()];
        self.stream.read_exact(&mut bytes)?;
        if framing.is_none() {
            while let length @ 1.. = self.chunk_length()? {
                let start = bytes.len();
                self.bear(start.saturating_add(length))?;
                bytes.resize(start + length, 0);
                self.stream.read_exact(&mut bytes[start..])?;
                self.line()?;
            }
            self.line()?;
        }
        Ok(HttpResponse { status, body: bytes })
    }

    /// Starts a watch. An answer other than 200 is the inner error.
    ///
    /// # Errors
    /// The connection ended before the answer began.
    pub fn watch(mut self, path: &str) -> anyhow::Result<Result<Events, u16>> {
        self.send("GET", path, "")?;
        let (status, framing) = self.head()?;
        if status != 200 {
            return Ok(Err(status));
        }
        ensure!(framing.is_none(), "the watch has a length");
        Ok(Ok(Events { session: self, chunk_bytes: 0 }))
    }

    fn send(&mut self, method: &str, path: &str, body: &str) -> anyhow::Result<()> {
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: {}\r\nAccept: application/json\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
            self.host,
            body.len()
        );
        self.say(request.as_bytes())
    }

    /// The status, and the body's length unless it comes in chunks (RFC 9112, 6.3).
    fn head(&mut self) -> anyhow::Result<(u16, Option<usize>)> {
        let first = self.line()?;
        let status = first.split(' ').nth(1).context("no status line")?.parse()?;
        let mut framing = Some(0);
        loop {
            let line = self.line()?.to_ascii_lowercase();
            let Some((name, value)) = line.split_once(':') else { return Ok((status, framing)) };
            match (name, value.trim()) {
                ("content-length", length) => framing = Some(length.parse()?),
                ("transfer-encoding", "chunked") => framing = None,
                _ => {}
            }
        }
    }

    fn line(&mut self) -> anyhow::Result<String> {
        let mut line = String::new();
        self.stream.by_ref().take(u64::try_from(self.bytes_max)?).read_line(&mut line)?;
        ensure!(line.ends_with('\n'), "the connection has ended");
        Ok(line.trim_end().to_owned())
    }

    fn bear(&self, bytes: usize) -> anyhow::Result<()> {
        ensure!(bytes <= self.bytes_max, "the answer has more than {} bytes", self.bytes_max);
        Ok(())
    }

    fn chunk_length(&mut self) -> anyhow::Result<usize> {
        let line = self.line()?;
        Ok(usize::from_str_radix(line.split(';').next().unwrap_or_default(), 16)?)
    }
}

impl Events {
    /// What ends this watch from another thread.
    ///
    /// # Errors
    /// The process has too many open files.
    pub fn breaker(&self) -> anyhow::Result<AbortHandle> {
        self.session.breaker()
    }

    /// Waits for the next event; `None`: the server ended the watch.
    ///
    /// # Errors
    /// The connection ended, or what comes is no event.
    pub fn next_event(&mut self) -> anyhow::Result<Option<Value>> {
        Ok(self.next_line()?.map(|line| serde_json::from_slice(&line)).transpose()?)
    }

    /// Writes all bytes somewhere, of an answer of which nothing has been read.
    ///
    /// # Errors
    /// The connection ended before the answer did, or they are not taken.
    pub fn copy_to(mut self, to: &mut impl std::io::Write) -> anyhow::Result<()> {
        while let length @ 1.. = self.session.chunk_length()? {
            std::io::copy(&mut self.session.stream.by_ref().take(u64::try_from(length)?), to)?;
            self.session.line()?;
        }
        Ok(())
    }

    /// Waits for the next line; `None`: the server ended it.
    ///
    /// # Errors
    /// The connection ended.
    pub fn next_line(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        loop {
            if self.chunk_bytes == 0 {
                self.chunk_bytes = self.session.chunk_length()?;
                if self.chunk_bytes == 0 {
                    return Ok(None);
                }
            }
            self.session.bear(line.len().saturating_add(self.chunk_bytes))?;
            let limit = u64::try_from(self.chunk_bytes)?;
            let read = self.session.stream.by_ref().take(limit).read_until(b'\n', &mut line)?;
            ensure!(read > 0, "the connection has ended");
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

#[cfg(test)]
mod tests {
    use super::super::tests::served;
    use serde_json::json;

    #[test]
    fn a_server_that_announces_too_much_gets_no_memory_for_it() {
        for answer in [
            "HTTP/1.1 200 OK\r\nContent-Length: 99999999999999\r\n\r\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nffffffffffff\r\n",
        ] {
            let mut session = served(&[answer]).session().expect("connect");
            session.limit(None, 1000).expect("limits");
            let error = session.request("GET", "/", &json!(null)).expect_err("too much");
            assert_eq!(error.to_string(), "the answer has more than 1000 bytes");
        }
    }

    #[test]
    fn requests_share_a_connection_and_a_watch_is_read_event_by_event() {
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
