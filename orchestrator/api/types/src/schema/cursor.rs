//! A cursor that tracks the current position in a kind's schema while the caller walks through an object of that kind.

use super::Schema;
use super::merge::Merge;
use super::ownership::{Granularity, Owners};
use super::tree::{FieldType, Tree};

/// The strategic merge patch strategy of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strategy {
    /// The patch's list replaces the object's.
    Replace,
    /// Items are merged: by [`Cursor::merge_key`], or as a set if there is none.
    Merge,
}

/// A position in a kind's schema. Cheap to copy.
#[derive(Debug, Clone, Copy)]
pub struct Cursor<'a> {
    tree: &'a Tree,
    shape: &'a FieldType,
    merge: Option<Merge>,
    owners: &'a Owners,
    is_always_serialized: bool,
}

impl<'a> Cursor<'a> {
    /// A cursor at the root object.
    #[must_use]
    pub fn root(schema: &'a Schema) -> Self {
        Self {
            tree: schema.tree(),
            shape: schema.root(),
            merge: None,
            owners: &Owners::Usual,
            is_always_serialized: false,
        }
    }

    /// Descends to an object's field, if it exists, or to a map's value.
    #[must_use]
    pub fn field(self, name: &str) -> Option<Self> {
        match self.shape {
            FieldType::Object(index) => {
                let ty = self.tree.ty(*index);
                let field = ty.field(name).or(ty.additional.as_deref())?;
                let shape = &field.shape;
                let merge = field.merge;
                let owners = &field.owners;
                let is_always_serialized = field.is_always_serialized();
                Some(Self { shape, merge, owners, is_always_serialized, ..self })
            }
            FieldType::Map(_) => self.item(),
            _ => None,
        }
    }

    /// Descends to a list's items or a map's values.
    #[must_use]
    pub fn item(self) -> Option<Self> {
        match self.shape {
            FieldType::List(items) | FieldType::Map(items) => Some(Self {
                shape: items,
                merge: None,
                owners: &Owners::Usual,
                is_always_serialized: false,
                ..self
            }),
            _ => None,
        }
    }

    /// The schema definition of this object, such as `io.k8s.api.core.v1.PodSpec`.
    pub(crate) fn definition(self) -> Option<&'a str> {
        let FieldType::Object(index) = self.shape else { return None };
        Some(&self.tree.ty(*index).definition)
    }

    /// The last segment of [`Self::definition`].
    pub(crate) fn type_name(self) -> Option<&'a str> {
        self.definition()?.rsplit('.').next()
    }

    /// Whether this object's type belongs to the `podium.dev` group.
    pub(crate) fn is_podium_type(self) -> bool {
        self.definition().is_some_and(|name| name.starts_with("dev.podium."))
    }

    #[cfg(test)]
    pub(crate) fn field_names(self) -> Vec<&'a str> {
        let FieldType::Object(index) = self.shape else { return Vec::new() };
        self.tree.ty(*index).fields().iter().map(|field| &*field.name).collect()
    }

    /// Returns true if Kubernetes always serializes this field when its parent is present, so that an update never
    /// counts as adding it.
    #[must_use]
    pub fn is_always_serialized(self) -> bool {
        self.is_always_serialized
    }

    /// Returns true if the schema comes from a CRD.
    #[must_use]
    pub fn is_custom(self) -> bool {
        !std::ptr::eq(self.tree, Tree::built_in())
    }

    /// The granularity of field ownership at this position.
    #[must_use]
    pub fn parts(self) -> Granularity<'a> {
        // A RawExtension has a single owner.
        if matches!(self.shape, FieldType::Any) && !self.is_custom() {
            return Granularity::Atomic;
        }
        self.owners.parts(self.shape, |index| self.tree.ty(index))
    }

    /// The fields of this struct that Go serializes even when they are unset.
    #[must_use]
    pub fn unset_fields(self) -> super::UnsetFields<'a> {
        super::UnsetFields::new(match self.shape {
            FieldType::Object(index) => Some(self.tree.ty(*index)),
            _ => None,
        })
    }

    /// Follows field names, descending into lists implicitly: `["spec", "containers", "ports"]`.
    #[must_use]
    pub fn walk(self, path: &[&str]) -> Option<Self> {
        path.iter().try_fold(self, |cursor, name| {
            let cursor = if cursor.is_list() { cursor.item()? } else { cursor };
            cursor.field(name)
        })
    }

    /// The field that identifies the items of this list.
    #[must_use]
    pub fn merge_key(self) -> Option<&'static str> {
        self.merge?.key
    }

    /// Whether a patch merges into this list, or replaces it. Objects and maps are always merged.
    #[must_use]
    pub fn strategy(self) -> Strategy {
        match self.shape {
            FieldType::List(_) | FieldType::Any if !self.merge.is_some_and(|merge| merge.merge) => {
                Strategy::Replace
            }
            _ => Strategy::Merge,
        }
    }

    /// Whether the retainKeys strategy applies to this object or this list's items, so that fields that the patch does
    /// not list are removed.
    #[must_use]
    pub fn retain_keys(self) -> bool {
        self.merge.is_some_and(|merge| merge.retain_keys)
    }

    #[must_use]
    pub fn is_list(self) -> bool {
        matches!(self.shape, FieldType::List(_))
    }

    /// Whether the value is a map with arbitrary keys.
    #[must_use]
    pub fn is_map(self) -> bool {
        matches!(self.shape, FieldType::Map(_))
    }

    /// Whether the value is an object with known fields.
    #[must_use]
    pub fn is_object(self) -> bool {
        matches!(self.shape, FieldType::Object(_))
    }
}

#[cfg(test)]
mod tests {
    use super::{Cursor, Strategy};
    use crate::kinds;
    use crate::schema::Schema;

    #[test]
    fn patch_strategies_are_found_by_path() {
        let schema = |name| -> &'static Schema {
            let group = if name == "Deployment" { "apps" } else { "" };
            &kinds::of_kind(group, "v1", name).expect("a kind").kind.schema
        };
        let key =
            |kind, path: &[&str]| Cursor::root(schema(kind)).walk(path).and_then(Cursor::merge_key);
        assert_eq!(key("Pod", &["spec", "containers"]), Some("name"));
        assert_eq!(
            key("Deployment", &["spec", "template", "spec", "containers", "ports"]),
            Some("containerPort")
        );
        assert_eq!(key("Service", &["spec", "ports"]), Some("port"));
        assert_eq!(key("Pod", &["spec", "tolerations"]), None);
        let strategy =
            Cursor::root(schema("Deployment")).walk(&["spec", "strategy"]).expect("a field");
        assert!(strategy.retain_keys() && strategy.is_object());
        let finalizers =
            Cursor::root(schema("Pod")).walk(&["metadata", "finalizers"]).expect("a field");
        assert_eq!((finalizers.strategy(), finalizers.merge_key()), (Strategy::Merge, None));
        let args =
            Cursor::root(schema("Pod")).walk(&["spec", "containers", "args"]).expect("a field");
        assert_eq!(args.strategy(), Strategy::Replace);
        let selector = Cursor::root(schema("Service"))
            .walk(&["spec", "selector", "any/key"])
            .expect("a map's value");
        assert!(!selector.is_map());
        assert!(Cursor::root(schema("Pod")).walk(&["spec", "nope"]).is_none());
    }
}
