//! The mark of a restored object, which records the version that it was made from.
//!
//! ```text
//!   podium.dev/restored-from: UID/trash             the deletion of the object with this UID; there can be only one
//!                             UID/backup/NAME
//!                             UID/move              the claim with this UID, at the time of its move
//!                             UID/import/VERSION    the object's version in the source cluster
//!                             UID                   written by 0.3.0; the version is unknown
//! ```
//!
//! The suffix `/incomplete` stays until the object has its data, owner references and managed fields.

use std::fmt;

use podium_types::trash::RESTORED_FROM;
use podium_types::{canonical, object};
use serde_json::Value;

use crate::planted_bugs::{self, Bug};
use crate::{Source, rewrite};

/// The annotation of a claim that was given an empty volume in place of its data.
pub(crate) const RESTORED_EMPTY: &str = "podium.dev/restored-empty";
/// The annotation that identifies the source of an imported object, by the UID of that cluster's `kube-system`.
pub const IMPORTED_FROM: &str = "podium.dev/imported-from";
const INCOMPLETE: &str = "/incomplete";

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    Trash,
    Backup { name: String },
    Move,
    Import { version: String },
    Unknown,
}

/// The value of [`RESTORED_FROM`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mark {
    /// The UID of the original.
    pub uid: String,
    pub origin: Origin,
    pub is_complete: bool,
}

impl Mark {
    /// Returns the mark that a copy of `original` is created with.
    pub(crate) fn new(original: &Value, source: &Source) -> Self {
        let origin = match source {
            Source::Trash => Origin::Trash,
            Source::Backup { name, .. } => Origin::Backup { name: name.clone() },
            Source::Move { .. } => Origin::Move,
            Source::Import => Origin::Import { version: compute_version(original) },
        };
        Self { uid: object::uid(original).to_owned(), origin, is_complete: false }
    }

    #[must_use]
    pub fn read(object: &Value) -> Option<Self> {
        let text = object::annotation(object, RESTORED_FROM)?;
        let is_complete = !text.ends_with(INCOMPLETE);
        let text = text.trim_end_matches(INCOMPLETE);
        let (uid, origin) = text.split_once('/').unwrap_or((text, ""));
        let origin = match origin.split_once('/') {
            None if origin == "trash" => Origin::Trash,
            None if origin == "move" => Origin::Move,
            Some(("backup", name)) => Origin::Backup { name: name.to_owned() },
            Some(("import", version)) => Origin::Import { version: version.to_owned() },
            _ => Origin::Unknown,
        };
        Some(Self { uid: uid.to_owned(), origin, is_complete })
    }

    /// Returns the mark of `object` if that was made from the same version.
    pub(crate) fn find_on(&self, object: &Value) -> Option<Self> {
        Self::read(object).filter(|mark| {
            mark.uid == self.uid
                && (mark.origin == self.origin || planted_bugs::active(Bug::OriginIsIgnored))
        })
    }

    pub(crate) fn to_complete(&self) -> Self {
        Self { is_complete: true, ..self.clone() }
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let uid = &self.uid;
        let suffix = if self.is_complete { "" } else { INCOMPLETE };
        match &self.origin {
            Origin::Trash => write!(formatter, "{uid}/trash{suffix}"),
            Origin::Backup { name } => write!(formatter, "{uid}/backup/{name}{suffix}"),
            Origin::Move => write!(formatter, "{uid}/move{suffix}"),
            Origin::Import { version } => write!(formatter, "{uid}/import/{version}{suffix}"),
            Origin::Unknown => write!(formatter, "{uid}{suffix}"),
        }
    }
}

/// Returns a version that does not change with the object's status.
fn compute_version(original: &Value) -> String {
    // A digest would let a reader of the metadata test guesses of a password.
    if original["kind"] == "Secret" {
        return original["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned();
    }
    let mut content = original.clone();
    rewrite::clean_metadata(&mut content);
    blake3::hash(&canonical::encode_value(&content)).to_string()
}
