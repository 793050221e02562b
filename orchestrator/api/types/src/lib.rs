//! API types: the names, schemas, defaults, validation and table columns of all kinds (the counterpart of Kubernetes'
//! API machinery and registry strategies).
//!
//! Each kind is a [`resource::ResourceDefinition`] in its own file under `kinds/`, plus one line in `kinds.rs`. The
//! other modules are shared by all kinds.
//!
//! The crate is pure: no I/O, clock, randomness or async. The API server and the store handle objects as
//! [`serde_json::Value`]. [`object`] reads their metadata in place, and the typed views in [`k8s`] serve kind-specific
//! logic. Higher-level crates serve, store and watch objects.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

#[macro_use]
mod kinds_macro;

pub mod backends;
pub mod canonical;
pub mod cidr;
pub mod config_reference;
pub mod crd;
pub mod custom_dns;
mod defaults;
pub mod event_record;
pub mod feature_annotations;
pub mod gateway;
pub mod image_volumes;
pub mod int_or_string;
pub mod key;
pub mod kind;
pub mod kinds;
pub mod names;
pub mod namespace;
pub mod node_scope;
pub mod object;
pub mod openapi;
pub mod ownership;
pub mod panic_containment;
pub mod pause;
pub mod ports;
pub mod problem;
pub mod protobuf;
pub mod qos;
pub mod quantity;
pub mod quota;
pub mod re2;
pub mod requirements;
pub mod reservation;
pub mod resource;
pub mod restore_hold;
pub mod schema;
pub mod selector;
pub mod stack_annotations;
pub mod step;
pub mod storage;
pub mod strategy;
pub mod table;
pub mod time;
pub mod trash;
pub mod validation;
pub mod version_gate;
pub mod volume_driver;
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

/// The CPU architecture of this binary, as Kubernetes names it.
pub const HOST_ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
