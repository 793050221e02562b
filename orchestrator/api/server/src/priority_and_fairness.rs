//! Whose request is worked on next: Kubernetes' priority and fairness (KEP-1040), as decisions. Time is handed in.
//!
//! ```text
//!   request ── schemas ──► a level, and a flow in it ── hall ──► seated, waiting in one of its flow's queues, or refused
//! ```
//!
//! `schemas` reads what administrators have said, `level` has the queues of one level, and `hall` the seats of all. What waits for them,
//! and for how long a request needs its seats, is `http::turns`.

mod dispatcher;
mod flow_schemas;
mod priority_level;

pub(crate) use dispatcher::{DispatchResult, Dispatcher, RequestId, SeatRequest};
pub(crate) use flow_schemas::{Policy, RequestDigest, RequestTarget, Schema};
