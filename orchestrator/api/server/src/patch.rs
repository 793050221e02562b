//! JSON Patch, merge patch, strategic merge patch and server-side apply ([`apply()`]).
//!
//! These are pure functions; the kind's rules validate the result. Field ownership ([`Managers`]) is tracked here too,
//! because it determines apply conflicts.

mod apply;
pub(crate) mod bounded_json_patch;
pub(crate) mod compact_managers;
mod compare;
mod field_set;
mod managers;
mod merge;
mod strategic;

use std::fmt;

use podium_types::Kind;
use serde_json::Value;

pub use apply::{ApplyRequest, Conflict, apply, owner_of_new};
pub use compact_managers::managers_of;
pub use field_set::FieldSet;
pub use managers::{FieldManager, Managers};
pub use strategic::apply as apply_strategic;

pub(crate) use compare::differ;
pub(crate) use merge::{MergeError, find_duplicate_key, merge_policy_configuration, restore_nulls};

/// The field manager of objects bundled with the OS image. Other managers can take over its fields without a conflict.
pub(crate) const IMAGE_MANAGER: &str = "podium-image";

/// A parsed patch.
#[derive(Debug, Clone, PartialEq)]
pub enum Patch {
    /// RFC 6902: a list of operations.
    Json(json_patch::Patch),
    /// RFC 7396: an object in which null deletes a field.
    Merge(Value),
    /// Kubernetes' strategic merge patch: a merge patch with list merge keys and directives.
    Strategic(Value),
}

/// A patch failure.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// The patch is invalid.
    #[error("{0}")]
    Malformed(String),
    /// The patch does not apply to this object.
    #[error("{0}")]
    Unfit(String),
}

impl Patch {
    /// Reads a JSON patch.
    ///
    /// # Errors
    /// [`PatchError::Malformed`].
    pub fn json(patch: Value) -> Result<Self, PatchError> {
        let read = serde_json::from_value(patch);
        Ok(Self::Json(
            read.map_err(|error| PatchError::Malformed(format!("error decoding patch: {error}")))?,
        ))
    }

    /// Reads a merge patch.
    ///
    /// # Errors
    /// [`PatchError::Malformed`].
    pub fn merge(patch: Value) -> Result<Self, PatchError> {
        Ok(Self::Merge(require_object(patch)?))
    }

    /// Reads a strategic merge patch.
    ///
    /// # Errors
    /// [`PatchError::Malformed`].
    pub fn strategic(patch: Value) -> Result<Self, PatchError> {
        Ok(Self::Strategic(require_object(patch)?))
    }

    /// Returns true if the patch may read or write `metadata.managedFields`.
    #[must_use]
    pub fn touches_managed_fields(&self) -> bool {
        const POINTER: &str = "/metadata/managedFields";
        match self {
            Self::Json(patch) => patch.0.iter().any(|operation| {
                let path = operation.path().as_str();
                path.starts_with(POINTER) || POINTER.starts_with(path)
            }),
            Self::Merge(patch) | Self::Strategic(patch) => patch.pointer(POINTER).is_some(),
        }
    }

    /// Applies the patch to an object.
    ///
    /// # Errors
    /// [`PatchError::Unfit`], or [`PatchError::Malformed`] for unknown directives.
    pub fn apply(&self, kind: &Kind, object: &Value) -> Result<Value, PatchError> {
        let patched = match self {
            Self::Json(patch) => bounded_json_patch::apply(
                object,
                patch.clone(),
                bounded_json_patch::FailedTest::IsAnError,
            )
            .map_err(|error| PatchError::Unfit(format!("the patch {error}")))?,
            Self::Merge(patch) => {
                let mut patched = object.clone();
                json_patch::merge(&mut patched, patch);
                patched
            }
            Self::Strategic(patch) => strategic::apply(kind, object, patch)?,
        };
        if patched.is_object() {
            Ok(patched)
        } else {
            Err(PatchError::Unfit("the patch result is not an object".to_owned()))
        }
    }
}

impl fmt::Display for Patch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Json(patch) => patch.fmt(f),
            Self::Merge(patch) | Self::Strategic(patch) => patch.fmt(f),
        }
    }
}

fn require_object(patch: Value) -> Result<Value, PatchError> {
    if patch.is_object() {
        Ok(patch)
    } else {
        Err(PatchError::Malformed("error decoding patch: not an object".to_owned()))
    }
}
