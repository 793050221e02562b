//! When a connection has had its time. One timer for each connection, and none for a request.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::Notify;

/// Seconds, as all of these: for the handshake and the head of the first request, however it trickles.
const FIRST: u32 = 10;
/// From an answer to the end of the next head. Above the minute after which the clouds' balancers let go.
const IDLE: u32 = 75;
/// Without a byte in either direction, while a request is under way.
const STALLED: u32 = 300;
/// The same of a WebSocket, and of TLS that is passed through.
const QUIET: u32 = 3600;
/// Between two looks.
const STEP: u32 = 5;

/// What goes on in a connection.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    under_way: AtomicUsize,
    /// Since the last look.
    has_worked: AtomicBool,
    has_moved: AtomicBool,
    is_tunnel: AtomicBool,
    displaced: Notify,
}

/// Dropped while it has one, it closes that connection.
pub(crate) struct Closer(pub(crate) Option<Arc<Activity>>);

impl Drop for Closer {
    fn drop(&mut self) {
        if let Some(activity) = &self.0 {
            activity.displaced.notify_one();
        }
    }
}

impl Activity {
    /// A request begins.
    pub(crate) fn begin(&self) {
        self.under_way.fetch_add(1, Relaxed);
    }

    /// Its answer has ended.
    pub(crate) fn end(&self) {
        self.has_worked.store(true, Relaxed);
        self.under_way.fetch_sub(1, Relaxed);
    }

    /// From now on it carries bytes that are not read.
    pub(crate) fn tunnel(&self) {
        self.is_tunnel.store(true, Relaxed);
    }

    /// Returns when the connection is to be closed. The limits above count in `unit`.
    pub(crate) async fn overdue(&self, unit: Duration) {
        let mut patience = IdleTimeouts::default();
        while patience.lasts(self) {
            if tokio::time::timeout(unit.saturating_mul(STEP), self.displaced.notified())
                .await
                .is_ok()
            {
                return;
            }
        }
    }
}

#[derive(Debug, Default)]
struct IdleTimeouts {
    has_served: bool,
    without_request: u32,
    without_byte: u32,
}

impl IdleTimeouts {
    /// Whether it lasts for another step.
    fn lasts(&mut self, activity: &Activity) -> bool {
        let is_busy = activity.under_way.load(Relaxed) > 0;
        if activity.has_worked.swap(false, Relaxed) || is_busy {
            (self.has_served, self.without_request) = (true, 0);
        }
        if activity.has_moved.swap(false, Relaxed) {
            self.without_byte = 0;
        }
        self.without_request = self.without_request.saturating_add(STEP);
        self.without_byte = self.without_byte.saturating_add(STEP);
        match (activity.is_tunnel.load(Relaxed), is_busy) {
            (true, _) => self.without_byte <= QUIET,
            (false, true) => self.without_byte <= STALLED,
            (false, false) => self.without_request <= if self.has_served { IDLE } else { FIRST },
        }
    }
}

/// A client's socket, which tells when bytes move.
pub(crate) struct MonitoredSocket(pub(crate) TcpStream, pub(crate) Arc<Activity>);

impl MonitoredSocket {
    fn note<T>(&self, poll: Poll<T>) -> Poll<T> {
        if poll.is_ready() {
            self.1.has_moved.store(true, Relaxed);
        }
        poll
    }
}

impl AsyncRead for MonitoredSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.0).poll_read(context, buffer);
        self.note(poll)
    }
}

impl AsyncWrite for MonitoredSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.0).poll_write(context, bytes);
        self.note(poll)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.0).poll_write_vectored(context, slices);
        self.note(poll)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After how long it is closed, if this happens before each look.
    fn lasts(activity: &Activity, each: impl Fn(&Activity)) -> u32 {
        let mut patience = IdleTimeouts::default();
        let look = |_: &u32| {
            each(activity);
            patience.lasts(activity)
        };
        (0..1000).take_while(look).map(|_| STEP).sum()
    }

    #[test]
    fn bytes_keep_a_request_alive_but_not_a_head_that_never_ends() {
        let trickles = |activity: &Activity| activity.has_moved.store(true, Relaxed);
        let activity = Activity::default();
        assert_eq!(lasts(&activity, trickles), FIRST);
        activity.begin();
        assert_eq!(lasts(&activity, trickles), 1000 * STEP);
        assert_eq!(lasts(&activity, |_| ()), STALLED);
        activity.end();
        assert_eq!(lasts(&activity, trickles), IDLE);
        activity.tunnel();
        assert_eq!(lasts(&activity, |_| ()), QUIET);
    }
}
