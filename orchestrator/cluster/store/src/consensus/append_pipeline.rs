//! Keeps several AppendEntries requests in flight to one follower. With only one, each write would wait a round trip
//! for the previous request, which is often just the notice of the previous commit.
//!
//! On a slow link the requests are spread over the round trip. Otherwise a burst of writes would take all of them, one
//! entry each, and the next writes would wait for most of a round trip.

use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesOrdered};
use futures::{FutureExt as _, StreamExt as _};
use openraft::AsyncRuntime;
use openraft::async_runtime::Instant as _;

/// Each request costs both members CPU time and the follower a sync, so more of them lower the write rate.
const REQUESTS_MAX: usize = 8;
/// A client's write must not wait for the notice of its previous commit, so this many requests are sent at once.
const UNPACED_REQUESTS: usize = 2;
/// The resolution of timers. Requests are not spread over a round trip that would need shorter pauses.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// No further request is sent while this much is in flight, because it could time out behind the others on a slow link.
const BYTES_MAX: usize = 64 * 1024;

/// What the follower did with a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It has all entries of the request.
    Accepted,
    /// It lacks the entry before them.
    Conflict,
    /// Anything else, including an error or a partial acceptance.
    Other,
}

/// A request, which is sent when its exchange is first polled.
pub(super) struct Request<'a, Response> {
    pub(super) bytes: usize,
    pub(super) exchange: BoxFuture<'a, (Verdict, Response)>,
}

struct Finished<Response> {
    bytes: usize,
    /// Whether an earlier request was in flight when this one was sent.
    has_overlapped: bool,
    round_trip: Duration,
    verdict: Verdict,
    response: Response,
}

struct Pipeline<'a, Response> {
    /// `None` once no more requests will be sent.
    requests: Option<BoxStream<'a, Request<'a, Response>>>,
    in_flight: FuturesOrdered<BoxFuture<'a, Finished<Response>>>,
    bytes: usize,
    /// The estimated time from a request to its response.
    round_trip: Duration,
    /// Ends when the next request is due.
    pause: Option<BoxFuture<'static, ()>>,
}

/// Returns the responses in the order of the requests, up to the first that is not [`Verdict::Accepted`].
///
/// A request that overtakes an earlier one gets a conflict. openraft would conclude that the follower has lost
/// acknowledged entries, so the stream ends without such a response. openraft then sends the request again, as the
/// first of a new stream.
pub(super) fn send<'a, R: AsyncRuntime, Response: Send + 'a>(
    requests: BoxStream<'a, Request<'a, Response>>,
) -> BoxStream<'a, Response> {
    let mut pipeline = Pipeline {
        requests: Some(requests),
        in_flight: FuturesOrdered::new(),
        bytes: 0,
        round_trip: Duration::ZERO,
        pause: None,
    };
    futures::stream::poll_fn(move |context| pipeline.poll_response::<R>(context)).boxed()
}

/// Returns the next estimate of the round trip. It falls at once, but at most doubles, so that one stalled request does
/// not delay the next ones.
fn estimate_round_trip(previous: Duration, measured: Duration) -> Duration {
    measured.min(previous.max(PAUSE_MIN).saturating_mul(2))
}

impl<'a, Response: Send + 'a> Pipeline<'a, Response> {
    /// Starts queued append requests until the limit on requests or bytes in flight is reached.
    fn fill<R: AsyncRuntime>(&mut self, context: &mut Context<'_>) {
        while self.in_flight.len() < REQUESTS_MAX
            && self.bytes < BYTES_MAX
            && self.poll_pause(context).is_ready()
            && let Some(requests) = &mut self.requests
            && let Poll::Ready(next) = requests.poll_next_unpin(context)
        {
            let Some(Request { bytes, exchange }) = next else {
                self.requests = None;
                return;
            };
            let has_overlapped = !self.in_flight.is_empty();
            let sent_at = R::Instant::now();
            let finished = async move {
                let (verdict, response) = exchange.await;
                Finished { bytes, has_overlapped, round_trip: sent_at.elapsed(), verdict, response }
            };
            self.in_flight.push_back(finished.boxed());
            self.bytes = self.bytes.saturating_add(bytes);
            let pause = self.round_trip.checked_div(REQUESTS_MAX as u32).unwrap_or_default();
            self.pause = (pause >= PAUSE_MIN).then(|| R::sleep(pause).boxed());
        }
    }

    /// Is ready when the next request is due.
    fn poll_pause(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.in_flight.len() >= UNPACED_REQUESTS
            && let Some(pause) = &mut self.pause
        {
            ready!(pause.poll_unpin(context));
            self.pause = None;
        }
        Poll::Ready(())
    }

    /// Returns the next response in request order. The stream ends after the first request that is not accepted.
    fn poll_response<R: AsyncRuntime>(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Response>> {
        self.fill::<R>(context);
        let finished = match self.in_flight.poll_next_unpin(context) {
            Poll::Ready(Some(finished)) => finished,
            Poll::Ready(None) if self.requests.is_none() => return Poll::Ready(None),
            Poll::Ready(None) | Poll::Pending => return Poll::Pending,
        };
        self.bytes = self.bytes.saturating_sub(finished.bytes);
        self.round_trip = estimate_round_trip(self.round_trip, finished.round_trip);
        if finished.verdict != Verdict::Accepted {
            self.requests = None;
            self.in_flight = FuturesOrdered::new();
        }
        // A request that overlapped an earlier one may have overtaken it, so its conflict proves nothing and is not
        // reported.
        let is_unreliable = finished.verdict == Verdict::Conflict && finished.has_overlapped;
        Poll::Ready((!is_unreliable).then_some(finished.response))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::future::ready;
    use futures::stream::iter;

    use super::Verdict::{Accepted, Conflict, Other};
    use super::*;
    use crate::TokioRuntime;

    fn answered(verdicts: &[Verdict]) -> Vec<usize> {
        let request = |(number, verdict): (usize, &Verdict)| Request {
            bytes: 1,
            exchange: ready((*verdict, number)).boxed(),
        };
        let requests: Vec<_> = verdicts.iter().enumerate().map(request).collect();
        send::<TokioRuntime, _>(iter(requests).boxed()).collect().now_or_never().unwrap()
    }

    #[test]
    fn stream_ends_at_the_first_response_that_is_not_an_acceptance() {
        assert_eq!(answered(&[Accepted, Accepted, Accepted]), [0, 1, 2]);
        assert_eq!(answered(&[Accepted, Other, Accepted]), [0, 1]);
        assert_eq!(answered(&[Conflict, Accepted]), [0]);
    }

    #[test]
    fn conflict_of_a_request_that_may_have_overtaken_another_is_not_reported() {
        assert_eq!(answered(&[Accepted, Conflict, Accepted]), [0]);
    }

    #[test]
    fn one_stalled_request_at_most_doubles_the_estimated_round_trip() {
        let milliseconds = Duration::from_millis;
        assert_eq!(estimate_round_trip(milliseconds(20), milliseconds(900)), milliseconds(40));
        assert_eq!(estimate_round_trip(milliseconds(40), milliseconds(21)), milliseconds(21));
        assert_eq!(estimate_round_trip(Duration::ZERO, milliseconds(20)), milliseconds(2));
    }

    #[test]
    fn requests_in_flight_are_bounded_by_number_and_size() {
        for (bytes, expected) in [(1, REQUESTS_MAX), (BYTES_MAX / 2, 2), (10 * BYTES_MAX, 1)] {
            let sent = &AtomicUsize::new(0);
            let unanswered = move || async move {
                sent.fetch_add(1, Ordering::Relaxed);
                std::future::pending::<(Verdict, ())>().await
            };
            let requests = futures::stream::repeat_with(move || Request {
                bytes,
                exchange: unanswered().boxed(),
            });
            assert_eq!(send::<TokioRuntime, _>(requests.boxed()).next().now_or_never(), None);
            assert_eq!(sent.load(Ordering::Relaxed), expected);
        }
    }
}
