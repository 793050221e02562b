//! Wrapper around a client's socket. Holds the client's slot in the connection limit, and closes the connection when
//! the user's access is revoked.
//!
//! Both are tied to the socket because an upgraded connection, such as a WebSocket, outlives the HTTP server's task.
//! The slot is therefore freed exactly when the socket closes, and a deleted user is disconnected whatever the
//! protocol.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures::FutureExt as _;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::identity::ConnectionGuards;
use crate::authentication::revocation::deleted_user::DisconnectSignal;

pub(super) struct Socket<Stream> {
    stream: Stream,
    /// The signal that closes the connection when its user is revoked. `None` once it has fired.
    disconnect_signal: Option<DisconnectSignal>,
    _guards: Arc<Mutex<ConnectionGuards>>,
}

impl<Stream> Socket<Stream> {
    pub(super) fn new(
        stream: Stream,
        guards: Arc<Mutex<ConnectionGuards>>,
        disconnect_signal: DisconnectSignal,
    ) -> Self {
        Self { stream, disconnect_signal: Some(disconnect_signal), _guards: guards }
    }

    fn check(&self) -> io::Result<()> {
        match self.disconnect_signal {
            Some(_) => Ok(()),
            None => Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "connection closed because its user was deleted or has too many",
            )),
        }
    }
}

impl<Stream: AsyncRead + Unpin> AsyncRead for Socket<Stream> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Every protocol has a pending read, so waking the reader is enough.
        if self
            .disconnect_signal
            .as_mut()
            .is_some_and(|signal| signal.poll_unpin(context).is_ready())
        {
            self.disconnect_signal = None;
        }
        self.check()?;
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<Stream: AsyncWrite + Unpin> AsyncWrite for Socket<Stream> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check()?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check()?;
        Pin::new(&mut self.stream).poll_write_vectored(context, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
