//! What NetworkPolicies mean: who may open a connection to whom, and which policy says so. Pure.
//!
//! A [`Policy`] is the object, read once. An [`Identity`] is all that policies can ask of a pod; nodes learn those of each other's
//! pods from a [`pod_roster`]. [`judge`] answers for one connection.
//!
//! Deliberately elsewhere: the same answer for all connections at once, as rules for a kernel (`podium-network-policy-rules`).
//!
//! Specification: Kubernetes' `networking.k8s.io/v1` NetworkPolicy.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod identity;
pub mod pod_roster;
mod policy;
mod verdict;

pub use identity::{Identity, Labels, NamedPort, Protocol, labels_of};
pub use policy::{Direction, IpBlock, Peer, Policy, Port, Rule, Selection};
pub use verdict::{ConnectionEnd, PolicyDecision, Verdict, judge};

/// The label of a namespace, with the value `allow`, whose pods may ask their cloud's metadata service.
pub const METADATA_LABEL: &str = "podium.dev/cloud-metadata";
