//! A node without a replica, and the voter that it asks.
//!
//! ```text
//!  worker                               podium-node/1                     voter
//!  agent, services, names ─ Mirror ◄── follow ◄──── share, changes ──── tell ◄─ feeds ─ store
//!  status, events ───────── Remote ──────────────── calls ────────────► serve ── pipeline, as the node's user
//! ```
//!
//! The voter sends what `podium_api::node_watch` says is the node's, and carries out calls through the pipeline as
//! `system:node:<name>`, so that the authorizer judges them like any client's. A session is opened by the node, by whatever
//! way it has ([`Dial`]); the voter has checked the node's key before it serves, and the node the voter's. Who votes, and so may
//! be asked next time, the voter says too.

mod batch_codec;
mod certificate;
mod client;
mod concurrency;
mod dial;
mod members;
mod serve;
mod watch_client;
mod watch_server;
pub mod wire;

use futures::future::BoxFuture;

pub use crate::transport::Session;
pub use certificate::{NoCertificate, certify};
pub use client::{NO_VOTER, RemoteClient};
pub use dial::AnyVoter;
pub use members::{NoMembers, members};
pub(crate) use serve::serve_in;
pub use serve::{AuthenticatedNode, NodeCertifier, NodeService, ServeError, serve};
pub use watch_client::follow;

/// Opens sessions with some voter.
pub trait Dial: Send + Sync + 'static {
    /// A new session with any voter that answers; the error says why there is none.
    fn dial(&self) -> BoxFuture<'_, Result<Box<dyn Session>, String>>;
}
