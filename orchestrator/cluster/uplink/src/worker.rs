//! A node without a replica, and the voter that it asks.
//!
//! ```text
//!  worker                               podium-node/1                     voter
//!  agent, services, names ─ Mirror ◄── follow ◄──── share, changes ──── tell ◄─ feeds ─ store
//!  status, events ───────── Remote ──────────────── calls ────────────► serve ── pipeline, as the node's user
//! ```
//!
//! The voter sends what `podium_api::share` says is the node's, and carries out calls through the pipeline as
//! `system:node:<name>`, so that the authorizer judges them like any client's. A session is opened by the node, by whatever
//! way it has ([`Dial`]); the voter has checked the node's key before it serves, and the node the voter's. Who votes, and so may
//! be asked next time, the voter says too.

mod certify;
mod client;
mod dial;
mod follow;
mod members;
mod packing;
mod serve;
mod tell;
mod turns;
pub mod wire;

use futures::future::BoxFuture;

pub use crate::way::Session;
pub use certify::{NoCertificate, certify};
pub use client::{NO_VOTER, Remote};
pub use dial::AnyVoter;
pub use follow::follow;
pub use members::{NoMembers, members};
pub(crate) use serve::serve_in;
pub use serve::{NodeCertifier, NodeService, ServeError, Visitor, serve};

/// Opens sessions with some voter.
pub trait Dial: Send + Sync + 'static {
    /// A new session with any voter that answers; the error says why there is none.
    fn dial(&self) -> BoxFuture<'_, Result<Box<dyn Session>, String>>;
}
