//! Node-scoped watch: a single stream in which a control-plane machine (voter) sends a worker node all the objects that
//! the node needs. It replaces the separate watches of the kubelet and kube-proxy. The set of objects that a node
//! receives is its *scope*.
//!
//! | scope | contents | held |
//! |---|---|---|
//! | common | all [`CLUSTER_WIDE`] objects; trimmed Nodes and Machines ([`projection`]); the [`certificates`] of Ingresses and Gateways | once, in [`SharedChanges`]s |
//! | per node | its Node and Machine; objects assigned to it ([`targeting`]: pods, Allotments, ResourceSlices, ReplicatedVolumes); objects that its pods and their [`pvcs`] reference | in its `scope::NodeScope` |
//!
//! ```text
//!  store ── one reader ──► Router ── common ──► pages (initial sync), log (updates) ───┐
//!                            └────── by assignment or key ──► one node's dirty keys ───┴─► NodeWatch ──► WatchBatch
//! ```
//!
//! A voter has one [`NodeWatches`], and a [`NodeWatch`] per subscribed node; the node keeps a
//! [`podium_store::WatchCache`]. `podium_uplink` sends each [`WatchBatch`] over TLS, and the simulator over its own
//! network.
//!
//! # Invariants
//!
//! - After an update, the node holds exactly its scope at that revision. Intermediate states may be skipped.
//! - The first update includes all acknowledged writes, so a node that switches voters never goes back in time.
//! - An event wakes only the nodes that it affects. Wakeups for common changes are rate-limited.
//! - A slow node buffers only the keys of its scope and a bounded log. If it falls behind the log, it resyncs.
//! - Without subscribers, nothing is cached or read.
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

pub use batch::{BatchPart, Checksum, SharedChanges, WatchBatch, compute_checksum};
pub use image_peers::lenders;
pub use stream::{FeedError, HEARTBEAT_INTERVAL, NodeWatch, NodeWatches, RETRY, STREAM_TIMEOUT};

/// A set of store keys.
type Keys = BTreeSet<Arc<str>>;

/// The level of detail that a node receives about other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeDetail {
    /// Only the fields needed to reach them.
    Digests,
    /// Full Nodes and Machines. Workers that run the previous release need them to find peers that have an image.
    Whole,
}

#[cfg(test)]
mod tests;
