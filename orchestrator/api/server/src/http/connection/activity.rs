//! Idle and write-stall timeouts for connections.
//!
//! A connection is idle while it has no request, including while headers trickle in (Slowloris). It is stalled when the
//! client stops reading a response, which would otherwise stay in memory indefinitely.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use podium_std_ext::MutexExt as _;
use podium_types::panic_containment::contain;
use podium_types::time::InstantExt as _;
use tokio::time::{Instant, sleep_until};

use crate::http::response::Body;

use super::clients::MemoryPermit;
use super::limits::UNSENT_BYTES;

/// The reason for closing a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloseReason {
    /// No request arrived in time.
    Idle,
    /// The client stopped reading a response.
    Stalled,
}

/// Tracks a connection's requests for timeouts.
pub(super) struct Activity {
    idle: Mutex<Duration>,
    stall: Duration,
    state: Mutex<State>,
}

struct State {
    /// When the last request ended or, if there was none, when the connection opened.
    quiet_since: Instant,
    begun: u64,
    /// In-flight requests by ID. The value is the time since which the client has left a response chunk unread, if it
    /// has.
    requests: BTreeMap<u64, Option<Instant>>,
}

/// Guard for an in-flight request, held until its response completes.
pub(super) struct InFlightRequest {
    activity: Arc<Activity>,
    number: u64,
}

impl Activity {
    pub(super) fn new(idle: Duration, stall: Duration) -> Arc<Self> {
        let state = State { quiet_since: Instant::now(), begun: 0, requests: BTreeMap::new() };
        Arc::new(Self { idle: Mutex::new(idle), stall, state: Mutex::new(state) })
    }

    /// Sets the idle timeout.
    pub(super) fn set_idle_timeout(&self, idle: Duration) {
        *self.idle.lock_unpoisoned() = idle;
    }

    /// Returns the number of in-flight requests.
    pub(super) fn in_flight(&self) -> usize {
        self.lock().requests.len()
    }

    pub(super) fn begin(self: &Arc<Self>) -> InFlightRequest {
        let mut state = self.lock();
        let number = state.begun;
        state.begun = state.begun.saturating_add(1);
        state.requests.insert(number, None);
        InFlightRequest { activity: Arc::clone(self), number }
    }

    /// Completes when the connection is idle or stalled for too long.
    pub(super) async fn timed_out(&self) -> CloseReason {
        loop {
            let idle = *self.idle.lock_unpoisoned();
            let checked = self.lock().check_timeouts(Instant::now(), idle, self.stall);
            match checked {
                Ok(deadline) => sleep_until(deadline).await,
                Err(reason) => return reason,
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock_unpoisoned()
    }
}

impl State {
    /// Returns the earliest time at which the connection could time out, or an error if it already has.
    fn check_timeouts(
        &self,
        now: Instant,
        idle: Duration,
        stall: Duration,
    ) -> Result<Instant, CloseReason> {
        if self.requests.is_empty() {
            let deadline = self.quiet_since.saturating_add(idle);
            return if now >= deadline { Err(CloseReason::Idle) } else { Ok(deadline) };
        }
        // Each request has the time since which its response has been unread, if it has.
        let oldest_unread = self.requests.values().flatten().min();
        let deadline = oldest_unread
            .map_or(now.saturating_add(idle.min(stall)), |since| since.saturating_add(stall));
        if now >= deadline { Err(CloseReason::Stalled) } else { Ok(deadline) }
    }
}

impl InFlightRequest {
    fn set_unread_since(&self, since: Option<Instant>) {
        self.activity.lock().requests.insert(self.number, since);
    }
}

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        let mut state = self.activity.lock();
        state.requests.remove(&self.number);
        state.quiet_since = Instant::now();
    }
}

/// A response body, split into bounded chunks. Holds the request's resources until it completes.
pub(super) struct ResponseBody {
    body: Body,
    /// Unsent remainder of the last frame.
    rest: Bytes,
    in_flight: InFlightRequest,
    _memory: Option<MemoryPermit>,
}

impl ResponseBody {
    pub(super) fn new(
        body: Body,
        in_flight: InFlightRequest,
        memory: Option<MemoryPermit>,
    ) -> Self {
        Self { body, rest: Bytes::new(), in_flight, _memory: memory }
    }

    /// Returns the next chunk. All but the last are copied, so that they do not keep the entire buffer allocated.
    fn take_chunk(&mut self) -> Bytes {
        if self.rest.len() <= UNSENT_BYTES {
            return std::mem::take(&mut self.rest);
        }
        Bytes::copy_from_slice(&self.rest.split_to(UNSENT_BYTES))
    }
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = io::Error;

    /// Returns the next chunk, and starts the stall timeout, which the next poll stops.
    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let this = self.get_mut();
        // Being polled means that the previous chunk was consumed.
        this.in_flight.set_unread_since(None);
        while this.rest.is_empty() {
            // The status is already sent, so a panic can only break off the response.
            let poll = || Pin::new(&mut this.body).poll_frame(context);
            match ready!(contain(crate::panics::COMPONENT, poll).map_err(io::Error::other)?) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => this.rest = data,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                ended => return Poll::Ready(ended),
            }
        }
        this.in_flight.set_unread_since(Some(Instant::now()));
        Poll::Ready(Some(Ok(Frame::data(this.take_chunk()))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.rest.len() as u64;
        let body = self.body.size_hint();
        let mut hint = SizeHint::new();
        hint.set_lower(body.lower().saturating_add(rest));
        if let Some(upper) = body.upper() {
            hint.set_upper(upper.saturating_add(rest));
        }
        hint
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use http_body_util::{BodyExt as _, StreamBody};

    use super::*;

    const IDLE: Duration = Duration::from_secs(10);
    const STALL: Duration = Duration::from_secs(300);

    fn answer(activity: &Arc<Activity>, pieces: Vec<Vec<u8>>) -> ResponseBody {
        let frames = pieces.into_iter().map(|piece| Ok(Frame::data(Bytes::from(piece))));
        ResponseBody::new(
            StreamBody::new(stream::iter(frames)).boxed_unsync(),
            activity.begin(),
            None,
        )
    }

    fn check_timeouts(activity: &Activity, after: Duration) -> Option<CloseReason> {
        let state = activity.lock();
        let now = state.quiet_since + after;
        let check_timeouts = state.check_timeouts(now, IDLE, STALL);
        assert!(
            check_timeouts.is_err() || check_timeouts.is_ok_and(|again| again > now),
            "it is looked at again"
        );
        check_timeouts.err()
    }

    #[test]
    fn idle_timeout_applies_only_without_requests() {
        let activity = Activity::new(IDLE, STALL);
        assert_eq!(
            (check_timeouts(&activity, IDLE / 2), check_timeouts(&activity, IDLE)),
            (None, Some(CloseReason::Idle))
        );
        let watch = activity.begin();
        assert_eq!(check_timeouts(&activity, STALL * 20), None, "nothing happens for hours");
        drop(watch);
        assert_eq!(
            (check_timeouts(&activity, IDLE / 2), check_timeouts(&activity, IDLE)),
            (None, Some(CloseReason::Idle))
        );
    }

    #[tokio::test]
    async fn unread_response_closes_the_connection() {
        let activity = Activity::new(IDLE, STALL);
        let _quick = activity.begin();
        let mut slow = answer(&activity, vec![vec![1; 9], vec![2; 9]]);
        assert_eq!(check_timeouts(&activity, STALL * 2), None, "the client waits");
        slow.frame().await.expect("a piece").expect("no error");
        assert_eq!(
            (check_timeouts(&activity, STALL / 2), check_timeouts(&activity, STALL * 2)),
            (None, Some(CloseReason::Stalled))
        );
        while slow.frame().await.is_some() {}
        assert_eq!(check_timeouts(&activity, STALL * 2), None, "it has taken all");
    }

    #[tokio::test]
    async fn response_arrives_intact_in_small_chunks() {
        let activity = Activity::new(IDLE, STALL);
        let whole: Vec<u8> = (0..UNSENT_BYTES * 3 + 5).map(|at| at as u8).collect();
        let mut body = answer(&activity, vec![Vec::new(), whole.clone(), vec![7]]);
        let mut taken = Vec::new();
        while let Some(frame) = body.frame().await {
            let piece = frame.expect("no error").into_data().expect("data");
            assert!((1..=UNSENT_BYTES).contains(&piece.len()));
            taken.extend_from_slice(&piece);
        }
        assert!(taken[..whole.len()] == whole && taken[whole.len()..] == [7]);
    }
}
