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
pub mod authentication;
pub mod authorization;
pub mod bootstrap;
pub mod bugs;
pub mod callbacks;
pub mod calls;
pub mod changes;
pub mod client;
mod environment;
mod fairness;
pub mod http;
pub mod machines;
mod memory;
pub mod panics;
pub mod patch;
pub mod pipeline;
mod query;
pub mod registry;
mod request_info;
pub mod rotation;
pub mod scaling;
pub mod seams;
mod service_endpoints;
pub mod share;
pub mod shipped;
pub mod status;
mod stored_objects;
pub mod streams;
mod versions;

// Former paths.
pub mod auth {
    pub use crate::authentication::{
        admin_keys as administrators, client_certificate as certificate, *,
    };
    pub use crate::authorization::*;
}
pub use authentication::{certificate_signer as certifier, tokens};

pub use authentication::User;
pub use pipeline::{Pipeline, Target};
pub use podium_types::Resource;
pub use status::Status;
