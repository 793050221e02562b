//! API Priority and Fairness (APF, KEP-1040): flow control decisions, with time passed in.
//!
//! ```text
//!   request ── FlowSchemas ──► priority level and flow ── dispatcher ──► seated, queued or rejected
//! ```
//!
//! `schemas` parses the configuration, `level` holds one level's queues, and `hall` allocates seats across levels. `http::turns` does the
//! waiting and decides how long a request holds its seats.

mod dispatcher;
mod flow_schemas;
mod priority_level;

pub(crate) use dispatcher::{DispatchResult, Dispatcher, RequestId, SeatRequest};
pub(crate) use flow_schemas::{Policy, RequestDigest, RequestTarget, Schema};
