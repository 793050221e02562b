//! How strategic merge patches treat each field.
//!
//! Kubernetes marks fields of its types with a merge key and a strategy; these marks are not in k8s-openapi's schema, so each
//! kind's definition has those of its own types. Lists that are not named are replaced as a whole. The tests compare
//! them with k8s-openapi's typed merge, which was generated from the same marks.

use crate::kinds;

/// How one field is merged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Merge {
    /// The field that identifies the items of a list; `None` for lists of scalars and for objects.
    pub(crate) key: Option<&'static str>,
    /// Whether items are merged one by one; else the list is replaced.
    pub(crate) merge: bool,
    /// Whether a patch removes the fields that it does not name.
    pub(crate) retain_keys: bool,
}

/// A type, by its short name (no two served types of one name differ), a field of it, and how that is merged.
pub type MergeMarker = (&'static str, &'static str, Merge);

/// Items merged by a key.
pub(crate) const fn by(key: &'static str) -> Merge {
    Merge { key: Some(key), merge: true, retain_keys: false }
}

/// Items merged by a key; within an item, fields that the patch does not name go.
pub(crate) const fn retaining(key: &'static str) -> Merge {
    Merge { key: Some(key), merge: true, retain_keys: true }
}

/// A set of scalars.
pub(crate) const SET: Merge = Merge { key: None, merge: true, retain_keys: false };

/// An object of which a patch gives all fields.
pub(crate) const fn retain() -> Merge {
    Merge { key: None, merge: false, retain_keys: true }
}

/// What all kinds share.
const METADATA: [MergeMarker; 2] =
    [("ObjectMeta", "ownerReferences", by("uid")), ("ObjectMeta", "finalizers", SET)];

/// The mark of a field of a type.
pub(crate) fn merge_of(ty: &str, field: &str) -> Option<Merge> {
    let own = kinds::served().iter().filter(|resource| resource.is_stored_form());
    let own = own.flat_map(|resource| resource.definition.merge_marks);
    let mut marks = METADATA.iter().chain(own);
    marks.find(|(owner, name, _)| *owner == ty && *name == field).map(|(.., merge)| *merge)
}
