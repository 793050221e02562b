//! Runs hyper's HTTP/1.1 client on a blocking TLS socket, without an async runtime.
//!
//! hyper reads and writes memory buffers. Whenever it cannot proceed, the calling thread moves bytes between these
//! buffers and the socket. Socket and TLS errors therefore reach the caller unchanged, and socket timeouts apply.

use std::collections::VecDeque;
use std::io::{self, Read, Write as _};
use std::net::TcpStream;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Wake, Waker};

use anyhow::{anyhow, bail};
use hyper::client::conn::http1;
use hyper::rt::ReadBufCursor;
use podium_std_ext::MutexExt as _;
use rustls::{ClientConnection, StreamOwned};

use super::request_body::RequestBody;

/// The maximum plaintext size of a TLS record.
const READ_BYTES: usize = 16 << 10;
const CLOSED: &str = "the server closed the connection";

pub(super) type TlsStream = StreamOwned<ClientConnection, TcpStream>;

/// A TLS connection and its HTTP state.
pub(super) struct Transport {
    pub(super) stream: TlsStream,
    /// `None` once the connection is closed or upgraded.
    http: Option<http1::Connection<SharedBuffers, RequestBody>>,
    buffers: SharedBuffers,
    woken: Arc<WakeFlag>,
    /// Whether hyper's output is no longer sent.
    is_receive_only: bool,
}

impl Transport {
    /// Returns the transport and the handle that queues requests on it. Performs no I/O.
    pub(super) fn new(
        stream: TlsStream,
    ) -> anyhow::Result<(Self, http1::SendRequest<RequestBody>)> {
        let mut transport = Self {
            stream,
            http: None,
            buffers: SharedBuffers::default(),
            woken: Arc::default(),
            is_receive_only: false,
        };
        let mut handshake = pin!(http1::handshake(transport.buffers.clone()));
        let (sender, http) = transport.block_on(|context| handshake.as_mut().poll(context))?;
        transport.http = Some(http);
        Ok((transport, sender))
    }

    /// Sends and receives until the hyper operation that `poll` polls is complete.
    pub(super) fn block_on<T>(
        &mut self,
        mut poll: impl FnMut(&mut Context<'_>) -> Poll<hyper::Result<T>>,
    ) -> anyhow::Result<T> {
        let waker = Waker::from(Arc::clone(&self.woken));
        let mut context = Context::from_waker(&waker);
        loop {
            self.poll_http(&mut context);
            if let Poll::Ready(result) = poll(&mut context) {
                return result.map_err(|error| self.describe_error(error));
            }
            if !self.woken.0.swap(false, Ordering::Relaxed) {
                self.transfer()?;
            }
        }
    }

    /// Sends what hyper has of the current request, without waiting for input.
    pub(super) fn send_pending(&mut self) -> anyhow::Result<()> {
        self.poll_http(&mut Context::from_waker(Waker::noop()));
        if self.buffers.lock().output.is_empty() {
            return Ok(());
        }
        self.transfer()
    }

    /// Stops sending, and limits reads to what has already arrived.
    pub(super) fn stop_sending(&mut self) -> io::Result<()> {
        self.is_receive_only = true;
        self.stream.sock.set_nonblocking(true)
    }

    fn poll_http(&mut self, context: &mut Context<'_>) {
        // hyper reports a connection's error to the response or body that it affects.
        if let Some(finished) =
            self.http.take_if(|http| http.poll_without_shutdown(context).is_ready())
        {
            // After an upgrade, the bytes that follow the headers belong to the new protocol.
            let mut unread = VecDeque::from(finished.into_parts().read_buf.to_vec());
            let mut buffers = self.buffers.lock();
            unread.append(&mut buffers.input);
            buffers.input = unread;
        }
    }

    /// Sends what hyper has written. If there is nothing to send, waits for input.
    fn transfer(&mut self) -> anyhow::Result<()> {
        let mut buffers = self.buffers.lock();
        if self.http.is_none() || buffers.is_at_eof {
            bail!(CLOSED);
        }
        if !buffers.output.is_empty() && !self.is_receive_only {
            self.stream.write_all(&std::mem::take(&mut buffers.output))?;
            return Ok(self.stream.flush()?);
        }
        let mut received = [0; READ_BYTES];
        let result = match self.is_receive_only {
            true => read_without_sending(&mut self.stream, &mut received),
            false => self.stream.read(&mut received),
        };
        match result {
            Ok(0) => buffers.is_at_eof = true,
            Ok(length) => buffers.input.extend(&received[..length]),
            // A missing TLS close_notify is tolerated, because hyper checks the length of the body.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => buffers.is_at_eof = true,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn describe_error(&self, error: hyper::Error) -> anyhow::Error {
        if self.buffers.lock().is_at_eof || error.is_closed() || error.is_canceled() {
            anyhow!(CLOSED)
        } else {
            error.into()
        }
    }
}

/// The connection after a protocol upgrade.
impl Read for Transport {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let unread = &mut self.buffers.lock().input;
        if !unread.is_empty() {
            return unread.read(buffer);
        }
        read_without_sending(&mut self.stream, buffer)
    }
}

/// The stream's own `read` would first send its unsent data, which a peer that is blocked or gone does not take.
fn read_without_sending(stream: &mut TlsStream, buffer: &mut [u8]) -> io::Result<usize> {
    let StreamOwned { conn, sock } = stream;
    loop {
        match conn.reader().read(buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            result => return result,
        }
        conn.read_tls(sock)?;
        conn.process_new_packets()
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    }
}

#[derive(Default)]
struct Buffers {
    /// Received bytes that hyper has not read yet.
    input: VecDeque<u8>,
    /// Bytes from hyper that are not sent yet.
    output: Vec<u8>,
    /// Whether the server has closed the connection.
    is_at_eof: bool,
}

/// The I/O object that hyper uses. It registers no waker, because hyper is polled after every transfer.
#[derive(Clone, Default)]
struct SharedBuffers(Arc<Mutex<Buffers>>);

impl SharedBuffers {
    fn lock(&self) -> MutexGuard<'_, Buffers> {
        self.0.lock_unpoisoned()
    }
}

impl hyper::rt::Read for SharedBuffers {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        mut destination: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        let mut buffers = self.lock();
        if buffers.input.is_empty() && !buffers.is_at_eof {
            return Poll::Pending;
        }
        let length = buffers.input.len().min(destination.remaining());
        destination.put_slice(&buffers.input.make_contiguous()[..length]);
        buffers.input.drain(..length);
        Poll::Ready(Ok(()))
    }
}

impl hyper::rt::Write for SharedBuffers {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(self.lock().output.write(bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// A waker that records that hyper can proceed without I/O.
#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}
