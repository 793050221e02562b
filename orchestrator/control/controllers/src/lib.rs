//! Controllers and scheduler (the counterparts of kube-controller-manager and kube-scheduler), as pure functions of
//! state and time.
//!
//! # Components
//!
//! - [`Cache`] is the controller cache (informer store): every API object, typed and indexed, built only from the
//!   store's watch stream. Incremental aggregates make a reconcile's cost proportional to the change, not to cluster
//!   size.
//! - A [`Controller`] reconciles one key into a [`Plan`]: a list of [`Step`]s, each one API call, and a requeue delay.
//! - [`driver::Driver`] is the reconcile loop as a state machine: events and results in, actions out. The node daemon
//!   and the simulator only execute its actions, so both run the same loop.
//!
//! Watches, API calls, clocks, randomness, tasks and logging are deliberately elsewhere. Nothing in this crate reads a
//! clock, starts a thread, iterates in a nondeterministic order, or fails.
//!
//! # Invariants
//!
//! - A plan is a function of the cache, the key and the time. Reconciling again after a plan has been applied gives an
//!   empty plan.
//! - A step is safe to apply late. It either creates an object under a name derived from the decision, or has a UID
//!   precondition, plus a resourceVersion precondition if the decision depended on the contents.
//! - A family of related keys, such as a Deployment and its ReplicaSets (see [`Controller::family`]) is never
//!   reconciled against a cache that lacks one of the family's own writes.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

pub mod api;
pub mod cache;
pub mod cleanup;
pub mod controller;
pub mod driver;
pub mod machines;
pub mod networking;
pub mod object;
pub mod plan;
pub mod planted_bugs;
pub mod pod;
pub mod scheduler;
pub mod selector;
pub mod volumes;
mod workload;
pub mod workloads;

pub use cache::{Cache, Change, ObjectEvent};
pub use controller::{Controller, Settings, controllers};
pub use object::{Object, TypeMeta, Typed, TypedView};
pub use plan::{Plan, Report};
