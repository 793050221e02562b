//! Restores objects into a running cluster with ordinary API requests. `podium undelete`, a partial restore and `podium import` share it.
//!
//! ```text
//!   select ──► plan ──► create, in stages ──► complete: owner references and managed fields
//! ```
//!
//! Dependents are created before their owners, so that an operator finds its Secrets and claims instead of making new ones. Each created
//! object has a [`Mark`] that names the version that it was made from, by which a repeated run continues. An object with another mark, or
//! without one, is never overwritten and never counts as restored.

mod execute;
mod origin;
mod plan;
mod rewrite;
mod select;
mod verify;

use std::collections::BTreeMap;

use podium_types::{ObjectKey, object};
use serde_json::Value;

pub use execute::execute;
pub use origin::{ContentDigest, Mark, Origin};
pub use plan::plan;
pub use rewrite::clean_metadata;
pub use select::{Selector, select};
pub use verify::is_undone;

/// Objects as they were saved, by their original keys.
pub type Objects = BTreeMap<ObjectKey, Value>;

/// The cluster that receives the objects.
pub trait Destination {
    /// Returns `None` if the object or its kind does not exist.
    fn get(
        &self,
        object: Reference<'_>,
    ) -> impl Future<Output = Result<Option<Value>, RestoreError>>;

    fn create(&self, object: &Value) -> impl Future<Output = Result<Value, RestoreError>>;

    /// Applies a JSON merge patch.
    fn patch(
        &self,
        object: Reference<'_>,
        patch: &Value,
    ) -> impl Future<Output = Result<(), RestoreError>>;

    /// Copies the data of an item's claim, which has been created as `claim`. Adapts `volume`, the PersistentVolume that is then created for
    /// it, if there is one. A repeated run calls it again. With [`VolumePlan::Copy`], it must fail with [`RestoreError::OutdatedCopy`] if
    /// an earlier copy differs from the source.
    fn copy_data(
        &self,
        _item: &Item,
        _claim: &Value,
        _volume: Option<&mut Value>,
    ) -> impl Future<Output = Result<(), RestoreError>> {
        std::future::ready(Ok(()))
    }
}

/// Identifies an object. The namespace is ignored for a cluster-scoped kind.
#[derive(Debug, Clone, Copy)]
pub struct Reference<'a> {
    pub api_version: &'a str,
    pub kind: &'a str,
    pub namespace: &'a str,
    pub name: &'a str,
}

impl<'a> Reference<'a> {
    #[must_use]
    pub fn to(object: &'a Value) -> Self {
        let text = |field: &str| object[field].as_str().unwrap_or_default();
        Self {
            api_version: text("apiVersion"),
            kind: text("kind"),
            namespace: object::namespace(object),
            name: object::name(object),
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The objects that the user named. They are restored even if their owners are gone.
    pub named: Vec<ObjectKey>,
    /// A new name for the first named object.
    pub new_name: Option<String>,
    pub source: Source,
    /// Whether a claim whose data is not available gets a new, empty volume.
    pub empty_volumes: bool,
    /// Whether to [pause](podium_types::pause) the workloads.
    pub paused: bool,
}

/// Where the objects and the data of their claims come from.
#[derive(Debug, Clone, Default)]
pub enum Source {
    /// The data is still on the cluster's disks.
    #[default]
    Trash,
    /// [`Destination::copy_data`] creates the storage. The map gives an unused handle for each handle whose data is available.
    Backup { name: String, handles: BTreeMap<String, String> },
    /// Another cluster. The claims get new volumes.
    Import,
}

/// One object of a restore.
#[derive(Debug, Clone)]
pub struct Item {
    /// The key of the original.
    pub key: ObjectKey,
    pub original: Value,
    /// The object to create.
    pub object: Value,
    /// The mark that `object` has.
    pub mark: Mark,
    pub volume: VolumePlan,
    pub state: State,
}

/// How a claim gets its volume. The values are PersistentVolumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumePlan {
    /// The claim gets a new volume, or the item is no claim.
    None,
    /// The claim gets a new volume, which [`Destination::copy_data`] fills.
    Copy,
    /// The volume was retained, and is bound again.
    Rebind(Value),
    /// The saved volume is created again.
    Create(Value),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum State {
    Planned,
    /// The object exists, but lacks its owner references and managed fields.
    Created,
    Restored,
    /// Another object, or another version of this one, has the name.
    Exists {
        /// `None` if it was not made by a restore.
        origin: Option<Origin>,
        /// Whether it keeps requested data from being restored.
        has_other_data: bool,
    },
    /// The user left it out.
    Excluded,
    Skipped(&'static str),
    Failed(RestoreError),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The API server's response, with its HTTP status code.
    #[error("{message}")]
    Rejected { code: u16, message: String },
    /// A request or transfer did not finish.
    #[error("{0}")]
    Interrupted(String),
    #[error(
        "the data of its volume is not available; --empty-volumes gives the claim a new, empty volume"
    )]
    NoData,
    #[error("its data was or will be erased with its claim; restore the claim instead")]
    NoClaim,
    #[error("it has the files of an earlier import, which differ from those in the source")]
    OutdatedCopy,
    #[error("an object with this name is still being deleted")]
    Terminating,
    #[error("its PersistentVolume {0} belongs to another claim")]
    VolumeTaken(String),
    #[error("it waits for {0}")]
    Blocked(String),
    #[error(
        "--paused needs a namespace that the restore creates, but {0} exists and is not paused"
    )]
    NotPaused(String),
}

impl Item {
    /// Whether the object still needs work.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        matches!(self.state, State::Planned | State::Created)
    }

    /// Whether an object with other data is in the way.
    #[must_use]
    pub fn has_conflict(&self) -> bool {
        matches!(
            self.state,
            State::Exists { has_other_data: true, .. } | State::Failed(RestoreError::OutdatedCopy)
        )
    }

    /// The key of the restored object.
    #[must_use]
    pub fn new_key(&self) -> ObjectKey {
        object::key_of(self.key.resource.clone(), &self.object)
    }
}
