//! Patches: what shall be done to an object, in three languages; and server-side apply, which is one of its own ([`apply()`]).
//!
//! Pure: an object and a patch give an object. Whether the result makes sense is for the rules of the kind to say. Who owns which
//! fields of an object is told here too ([`Managers`]), as it decides what may be applied.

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
pub(crate) use merge::{added, duplicate};

/// The field manager of objects bundled with the image. It yields its fields without a conflict.
pub(crate) const IMAGE_MANAGER: &str = "podium-image";

/// A patch, by the language it is in.
#[derive(Debug, Clone, PartialEq)]
pub enum Patch {
    /// RFC 6902: a list of operations.
    Json(json_patch::Patch),
    /// RFC 7396: an object whose nulls take away.
    Merge(Value),
    /// Kubernetes' own: like merge, but lists have keys, and directives say the rest.
    Strategic(Value),
}

/// Why a patch gives nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// It is no patch.
    #[error("{0}")]
    Malformed(String),
    /// It is not for an object like this.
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
        Ok(Self::Merge(an_object(patch)?))
    }

    /// Reads a strategic merge patch.
    ///
    /// # Errors
    /// [`PatchError::Malformed`].
    pub fn strategic(patch: Value) -> Result<Self, PatchError> {
        Ok(Self::Strategic(an_object(patch)?))
    }

    /// Whether it looks at `metadata.managedFields`, or may.
    #[must_use]
    pub fn names_managers(&self) -> bool {
        const PLACE: &str = "/metadata/managedFields";
        match self {
            Self::Json(patch) => patch.0.iter().any(|operation| {
                let path = operation.path().as_str();
                path.starts_with(PLACE) || PLACE.starts_with(path)
            }),
            Self::Merge(patch) | Self::Strategic(patch) => patch.pointer(PLACE).is_some(),
        }
    }

    /// What the patch makes of an object of a kind.
    ///
    /// # Errors
    /// [`PatchError::Unfit`], and [`PatchError::Malformed`] for directives that there are not.
    pub fn apply(&self, kind: &Kind, object: &Value) -> Result<Value, PatchError> {
        let patched = match self {
            Self::Json(patch) => bounded_json_patch::apply(
                object,
                patch.clone(),
                bounded_json_patch::FailedTest::IsAnError,
            )
            .map_err(|why| PatchError::Unfit(format!("the patch {why}")))?,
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
            Err(PatchError::Unfit("the patch leaves no object".to_owned()))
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

fn an_object(patch: Value) -> Result<Value, PatchError> {
    if patch.is_object() {
        Ok(patch)
    } else {
        Err(PatchError::Malformed("error decoding patch: not an object".to_owned()))
    }
}
