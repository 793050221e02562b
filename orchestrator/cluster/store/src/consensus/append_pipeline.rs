//! Keeps several AppendEntries requests in flight to one follower. With only one, each write would wait a round trip
//! for the previous request, which is often just the notice of the previous commit.

use std::task::{Context, Poll};

use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesOrdered};
use futures::{FutureExt as _, StreamExt as _};

const REQUESTS_MAX: usize = 8;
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
    verdict: Verdict,
    response: Response,
}

struct Pipeline<'a, Response> {
    /// `None` once no more requests will be sent.
    requests: Option<BoxStream<'a, Request<'a, Response>>>,
    in_flight: FuturesOrdered<BoxFuture<'a, Finished<Response>>>,
    bytes: usize,
}

/// Returns the responses in the order of the requests, up to the first that is not [`Verdict::Accepted`].
///
/// A request that overtakes an earlier one gets a conflict. openraft would conclude that the follower has lost
/// acknowledged entries, so the stream ends without such a response. openraft then sends the request again, as the
/// first of a new stream.
pub(super) fn send<'a, Response: Send + 'a>(
    requests: BoxStream<'a, Request<'a, Response>>,
) -> BoxStream<'a, Response> {
    let mut pipeline =
        Pipeline { requests: Some(requests), in_flight: FuturesOrdered::new(), bytes: 0 };
    futures::stream::poll_fn(move |context| pipeline.poll_response(context)).boxed()
}

impl<'a, Response: Send + 'a> Pipeline<'a, Response> {
    /// Starts queued append requests until the limit on requests or bytes in flight is reached.
    fn fill(&mut self, context: &mut Context<'_>) {
        while self.in_flight.len() < REQUESTS_MAX
            && self.bytes < BYTES_MAX
            && let Some(requests) = &mut self.requests
            && let Poll::Ready(next) = requests.poll_next_unpin(context)
        {
            let Some(Request { bytes, exchange }) = next else {
                self.requests = None;
                return;
            };
            let has_overlapped = !self.in_flight.is_empty();
            let finish =
                move |(verdict, response)| Finished { bytes, has_overlapped, verdict, response };
            self.in_flight.push_back(exchange.map(finish).boxed());
            self.bytes = self.bytes.saturating_add(bytes);
        }
    }

    /// Returns the next response in request order. The stream ends after the first request that is not accepted.
    fn poll_response(&mut self, context: &mut Context<'_>) -> Poll<Option<Response>> {
        self.fill(context);
        let finished = match self.in_flight.poll_next_unpin(context) {
            Poll::Ready(Some(finished)) => finished,
            Poll::Ready(None) if self.requests.is_none() => return Poll::Ready(None),
            Poll::Ready(None) | Poll::Pending => return Poll::Pending,
        };
        self.bytes = self.bytes.saturating_sub(finished.bytes);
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

    fn answered(verdicts: &[Verdict]) -> Vec<usize> {
        let request = |(number, verdict): (usize, &Verdict)| Request {
            bytes: 1,
            exchange: ready((*verdict, number)).boxed(),
        };
        let requests: Vec<_> = verdicts.iter().enumerate().map(request).collect();
        send(iter(requests).boxed()).collect().now_or_never().unwrap()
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
            assert_eq!(send(requests.boxed()).next().now_or_never(), None);
            assert_eq!(sent.load(Ordering::Relaxed), expected);
        }
    }
}
