//! API Priority and Fairness (flow control) middleware. A request holds seats of its priority level while it executes;
//! [`crate::priority_and_fairness`] schedules them.
//!
//! ```text
//!   request ── seats ──► response headers ── seats ──► chunk ── client reads it ── seats ──► chunk …
//! ```
//!
//! A seat is a unit of server concurrency, and is held only while the server works on the request. A list holds them
//! while producing each chunk, and a watch until its initial events are sent. A request that waits for a webhook, its
//! body or the store gives up its seats if other requests need them, and queues again afterwards. Client memory limits
//! (`clients`) bound the queued requests.
//!
//! Unauthenticated clients have their own thread (`handshake_thread`) and need no seats. Neither do logs, exec and
//! proxy streams.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{self, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::stream;
use http::HeaderValue;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body as _, Frame};
use podium_std_ext::MutexExt as _;
use podium_store::View;
use podium_telemetry::Exposition;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};

use crate::decode_cache::DecodeCache;
use crate::priority_and_fairness::{
    DispatchResult, Dispatcher, Policy, RequestId, Schema, SeatRequest,
};
use crate::status::Status;

use super::RequestContext;
use super::connection::limits::{SeatLimits, UNSENT_BYTES};
use super::response::{Body, Reply};
use super::route::Route;

mod metrics;
mod work_estimate;

use metrics::Counts;

const SCHEMA_HEADER: &str = "x-kubernetes-pf-flowschema-uid";
const LEVEL_HEADER: &str = "x-kubernetes-pf-prioritylevel-uid";

pub(super) struct FlowController {
    policy: DecodeCache<Policy>,
    /// Store key prefixes of FlowSchemas and priority levels.
    prefixes: [String; 2],
    /// Randomized flow hashing, so that a client cannot choose a name that collides with another's queues.
    flows: RandomState,
    allocator: Arc<SeatAllocator>,
}

/// The allocator of API Priority and Fairness seats, shared by all requests.
struct SeatAllocator {
    seat_limits: SeatLimits,
    origin: Instant,
    locked: Mutex<AllocatorState>,
    counts: Counts,
}

struct AllocatorState {
    dispatcher: Dispatcher,
    /// The policy that the dispatcher is configured with.
    policy: Option<Arc<Policy>>,
    last_ticket: u64,
    /// Wakers of queued requests. Dropping one wakes its request.
    wakers: BTreeMap<RequestId, oneshot::Sender<()>>,
}

/// A request's flow control classification.
#[derive(Default)]
pub(super) struct Classification {
    /// The UIDs of the FlowSchema and the priority level.
    uids: [Option<HeaderValue>; 2],
    /// The request's seats. `None` if it is exempt from flow control.
    seat: Option<Seat>,
}

/// A request's seats or queue entry, released on drop.
struct Seat {
    allocator: Arc<SeatAllocator>,
    claim: SeatRequest,
}

impl FlowController {
    pub(super) fn new(seat_limits: SeatLimits) -> Self {
        let dispatcher = Dispatcher::new(seat_limits.seats, seat_limits.min_hold);
        let state = Mutex::new(AllocatorState {
            dispatcher,
            policy: None,
            last_ticket: 0,
            wakers: BTreeMap::new(),
        });
        let kinds = [resources::FLOW_SCHEMAS, resources::PRIORITY_LEVELS];
        Self {
            policy: DecodeCache::default(),
            prefixes: kinds.map(|kind| ObjectKey::prefix(&kind, None)),
            flows: RandomState::new(),
            allocator: Arc::new(SeatAllocator {
                seat_limits,
                origin: Instant::now(),
                locked: state,
                counts: Counts::new(),
            }),
        }
    }

    /// How many requests wait for seats.
    pub(super) fn waiting(&self) -> usize {
        self.allocator.update(|seats, _| seats.dispatcher.waiting())
    }

    /// Writes the metrics of all levels.
    pub(super) fn write(&self, page: &mut Exposition, state: &View) {
        let policy = self.read_policy(state);
        self.allocator.update(|seats, now| seats.configure(&policy, now));
        self.allocator
            .counts
            .write(page, &self.allocator.update(|seats, _| seats.dispatcher.levels()));
    }

    fn read_policy(&self, state: &View) -> Arc<Policy> {
        let records = || self.prefixes.iter().flat_map(|prefix| state.range(prefix));
        self.policy.get_or_parse("", records, Policy::read)
    }

    /// Matches a request to a FlowSchema, and prepares its request for seats at that schema's priority level. An exempt
    /// request needs no seat. The UIDs of the schema and the level are for the response headers.
    pub(super) fn classify(
        &self,
        context: &RequestContext<'_>,
        route: &Route,
        state: &View,
    ) -> Classification {
        let Some(digest) = work_estimate::digest_request(context, route) else {
            return Classification::default();
        };
        let policy = self.read_policy(state);
        let Some(schema) = policy.classify(digest) else { return Classification::default() };
        let Schema { name, uid, level, level_uid, .. } = schema;
        let uids = [uid, level_uid].map(|uid| HeaderValue::from_str(uid).ok());
        if schema.is_exempt {
            return Classification { uids, seat: None };
        }
        let request_id = self.allocator.update(|seats, now| {
            seats.configure(&policy, now);
            seats.last_ticket = seats.last_ticket.saturating_add(1);
            RequestId(seats.last_ticket)
        });
        let flow = self.flows.hash_one((name, schema.distinguisher(digest)));
        // The width is the number of seats that the request occupies.
        let max_width = (self.allocator.seat_limits.seats / 2).saturating_add(1);
        let width = work_estimate::width(context, route, digest.verb, state, max_width);
        let claim = SeatRequest { request_id, level: Arc::clone(level), flow, width };
        Classification { uids, seat: Some(Seat { allocator: Arc::clone(&self.allocator), claim }) }
    }
}

impl AllocatorState {
    fn configure(&mut self, policy: &Arc<Policy>, now: Duration) {
        if !self.policy.as_ref().is_some_and(|current| Arc::ptr_eq(current, policy)) {
            self.dispatcher.reconfigure(policy, now);
            self.policy = Some(Arc::clone(policy));
        }
    }
}

impl SeatAllocator {
    /// Runs a closure under the lock, then wakes the requests that have been given seats.
    fn update<T>(&self, action: impl FnOnce(&mut AllocatorState, Duration) -> T) -> T {
        let mut locked = self.locked.lock_unpoisoned();
        let result = action(&mut locked, self.origin.elapsed());
        let AllocatorState { dispatcher, wakers, .. } = &mut *locked;
        dispatcher.take_dispatched().for_each(|request_id| drop(wakers.remove(&request_id)));
        result
    }
}

impl Classification {
    /// Waits until the request may begin.
    ///
    /// # Errors
    /// 429 if its queue is full, or it has waited too long.
    pub(super) async fn begin(&self) -> Result<(), Status> {
        let Some(seat) = &self.seat else { return Ok(()) };
        let level = &seat.claim.level;
        let counts = &seat.allocator.counts;
        let arrived = Instant::now();
        let (reason, explanation) =
            match timeout(seat.allocator.seat_limits.wait, seat.acquire(true)).await {
                Ok(true) => {
                    counts.began(level, arrived.elapsed());
                    return Ok(());
                }
                Ok(false) => ("queue-full", "has no capacity for the request"),
                Err(_) => ("time-out", "queued the request for too long"),
            };
        seat.leave();
        counts.refused(level, reason);
        podium_limits::sizing::API_SEATS.report();
        let message = format!(
            "Too many requests, please try again later: the priority level {level:?} {explanation}"
        );
        Err(Status::retry_after(message, Duration::ZERO))
    }

    /// Runs the request's future, which must hold its seats whenever it is polled. The dispatcher may take them away
    /// while the future is suspended, so they are reacquired before the next poll.
    pub(super) async fn run_with_seats<Work: Future>(
        &self,
        mut work: Pin<&mut Work>,
    ) -> Work::Output {
        let Some(seat) = &self.seat else { return work.await };
        loop {
            let step =
                poll_fn(|task| Poll::Ready(seat.run_as_working(|| work.as_mut().poll(task))));
            if let Poll::Ready(done) = step.await {
                return done;
            }
            // Suspend until the inner future wakes this task.
            futures::pending!();
            if !seat.allocator.update(|seats, _| seats.dispatcher.is_seated(seat.claim.request_id))
            {
                seat.acquire(false).await;
            }
        }
    }

    /// Adds the flow control headers to a response, and keeps its body under flow control while it is being produced.
    pub(super) fn attach_to_response(self, mut reply: Reply) -> Reply {
        for (name, uid) in [SCHEMA_HEADER, LEVEL_HEADER].into_iter().zip(self.uids) {
            if let Some(uid) = uid {
                reply.headers_mut().insert(name, uid);
            }
        }
        let is_complete = reply.body().size_hint().exact().is_some();
        let Some(seat) = self.seat else { return reply };
        // Only the streamed body of a request that needs several seats stays under flow control.
        if is_complete || seat.claim.width <= 1 {
            return reply;
        }
        seat.leave();
        reply.map(|body| {
            let rest = SeatedBody { body, seat: Some(seat), produced: VecDeque::new() };
            let frames =
                stream::unfold(rest, |mut rest| async { Some((rest.next().await?, rest)) });
            StreamBody::new(frames).boxed_unsync()
        })
    }
}

impl Seat {
    /// Waits for seats. `is_new` is false for a request that has already begun, which is never rejected. Returns false
    /// if a new request is rejected because its queue is full.
    async fn acquire(&self, is_new: bool) -> bool {
        let (outcome, wakeup) = self.allocator.update(|seats, now| {
            let outcome = seats.dispatcher.enter(&self.claim, is_new, now);
            if outcome != DispatchResult::Waiting {
                return (outcome, None);
            }
            let (waker, wakeup) = oneshot::channel();
            seats.wakers.insert(self.claim.request_id, waker);
            (outcome, Some(wakeup))
        });
        if let Some(mut wakeup) = wakeup {
            // Suspended requests lose their seats after `min_hold`, but only when the dispatcher runs.
            while timeout(self.allocator.seat_limits.min_hold, &mut wakeup).await.is_err() {
                self.allocator.update(|seats, now| seats.dispatcher.dispatch(now));
            }
        }
        if outcome != DispatchResult::Refused && self.claim.width > 1 {
            // Without a yield, work finishes before other requests see the seats taken, so they queue unfairly in the
            // runtime instead. Yielding also lets the thread poll its sockets.
            yield_now().await;
        }
        outcome != DispatchResult::Refused
    }

    fn run_as_working<T>(&self, work: impl FnOnce() -> T) -> T {
        self.allocator.update(|seats, _| seats.dispatcher.set_working(self.claim.request_id, true));
        let done = work();
        self.allocator
            .update(|seats, _| seats.dispatcher.set_working(self.claim.request_id, false));
        done
    }

    fn leave(&self) {
        self.allocator.update(|seats, now| {
            seats.wakers.remove(&self.claim.request_id);
            seats.dispatcher.leave(self.claim.request_id, now);
        });
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.leave();
    }
}

/// A body frame, or `None` at the end.
type BodyFrame = Option<io::Result<Frame<Bytes>>>;

/// A response body that is still being produced.
struct SeatedBody {
    body: Body,
    /// The request's seats. `None` once the initial content has been produced.
    seat: Option<Seat>,
    produced: VecDeque<BodyFrame>,
}

impl SeatedBody {
    /// Returns the next frame. While the initial content is being produced, takes seats for each batch of frames.
    async fn next(&mut self) -> BodyFrame {
        if self.produced.is_empty()
            && let Some(seat) = self.seat.take()
        {
            seat.acquire(false).await;
            let has_more =
                poll_fn(|task| Poll::Ready(seat.run_as_working(|| self.produce(task)))).await;
            seat.leave();
            self.seat = has_more.then_some(seat);
        }
        match self.produced.pop_front() {
            Some(frame) => frame,
            None => self.body.frame().await,
        }
    }

    /// Produces frames up to the unsent data limit. Returns true if more may be ready.
    fn produce(&mut self, task: &mut task::Context<'_>) -> bool {
        let mut bytes = 0;
        while bytes < UNSENT_BYTES {
            let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(task) else {
                return false;
            };
            let length =
                frame.as_ref().and_then(|frame| Some(frame.as_ref().ok()?.data_ref()?.len()));
            self.produced.push_back(frame);
            let Some(length) = length else { return false };
            bytes += length;
        }
        true
    }
}
