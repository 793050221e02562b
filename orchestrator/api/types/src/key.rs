//! Object keys (resource, namespace and name) and their storage keys.
//!
//! A storage key is `/registry/{group or "core"}/{resource}/{namespace or "_"}/{name}`. Validation ensures that no
//! component contains a slash, so storage keys and [`ObjectKey`]s map one to one.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};

use crate::kinds::{self, resources};

const ROOT: &str = "/registry";
const CORE: &str = "core";
const CLUSTER: &str = "_";

/// A resource of the API: a plural name within a group.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct GroupResource {
    /// The API group; empty for the core group.
    pub group: Cow<'static, str>,
    /// The plural, lower-case name: `pods`.
    pub resource: Cow<'static, str>,
}

impl GroupResource {
    /// A resource whose names are known at compile time; `group` is empty for the core group.
    #[must_use]
    pub const fn new(group: &'static str, resource: &'static str) -> Self {
        Self { group: Cow::Borrowed(group), resource: Cow::Borrowed(resource) }
    }

    /// Creates a resource from run-time names. Built-in resources borrow static strings.
    #[must_use]
    pub fn named(group: &str, resource: &str) -> Self {
        let mut built_in = kinds::NAMES.iter();
        let matching =
            built_in.find(|built_in| built_in.resource == resource && built_in.group == group);
        matching.cloned().unwrap_or_else(|| Self {
            group: Cow::Owned(group.to_owned()),
            resource: Cow::Owned(resource.to_owned()),
        })
    }
}

/// Formats as in error messages: `pods`, `deployments.apps`.
impl fmt::Display for GroupResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.resource)?;
        if !self.group.is_empty() {
            write!(f, ".{}", self.group)?;
        }
        Ok(())
    }
}

/// Identifies an object by resource, namespace and name. An object that is deleted and recreated has the same key but a
/// different UID.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct ObjectKey {
    /// The object's resource.
    pub resource: GroupResource,
    /// The namespace. Empty for cluster-scoped objects.
    pub namespace: String,
    /// The object's name.
    pub name: String,
}

impl ObjectKey {
    /// Joins the three parts; `namespace` is empty for cluster-scoped objects.
    pub fn new(
        resource: GroupResource,
        namespace: impl Into<String>,
        name: impl Into<String>,
    ) -> Self {
        Self { resource, namespace: namespace.into(), name: name.into() }
    }

    /// The key of a Namespace object.
    pub fn of_namespace(name: impl Into<String>) -> Self {
        Self::new(resources::NAMESPACES, "", name)
    }

    /// The key of this object in the store.
    #[must_use]
    pub fn storage_key(&self) -> String {
        let mut key = Self::prefix(&self.resource, Some(&self.namespace));
        key.push_str(&self.name);
        key
    }

    /// Parses a storage key. Returns `None` for keys that do not belong to an object.
    #[must_use]
    pub fn parse(storage_key: &str) -> Option<Self> {
        let mut parts = storage_key.strip_prefix(ROOT)?.strip_prefix('/')?.split('/');
        let group = parts.next()?;
        let resource = parts.next()?;
        let namespace = parts.next()?;
        let name = parts.next()?;
        if parts.next().is_some()
            || group.is_empty()
            || resource.is_empty()
            || name.is_empty()
            || namespace.is_empty()
        {
            return None;
        }
        let group = if group == CORE { "" } else { group };
        let namespace = if namespace == CLUSTER { "" } else { namespace };
        Some(Self::new(GroupResource::named(group, resource), namespace, name))
    }

    /// The storage key prefix for all objects of a resource, or for those in one namespace (`Some("")` means cluster
    /// scope). It ends in a slash, so it matches no other resource or namespace.
    #[must_use]
    pub fn prefix(resource: &GroupResource, namespace: Option<&str>) -> String {
        let group = if resource.group.is_empty() { CORE } else { &resource.group };
        let resource = &resource.resource;
        match namespace {
            None => format!("{ROOT}/{group}/{resource}/"),
            Some("") => format!("{ROOT}/{group}/{resource}/{CLUSTER}/"),
            Some(namespace) => format!("{ROOT}/{group}/{resource}/{namespace}/"),
        }
    }
}

/// String comparison with a fast path. Keys are compared millions of times a second, most components are empty or
/// static, and libc is slowest on zero-length comparisons.
#[inline]
fn compare(left: &str, right: &str) -> Ordering {
    if left.is_empty() || right.is_empty() || left.as_ptr() == right.as_ptr() {
        return left.len().cmp(&right.len());
    }
    left.cmp(right)
}

/// Implements the comparison and hash traits for a struct with these string fields, using [`compare`] instead of the
/// derived comparison.
macro_rules! ordered {
    ($name:ident by $($($field:ident).+),+) => {
        impl PartialEq for $name {
            #[inline]
            fn eq(&self, other: &Self) -> bool {
                $(self.$($field).+.len() == other.$($field).+.len())&&+ && self.cmp(other).is_eq()
            }
        }

        impl Eq for $name {}

        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl Ord for $name {
            #[inline]
            fn cmp(&self, other: &Self) -> Ordering {
                Ordering::Equal$(.then_with(|| compare(&self.$($field).+, &other.$($field).+)))+
            }
        }

        impl Hash for $name {
            fn hash<H: Hasher>(&self, state: &mut H) {
                $(self.$($field).+.hash(state);)+
            }
        }
    };
}

ordered!(GroupResource by group, resource);
ordered!(ObjectKey by resource.group, resource.resource, namespace, name);

/// Human-readable form: `pods default/web`, `nodes n1`.
impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.resource)?;
        if !self.namespace.is_empty() {
            write!(f, "{}/", self.namespace)?;
        }
        f.write_str(&self.name)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{GroupResource, ObjectKey};
    use crate::kind::resources;

    #[test]
    fn storage_keys_have_the_documented_form() {
        let pod = ObjectKey::new(resources::PODS, "default", "web");
        assert_eq!(pod.storage_key(), "/registry/core/pods/default/web");
        let machine = ObjectKey::new(resources::MACHINES, "", "m1");
        assert_eq!(machine.storage_key(), "/registry/podium.dev/machines/_/m1");
        assert_eq!(ObjectKey::prefix(&resources::DEPLOYMENTS, None), "/registry/apps/deployments/");
        assert_eq!(ObjectKey::prefix(&resources::PODS, Some("a")), "/registry/core/pods/a/");
    }

    #[test]
    fn keys_are_ordered_by_their_components() {
        let texts = ["", &"ab"[..1], "ab", "b"];
        let parts =
            (0..256).map(|number: usize| [0, 2, 4, 6].map(|bits| texts[(number >> bits) & 3]));
        let key = |[group, resource, namespace, name]: [&'static str; 4]| {
            ObjectKey::new(GroupResource::new(group, resource), namespace, name)
        };
        for (one, other) in parts.clone().flat_map(|one| parts.clone().map(move |it| (one, it))) {
            assert_eq!(key(one).cmp(&key(other)), one.cmp(&other));
            assert_eq!(key(one) == key(other), one == other);
        }
    }

    #[test]
    fn non_object_storage_keys_do_not_parse() {
        for key in [
            "",
            "/registry",
            "/registry/core/pods/default",
            "/registry/core/pods/default/a/b",
            "/other/core/pods/_/a",
        ] {
            assert_eq!(ObjectKey::parse(key), None, "{key}");
        }
    }

    proptest! {
        #[test]
        fn storage_key_round_trips(
            group in "([a-z]{1,8}\\.[a-z]{1,8})?", resource in "[a-z]{1,12}", namespace in "([a-z0-9-]{1,20})?", name in "[a-z0-9.-]{1,30}",
        ) {
            let resource = GroupResource { group: group.into(), resource: resource.into() };
            let key = ObjectKey::new(resource, namespace, name);
            prop_assert_eq!(ObjectKey::parse(&key.storage_key()), Some(key));
        }
    }
}
