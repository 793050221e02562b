//! The part of the state that a node without a replica follows: what it needs for its work, and no more.
//!
//! | | what | kept |
//! |---|---|---|
//! | common | all objects of [`CLUSTER_WIDE`]; of Nodes and Machines their [`projection`]s; the [`certificates`] of Ingresses and Gateways | once, in [`SharedChanges`]s |
//! | its own | its Node and Machine; what has its name for an [`targeting`] (pods, Allotments, ReplicatedVolumes); what its pods refer to, and what their [`pvcs`] bring | by its `scope::NodeScope` |
//!
//! ```text
//!  store ── one reader ──► Router ── common ──► pages (for who begins), log (for who follows) ──┐
//!                            └────── by address, by name ──► keys to look at, of one node ──────┴─► Feed ──► Telling
//! ```
//!
//! A voter has one [`NodeWatches`], and a [`NodeWatch`] for each node that follows it; the node keeps a [`podium_store::WatchCache`]. How a
//! [`WatchBatch`] travels is elsewhere: `podium_uplink` sends it over TLS, the simulator over its network.
//!
//! # Invariants
//!
//! - After a telling the node holds exactly its share of the state at that revision. What happened in between may be left out.
//! - The first is not older than anything that was acknowledged before, so a node that comes from another voter never goes back.
//! - An event wakes only those whose share it changes. What changes for all wakes them seldom enough.
//! - Nothing waits for a slow node but keys of its own share, and a log that has an end. Behind that it begins anew.
//! - While nobody follows, nothing is kept and nothing is read.
//!
//! [`CLUSTER_WIDE`]: podium_types::node_scope::CLUSTER_WIDE

mod batch;
mod broadcast;
mod certificates;
mod image_peers;
mod projection;
mod pvcs;
mod router;
mod scope;
mod stream;
mod targeting;

use std::collections::BTreeSet;
use std::sync::Arc;

pub use batch::{BatchPart, SharedChanges, WatchBatch};
pub use image_peers::lenders;
pub use stream::{FeedError, NodeWatch, NodeWatches, PATIENCE, REMINDER, RETRY};

/// Storage keys.
type Keys = BTreeSet<Arc<str>>;

/// How much a node is told of the other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeDetail {
    /// What it takes to reach them.
    Digests,
    /// Their Nodes and Machines as they are, in which workers of the version before look for images.
    Whole,
}

#[cfg(test)]
mod tests;
