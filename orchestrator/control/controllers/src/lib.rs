//! Every decision of the orchestrator, as pure functions of state and time.
//!
//! # The pieces
//!
//! - [`Cache`] is what is known: every object of the API, typed and indexed, built from the store's watch stream alone; and the
//!   books that follow from it, so that a plan costs what has changed and not what there is.
//! - A [`Controller`] turns the part of the world that one key names into a [`Plan`]: a list of [`Step`]s, each one call
//!   of the API, and the time at which to look again if nothing happens before.
//! - [`driver::Driver`] is the generic loop around all controllers as a state machine: events and outcomes in, actions
//!   out. The node daemon and the simulator do what its actions say, and nothing else; so both run the same loop.
//!
//! Deliberately elsewhere: watching, calling the API, clocks, randomness, tasks, logging. Nothing in this crate reads a
//! clock, starts a thread, iterates in an order that is not a function of its input, or fails.
//!
//! # Invariants
//!
//! - A plan is a function of `(World, key, Now)`. Planning again after a plan has been applied gives an empty plan.
//! - No step can do harm if it is applied late: it creates an object under a name that tells the decision it came from,
//!   or it carries the uid, and where the decision was about contents the resourceVersion, of what it was decided on.
//! - A family of keys (see [`Controller::family`]) is never planned on a world that lacks one of the family's own writes.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

pub mod autoscaler;
pub mod cache;
pub mod certificate_collector;
pub mod cluster_upgrade;
pub mod controller;
pub mod crd;
pub mod cron_job;
pub mod daemon_set;
pub mod deployment;
pub mod disruption;
pub mod driver;
pub mod endpoint_draining;
pub mod endpoint_slice;
pub mod endpoints;
pub mod event_collector;
pub mod flow_schema;
pub mod garbage_collector;
pub mod ip_address;
pub mod job;
pub mod leader_lease;
pub mod load_balancer;
pub mod namespace;
pub mod node_health;
pub mod node_ipam;
pub mod node_lease;
pub mod node_lifecycle;
pub mod object;
pub mod plan;
pub mod planted_bugs;
pub mod pod;
pub mod pod_collector;
pub mod pod_roster;
pub mod rebalancer;
pub mod reloader;
pub mod replica_set;
pub mod role_aggregation;
pub mod scheduler;
pub mod selector;
pub mod service_cidr;
pub mod stateful_set;
pub mod storage;
pub mod taint_eviction;
pub mod volume_drivers;
pub mod volume_snapshot;
pub mod voters;
mod workload;

pub use cache::{Cache, Change, ObjectEvent};
pub use controller::{Controller, Settings, controllers};
pub use object::{Object, TypeMeta, Typed, TypedView};
pub use plan::{Plan, Report};
