//! The kinds of the API as data: what they are called, what shape they have, what their fields default to, which
//! values are valid, and how they look in a table.
//!
//! Each kind is a [`resource::ResourceDefinition`] in a file of its own under `kinds/`, and one line of the list in `kinds.rs`. The
//! other modules are what all kinds share.
//!
//! Everything here is pure: no I/O, no clock, no randomness, no async. Objects travel through the API and the store as
//! [`serde_json::Value`]; [`object`] reads their metadata in place, and the typed views of [`k8s`] are for code that
//! decides something about a kind. Serving, storing and watching objects is the work of the crates above.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

#[macro_use]
mod kinds_macro;

pub mod backends;
pub mod canonical;
pub mod cidr;
pub mod crd;
mod defaults;
pub mod event_record;
pub mod feature_annotations;
pub mod gateway;
pub mod int_or_string;
pub mod key;
pub mod kind;
pub mod kinds;
pub mod names;
pub mod namespace;
pub mod node_scope;
pub mod object;
pub mod openapi;
pub mod panic_containment;
pub mod planted_bugs;
pub mod protobuf;
pub mod qos;
pub mod quantity;
pub mod quota;
pub mod re2;
pub mod requirements;
pub mod resource;
pub mod restore_hold;
pub mod schema;
pub mod selector;
pub mod step;
pub mod storage;
pub mod strategy;
pub mod table;
pub mod time;
pub mod validation;
pub mod version_gate;
mod workload;

pub use k8s_openapi as k8s;

pub use event_record::{EventRecord, Regarding, Severity};
pub use key::{GroupResource, ObjectKey};
pub use kind::Kind;
pub use kinds::podium::cluster_upgrade::ClusterUpgrade;
pub use kinds::podium::machine::{Machine, STORE_KEY, StoreKey, VoterEligibility};
pub use kinds::podium::os::{OsImage, OsOrder, OsPhase, OsRefusal, OsRelease, OsSlot, OsStatus};
pub use node_scope::References;
pub use object::{ViewError, from_value, to_value};
pub use quantity::Quantity;
pub use resource::Resource;
pub use selector::{FieldSelector, LabelSelector};
pub use step::{Propagation, Step};
pub use time::Now;
