//! The Kubernetes API: resources, verbs, patches, admission, authorization, HTTP, streaming.
//!
//! ```text
//!  kubectl ── TLS ──► http ── verbs ──► pipeline ── transactions ──► store
//!                      │                   ▲
//!        log, exec ────┘                   └── controllers, agent (in process, as system users)
//!                      ▼
//!                 streams::PodStreams, machines::MachineStreams (the node)
//! ```
//!
//! A resource is an entry of the [`registry`]; no kind has a handler of its own. [`pipeline`] carries out the verbs on a
//! [`podium_store::StoreHandle`], with time and randomness handed in, so the simulator runs the same code. [`http`] is
//! what only a server needs: negotiation, tables, discovery, watch streams, upgrades. What the kinds look like, what
//! their fields default to and which values are valid is in `podium-types`.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

pub mod admission;
pub mod audit;
pub mod auth;
pub mod bootstrap;
pub mod bugs;
pub mod callbacks;
pub mod calls;
pub mod certifier;
pub mod changes;
pub mod client;
pub mod expressions;
mod fairness;
pub mod http;
pub mod machines;
mod memory;
pub mod panics;
pub mod patch;
pub mod pipeline;
pub mod registry;
pub mod rotation;
pub mod scaling;
pub mod seams;
pub mod share;
pub mod shipped;
mod sign_in;
pub mod status;
pub mod streams;
pub mod tokens;
mod versions;

pub use auth::User;
pub use pipeline::{Pipeline, Target};
pub use podium_types::Resource;
pub use status::Status;
