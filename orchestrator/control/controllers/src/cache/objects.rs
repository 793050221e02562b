//! Primary object map of the controller cache, nested by resource, namespace and name.
//!
//! There may be a million objects, and a reconcile looks up about a dozen. Nesting keeps lookups of rare kinds fast
//! regardless of how numerous other kinds are.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use podium_types::{GroupResource, ObjectKey};

use crate::object::Object;

/// An object key that is compared by name only, for use within one resource and namespace.
#[derive(Debug, Clone)]
struct Name(Arc<ObjectKey>);

impl Borrow<str> for Name {
    fn borrow(&self) -> &str {
        &self.0.name
    }
}

impl PartialEq for Name {
    fn eq(&self, other: &Self) -> bool {
        self.0.name == other.0.name
    }
}

impl Eq for Name {}

impl PartialOrd for Name {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Name {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.name.cmp(&other.0.name)
    }
}

type Names = BTreeMap<Name, Object>;

/// All cached objects. No nested map is empty.
#[derive(Debug, Clone, Default)]
pub(super) struct Objects(BTreeMap<GroupResource, BTreeMap<String, Names>>);

impl Objects {
    pub(super) fn get(&self, key: &ObjectKey) -> Option<&Object> {
        self.0.get(&key.resource)?.get(&key.namespace)?.get(key.name.as_str())
    }

    pub(super) fn insert(&mut self, object: Object) {
        let ObjectKey { resource, namespace, .. } = &*object.key;
        if !self.0.contains_key(resource) {
            self.0.insert(resource.clone(), BTreeMap::new());
        }
        let Some(namespaces) = self.0.get_mut(resource) else { return };
        if !namespaces.contains_key(namespace) {
            namespaces.insert(namespace.clone(), Names::new());
        }
        let Some(names) = namespaces.get_mut(namespace) else { return };
        names.insert(Name(Arc::clone(&object.key)), object);
    }

    pub(super) fn remove(&mut self, key: &ObjectKey) {
        let Some(namespaces) = self.0.get_mut(&key.resource) else { return };
        let Some(names) = namespaces.get_mut(&key.namespace) else { return };
        names.remove(key.name.as_str());
        if names.is_empty() {
            namespaces.remove(&key.namespace);
        }
        if namespaces.is_empty() {
            self.0.remove(&key.resource);
        }
    }

    /// Every object, in key order.
    pub(super) fn all(&self) -> impl Iterator<Item = &Object> {
        self.0.values().flat_map(BTreeMap::values).flat_map(BTreeMap::values)
    }

    /// All objects of a resource, by namespace and name.
    pub(super) fn list<'a>(
        &'a self,
        resource: &GroupResource,
    ) -> impl Iterator<Item = &'a Object> + use<'a> {
        let namespaces = self.0.get(resource).into_iter().flat_map(BTreeMap::values);
        namespaces.flat_map(BTreeMap::values)
    }

    /// All objects of a resource in one namespace, by name.
    pub(super) fn of_in<'a>(
        &'a self,
        resource: &GroupResource,
        namespace: &str,
    ) -> impl Iterator<Item = &'a Object> + use<'a> {
        let names = self.0.get(resource).and_then(|namespaces| namespaces.get(namespace));
        names.into_iter().flat_map(BTreeMap::values)
    }

    /// Everything in a namespace, of any resource.
    pub(super) fn within<'a>(
        &'a self,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a Object> + use<'a> {
        let names = self.0.values().filter_map(move |namespaces| namespaces.get(namespace));
        names.flat_map(BTreeMap::values)
    }
}
