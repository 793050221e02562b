//! The Kubernetes API server (the counterpart of kube-apiserver): resources, verbs, patches, admission, authorization, HTTP and streaming.
//!
//! ```text
//!  kubectl ── TLS ──► http ── verbs ──► pipeline ── transactions ──► store
//!                      │                   ▲
//!        log, exec ────┘                   └── controllers, agent (in process, as system users)
//!                      ▼
//!                 streams::PodStreams, machines::MachineStreams (the node)
//! ```
//!
//! Resources are entries in the [`registry`]; no kind has its own handler. [`pipeline`] executes verbs on a [`podium_store::StoreHandle`]
//! with injected time and randomness, so the simulator runs the same code. [`http`] adds content negotiation, Tables, discovery, watch
//! streams and protocol upgrades. Schemas, defaulting and validation are in `podium-types`.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

pub mod admission;
pub mod audit;
pub mod authentication;
pub mod authorization;
pub mod bootstrap;
pub mod builtin_objects;
pub mod client;
mod crd_conversion;
mod decode_cache;
mod environment;
mod gateway_view;
pub mod host_traits;
pub mod http;
pub mod key_rotation;
pub mod key_watch;
pub mod lockout;
pub mod machines;
pub mod node_watch;
pub mod panics;
pub mod patch;
pub mod pipeline;
pub mod planted_bugs;
mod priority_and_fairness;
mod query;
pub mod registry;
mod request_info;
pub mod revocations;
pub mod scaling;
mod service_endpoints;
pub mod status;
pub mod step_executor;
mod stored;
mod stored_objects;
pub mod streams;
pub mod webhook_client;
pub mod yaml;

pub use authentication::User;
pub use pipeline::{Pipeline, Target};
pub use podium_cel::expressions;
pub use podium_types::Resource;
pub use status::Status;
