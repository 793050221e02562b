//! Minimal PostgreSQL client: protocol version 3, simple queries and trust authentication.

use std::io::{BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, bail};

use crate::scenario::WAIT_TIMEOUT;

const VERSION: u32 = 3 << 16;
/// Time for a running server to start a backend, even under emulation.
const SIGN_IN_LIMIT: Duration = Duration::from_secs(15);

pub(super) struct Connection(BufReader<TcpStream>);

impl Connection {
    pub(super) fn open(server: SocketAddr) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(server)?;
        stream.set_nodelay(true)?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Returns a handle with which another thread can close the connection.
    pub(super) fn handle(&self) -> anyhow::Result<TcpStream> {
        Ok(self.0.get_ref().try_clone()?)
    }

    /// Completes the startup handshake. Later responses get the full test timeout, because late acknowledgements count too.
    pub(super) fn sign_in(mut self) -> anyhow::Result<Self> {
        self.0.get_ref().set_read_timeout(Some(SIGN_IN_LIMIT))?;
        let names = b"user\0postgres\0database\0template1\0\0";
        self.exchange(&[], &[&VERSION.to_be_bytes()[..], names].concat())?;
        self.0.get_ref().set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(self)
    }

    /// Runs a statement as a transaction, and returns its single-column rows after the commit.
    pub(super) fn query(&mut self, statement: &str) -> anyhow::Result<Vec<String>> {
        self.exchange(b"Q", &[statement.as_bytes(), b"\0"].concat())
    }

    fn exchange(&mut self, kind: &[u8], body: &[u8]) -> anyhow::Result<Vec<String>> {
        let length = u32::try_from(body.len() + 4)?.to_be_bytes();
        self.0.get_mut().write_all(&[kind, &length, body].concat())?;
        let mut rows = Vec::new();
        loop {
            let mut head = [0; 5];
            self.0.read_exact(&mut head)?;
            let [kind, length @ ..] = head;
            let mut body = vec![0; (u32::from_be_bytes(length) as usize).saturating_sub(4)];
            self.0.read_exact(&mut body)?;
            match kind {
                b'Z' => return Ok(rows),
                b'E' => bail!("{}", String::from_utf8_lossy(&body).replace('\0', " ")),
                // Skip the column count and the first column's length.
                b'D' => rows.push(String::from_utf8(body.get(6..).context("no column")?.to_vec())?),
                _ => {}
            }
        }
    }
}
