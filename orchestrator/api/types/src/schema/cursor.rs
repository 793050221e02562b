//! Walking the field tree beside an object.

use super::Schema;
use super::merge::Merge;
use super::ownership::{Granularity, Owners};
use super::tree::{FieldType, Tree};

/// How a strategic merge patch treats a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strategy {
    /// The patch's list takes the place of the object's.
    Replace,
    /// Items are merged: by [`Cursor::merge_key`], or as a set if there is none.
    Merge,
}

/// A place in the schema of a kind. Cheap to copy.
#[derive(Debug, Clone, Copy)]
pub struct Cursor<'a> {
    tree: &'a Tree,
    shape: &'a FieldType,
    merge: Option<Merge>,
    owners: &'a Owners,
}

impl<'a> Cursor<'a> {
    /// The whole object of a kind.
    #[must_use]
    pub fn root(schema: &'a Schema) -> Self {
        Self { tree: schema.tree(), shape: schema.root(), merge: None, owners: &Owners::Usual }
    }

    /// The field of that name, if this place is an object that has one, or the value under that key, if it is a map.
    #[must_use]
    pub fn field(self, name: &str) -> Option<Self> {
        match self.shape {
            FieldType::Object(index) => {
                let ty = self.tree.ty(*index);
                let field = ty.field(name).or(ty.others.as_deref())?;
                let (shape, merge, owners) = (&field.shape, field.merge, &field.owners);
                Some(Self { shape, merge, owners, ..self })
            }
            FieldType::Map(_) => self.item(),
            _ => None,
        }
    }

    /// What the items of this list, or the values of this map, are.
    #[must_use]
    pub fn item(self) -> Option<Self> {
        match self.shape {
            FieldType::List(items) | FieldType::Map(items) => {
                Some(Self { shape: items, merge: None, owners: &Owners::Usual, ..self })
            }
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
        self.definition().is_some_and(|it| it.starts_with("dev.podium."))
    }

    #[cfg(test)]
    pub(crate) fn field_names(self) -> Vec<&'a str> {
        let FieldType::Object(index) = self.shape else { return Vec::new() };
        self.tree.ty(*index).fields().iter().map(|it| &*it.name).collect()
    }

    /// What has owners of its own here.
    #[must_use]
    pub fn parts(self) -> Granularity<'a> {
        self.owners.parts(self.shape, |index| self.tree.ty(index))
    }

    /// Follows field names; passes through lists without a step of their own: `["spec", "containers", "ports"]`.
    #[must_use]
    pub fn walk(self, path: &[&str]) -> Option<Self> {
        path.iter().try_fold(self, |place, name| {
            let place = if place.is_list() { place.item()? } else { place };
            place.field(name)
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

    /// Whether a patch names all fields (of this object, or of this list's items), so that the others go.
    #[must_use]
    pub fn retain_keys(self) -> bool {
        self.merge.is_some_and(|merge| merge.retain_keys)
    }

    /// Whether a list stands here.
    #[must_use]
    pub fn is_list(self) -> bool {
        matches!(self.shape, FieldType::List(_))
    }

    /// Whether an object with free keys stands here.
    #[must_use]
    pub fn is_map(self) -> bool {
        matches!(self.shape, FieldType::Map(_))
    }

    /// Whether an object with known fields stands here.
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
    fn merge_marks_are_found_by_path() {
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
