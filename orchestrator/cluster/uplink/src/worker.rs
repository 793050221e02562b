//! The protocol with which a worker node watches its objects and calls the API on a voter (control-plane machine).
//! Workers have no replica of the store.
//!
//! ```text
//!  worker                                podium-node/1            voter
//!  agent, services, DNS ─ watch cache ◄── list, changes ──────── watch streams ◄── store
//!  status, events ─────── API client ──── calls ───────────────► API pipeline, as the node's user
//! ```
//!
//! The voter sends the objects that `podium_api::node_watch` selects for the node. It runs calls through the API
//! pipeline as `system:node:<name>`, so they are authorized like any client's. The node opens sessions over any
//! available transport ([`Dial`]), and both sides verify each other's keys first. The voter also sends the current
//! voter list, for future connections.

mod batch_codec;
mod certificate;
mod client;
mod concurrency;
mod dial;
mod members;
mod resume;
mod serve;
mod watch_client;
mod watch_server;
pub mod wire;

use futures::future::BoxFuture;

use crate::transport::OpenResult;
pub use crate::transport::Session;
pub use certificate::{NoCertificate, certify};
pub use client::{NO_VOTER, RemoteClient};
pub use dial::AnyVoter;
pub use members::{NoMembers, has_quorum, members};
pub(crate) use serve::serve_with_detail;
pub use serve::{AuthenticatedNode, NodeCertSigner, NodeService, ServeError, serve};
pub use watch_client::follow;

/// Opens sessions to any voter.
pub trait Dial: Send + Sync + 'static {
    /// Opens a session to any reachable voter.
    fn dial(&self) -> BoxFuture<'_, OpenResult>;
}
