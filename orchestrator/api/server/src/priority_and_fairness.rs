//! API Priority and Fairness (APF, KEP-1040): decides whether a request runs, waits in a queue or is rejected. The code
//! reads no clock; the caller passes in the time.
//!
//! ```text
//!   request ── FlowSchemas ──► priority level and flow ── dispatcher ──► seated, queued or rejected
//! ```
//!
//! `flow_schemas` parses the configuration, `priority_level` holds the queues of one priority level, and `dispatcher`
//! allocates seats (units of concurrency) across levels. `http::priority_and_fairness` makes requests wait and decides
//! how long they hold their seats.

mod dispatcher;
mod flow_schemas;
mod priority_level;

pub(crate) use dispatcher::{DispatchResult, Dispatcher, LevelStats, RequestId, SeatRequest};
pub(crate) use flow_schemas::{Policy, RequestDigest, RequestTarget, Schema};
