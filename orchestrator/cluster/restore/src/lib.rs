//! Restores objects into a running cluster. `podium undelete`, a partial `podium backup restore`, `podium cluster
//! import` and `podium volume move` share it.
//!
//! ```text
//!   select ──► observe ──► plan ──► reserve names ──► create, in stages ──► release names ──► verify ──► purge the trash
//!                 ▲                      │
//!                 └── move what is in the way to the trash (--replace)
//! ```
//!
//! The plan is a pure function of the saved objects and of one observation of the cluster. All I/O goes through
//! [`Destination`]. The state of an interrupted run is in the cluster: the [`Mark`] of each object, and the
//! [reservations](podium_types::reservation). `docs/internals/invariants.md` has the rules that this crate keeps.
//!
//! The planner fails an item if an object that it decides on does not fit its view. All other readings are therefore lossy.

mod addresses;
mod compare;
mod destination;
mod error;
mod execute;
mod helm;
mod item;
mod observe;
mod origin;
mod outdated;
mod plan;
pub mod planted_bugs;
mod preflight;
mod remove;
mod rename;
mod reserve;
mod rewrite;
mod route_policies;
mod run;
mod select;
pub mod trash;
mod verify;
mod volumes;
pub mod workload;

use std::collections::BTreeMap;

use podium_types::ObjectKey;
use serde_json::Value;

pub use addresses::{release_cluster_ips, release_node_ports};
pub use destination::{Destination, Progress, Reference, Request};
pub use error::RestoreError;
pub use item::{Item, Role, Stage, State, VolumePlan};
pub use origin::{IMPORTED_FROM, Mark, Origin};
pub use reserve::release_claims;
pub use rewrite::{clean_metadata, remove_fields, strip};
pub use run::{Input, Outcome, hold, restore};
pub use select::{
    InvalidSelector, Selection, Selector, find_key, find_role, format_key, is_default_role, select,
};

/// Objects by their keys.
pub type Objects = BTreeMap<ObjectKey, Value>;

#[derive(Debug, Clone, Default)]
pub struct Options {
    /// A new name for the one named object.
    pub new_name: Option<String>,
    pub source: Source,
    /// The objects to leave out.
    pub skip: Vec<Selector>,
    /// Whether a claim whose data is not available gets a new, empty volume.
    pub empty_volumes: bool,
    /// Whether to [pause](podium_types::pause) the workloads.
    pub paused: bool,
    /// Whether objects in the way go to the trash.
    pub replace: bool,
    pub dry_run: bool,
}

/// Where the objects and the data of their claims come from.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Source {
    /// The data is still on the cluster's disks.
    #[default]
    Trash,
    /// [`Destination::copy_data`] creates the storage. The map gives an unused handle for each handle whose data is
    /// available.
    Backup { name: String, handles: BTreeMap<String, String> },
    /// Like a backup, for the verified copies of claims that are being moved.
    Move { handles: BTreeMap<String, String> },
    /// Another cluster. The claims get new volumes.
    Import,
}
