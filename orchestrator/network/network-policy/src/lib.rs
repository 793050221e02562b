//! NetworkPolicy evaluation: decides whether a connection is allowed, and by which policy. Does no I/O.
//!
//! A [`Policy`] is a parsed NetworkPolicy. An [`Identity`] holds the pod attributes that policies can match; nodes
//! learn the identities of remote pods from a per-node list, the [`pod_roster`]. [`judge`] evaluates one connection.
//!
//! An [`allow_list`] has the same decisions for all of a pod's connections, within the limits of a node.
//! `podium-network-policy-rules` turns it into kernel rules.
//!
//! Specification: Kubernetes' `networking.k8s.io/v1` NetworkPolicy.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

pub mod allow_list;
mod gateway;
mod identity;
mod ip_blocks;
pub mod pod_roster;
mod policy;
mod verdict;

pub use gateway::GatewayPort;
pub use identity::{Identity, Labels, NamedPort, Protocol, labels_of};
pub use policy::{Direction, IpBlock, Peer, Policy, Port, Rule, Selection};
pub use verdict::{ConnectionEnd, PolicyDecision, Verdict, evaluate};

/// Namespace label. The value `allow` lets the namespace's pods reach the cloud metadata service.
pub const METADATA_LABEL: &str = "podium.dev/cloud-metadata";
