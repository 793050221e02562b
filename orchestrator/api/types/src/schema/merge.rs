//! Strategic merge patch strategies and merge keys of fields.
//!
//! k8s-openapi's schema lacks these Kubernetes markers, so each kind's definition lists them for its own types.
//! Unlisted lists are replaced entirely. Tests compare them with k8s-openapi's typed merge, which is generated from the
//! same markers.

use crate::kinds;

/// The patch strategy of one field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Merge {
    /// The field that identifies the items of a list; `None` for lists of scalars and for objects.
    pub(crate) key: Option<&'static str>,
    /// Whether list items are merged one by one. If false, the list is replaced.
    pub(crate) merge: bool,
    /// Whether a patch removes the fields that it does not name.
    pub(crate) retain_keys: bool,
}

/// A type's short name, one of its fields, and that field's patch strategy. Served types with the same short name have
/// the same strategies.
pub type MergeMarker = (&'static str, &'static str, Merge);

/// The patch strategy of a list whose items are merged by `key`.
pub(crate) const fn by(key: &'static str) -> Merge {
    Merge { key: Some(key), merge: true, retain_keys: false }
}

/// The patch strategy of a list whose items are merged by `key` with retainKeys: an item's fields that the patch does
/// not list are removed.
pub(crate) const fn retaining(key: &'static str) -> Merge {
    Merge { key: Some(key), merge: true, retain_keys: true }
}

/// The patch strategy of a list of scalars that is merged as a set.
pub(crate) const SET: Merge = Merge { key: None, merge: true, retain_keys: false };

/// The patch strategy of an object with retainKeys: the patch lists all fields to keep.
pub(crate) const fn retain() -> Merge {
    Merge { key: None, merge: false, retain_keys: true }
}

/// The patch strategies of ObjectMeta, shared by all kinds.
const METADATA: [MergeMarker; 2] =
    [("ObjectMeta", "ownerReferences", by("uid")), ("ObjectMeta", "finalizers", SET)];

/// Looks up the patch strategy of a type's field.
pub(crate) fn merge_of(ty: &str, field: &str) -> Option<Merge> {
    let stored = kinds::served().iter().filter(|resource| resource.is_stored_form());
    let stored = stored.flat_map(|resource| resource.definition.merge_markers);
    let mut marks = METADATA.iter().chain(stored);
    marks.find(|(owner, name, _)| *owner == ty && *name == field).map(|(.., merge)| *merge)
}
