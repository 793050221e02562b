//! Idle and stall timeouts of client connections, with one timer per connection and none per request.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use crate::small_write;

/// Seconds allowed for the TLS handshake and the first request's headers, regardless of progress.
const FIRST_REQUEST_SECONDS: u32 = 10;
/// Seconds from a response to the end of the next request's headers. Longer than the 60 s idle timeout of cloud load
/// balancers.
const KEEP_ALIVE_SECONDS: u32 = 75;
/// Seconds without traffic while a request is in flight.
const STALLED_REQUEST_SECONDS: u32 = 300;
/// Seconds without traffic on a WebSocket or TLS passthrough connection.
const QUIET_TUNNEL_SECONDS: u32 = 3600;
/// Seconds between checks.
const STEP: u32 = 5;

/// The request and traffic activity of a connection.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    in_flight: AtomicUsize,
    /// True if a request completed since the last check.
    has_worked: AtomicBool,
    had_traffic: AtomicBool,
    is_tunnel: AtomicBool,
    /// The longest backend timeout among the routes that the connection has used.
    backend_seconds: AtomicU32,
    displaced: Notify,
}

/// A guard that closes the connection, if there is one, when dropped.
pub(crate) struct Closer(pub(crate) Option<Arc<Activity>>);

impl Drop for Closer {
    fn drop(&mut self) {
        if let Some(activity) = &self.0 {
            activity.displaced.notify_one();
        }
    }
}

impl Activity {
    /// Records the start of a request.
    pub(crate) fn begin(&self) {
        self.in_flight.fetch_add(1, Relaxed);
    }

    /// Records the end of a response.
    pub(crate) fn end(&self) {
        self.has_worked.store(true, Relaxed);
        self.in_flight.fetch_sub(1, Relaxed);
    }

    pub(crate) fn allow_silence(&self, time: Duration) {
        self.backend_seconds.fetch_max(time.as_secs().try_into().unwrap_or(u32::MAX), Relaxed);
    }

    /// Marks the connection as an opaque tunnel.
    pub(crate) fn tunnel(&self) {
        self.is_tunnel.store(true, Relaxed);
    }

    /// Waits until the connection must be closed. The timeouts are multiples of `unit`, normally one second.
    pub(crate) async fn overdue(&self, unit: Duration) {
        let mut timeouts = IdleTimeouts::default();
        while timeouts.advance(self) {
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
    seconds_without_request: u32,
    seconds_without_traffic: u32,
}

impl IdleTimeouts {
    /// Advances by one check interval and returns whether the connection may stay open.
    fn advance(&mut self, activity: &Activity) -> bool {
        let is_busy = activity.in_flight.load(Relaxed) > 0;
        if activity.has_worked.swap(false, Relaxed) || is_busy {
            self.has_served = true;
            self.seconds_without_request = 0;
        }
        if activity.had_traffic.swap(false, Relaxed) {
            self.seconds_without_traffic = 0;
        }
        self.seconds_without_request = self.seconds_without_request.saturating_add(STEP);
        self.seconds_without_traffic = self.seconds_without_traffic.saturating_add(STEP);
        // The margin lets the route respond with 504 first.
        let route_seconds = activity.backend_seconds.load(Relaxed).saturating_add(2 * STEP);
        match (activity.is_tunnel.load(Relaxed), is_busy) {
            (true, _) => self.seconds_without_traffic <= QUIET_TUNNEL_SECONDS.max(route_seconds),
            (false, true) => {
                self.seconds_without_traffic <= STALLED_REQUEST_SECONDS.max(route_seconds)
            }
            (false, false) => {
                self.seconds_without_request
                    <= if self.has_served { KEEP_ALIVE_SECONDS } else { FIRST_REQUEST_SECONDS }
            }
        }
    }
}

/// A client socket that records traffic as activity.
pub(crate) struct MonitoredSocket(pub(crate) TcpStream, pub(crate) Arc<Activity>);

impl MonitoredSocket {
    fn note<T>(&self, poll: Poll<T>) -> Poll<T> {
        if poll.is_ready() {
            self.1.had_traffic.store(true, Relaxed);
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
        let poll = small_write::poll_write(Pin::new(&mut self.0), context, slices);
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

    /// Returns the time until the connection is closed if `each` runs before every check.
    fn lasts(activity: &Activity, each: impl Fn(&Activity)) -> u32 {
        let mut timeouts = IdleTimeouts::default();
        let look = |_: &u32| {
            each(activity);
            timeouts.advance(activity)
        };
        (0..1000).take_while(look).map(|_| STEP).sum()
    }

    #[test]
    fn traffic_resets_request_timeout_but_not_header_timeout() {
        let trickles = |activity: &Activity| activity.had_traffic.store(true, Relaxed);
        let activity = Activity::default();
        assert_eq!(lasts(&activity, trickles), FIRST_REQUEST_SECONDS);
        activity.begin();
        assert_eq!(lasts(&activity, trickles), 1000 * STEP);
        assert_eq!(lasts(&activity, |_| ()), STALLED_REQUEST_SECONDS);
        activity.end();
        assert_eq!(lasts(&activity, trickles), KEEP_ALIVE_SECONDS);
        activity.tunnel();
        assert_eq!(lasts(&activity, |_| ()), QUIET_TUNNEL_SECONDS);
    }
}
