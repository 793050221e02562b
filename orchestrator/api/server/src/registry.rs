//! What the API serves: the built-in kinds, and those that the definitions in the store add.
//!
//! A request takes a snapshot when it begins ([`Registry::of`]) and is answered by it to its end, however the registry changes meanwhile.
//! Nobody follows the store for it: whoever asks finds the definitions that the store has then, and only those that are new are read.
//! Nothing here or above knows a kind by name: a custom kind is an entry like any other.

mod crd;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex, OnceLock, PoisonError};

use podium_store::{Record, Revision, StoreHandle};
use podium_types::crd::priority;
use podium_types::kinds::resources::CUSTOM_RESOURCE_DEFINITIONS;
use podium_types::{GroupResource, ObjectKey, Resource, kinds};

pub use crd::RegisteredCrd;

static DEFINITIONS: LazyLock<String> =
    LazyLock::new(|| ObjectKey::prefix(&CUSTOM_RESOURCE_DEFINITIONS, Some("")));

/// What is served, in the order of discovery.
#[derive(Debug, Default)]
pub struct Resources {
    all: Vec<Arc<Resource>>,
    /// By the keys of their definitions.
    custom: BTreeMap<Arc<str>, Arc<RegisteredCrd>>,
    /// See [`Resources::documents`].
    documents: OnceLock<Vec<Document>>,
}

/// The OpenAPI document of a group-version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Document {
    /// Empty for core.
    pub group: String,
    /// `v1`
    pub version: String,
    /// Of its text.
    pub hash: String,
}

impl Resources {
    /// The kinds that every cluster has.
    #[must_use]
    pub fn built_in() -> Self {
        Self { all: kinds::served().to_vec(), ..Self::default() }
    }

    /// What is served by these definitions; what is known of them here is not read again.
    fn defined_by<'a>(&self, definitions: impl Iterator<Item = &'a Arc<Record>>) -> Self {
        let read = |record: &Arc<Record>| match self.custom.get(&record.key) {
            Some(known) if Arc::ptr_eq(&known.record, record) => Arc::clone(known),
            known => Arc::new(RegisteredCrd::read(record, known.map(AsRef::as_ref))),
        };
        let custom: BTreeMap<_, _> =
            definitions.map(|it| (Arc::clone(&it.key), read(it))).collect();
        let mut served: Vec<&Arc<Resource>> =
            custom.values().flat_map(|kind| kind.served()).collect();
        served.sort_by_key(|&it| (&it.kind.group, Reverse(priority(&it.kind.version))));
        let all = kinds::served().iter().chain(served).cloned().collect();
        Self { all, custom, documents: OnceLock::new() }
    }

    /// The custom kind whose objects are stored under these names.
    #[must_use]
    pub fn custom(&self, names: &GroupResource) -> Option<&Arc<RegisteredCrd>> {
        // The groups of custom kinds are domains.
        let may_be = !self.custom.is_empty() && names.group.contains('.');
        may_be.then(|| self.custom.get(&*definition_key(names))).flatten()
    }

    /// All that are defined, also those that are not served.
    pub fn custom_kinds(&self) -> impl Iterator<Item = &Arc<RegisteredCrd>> {
        self.custom.values()
    }

    /// Every kind once, in the version in which its objects are stored.
    pub fn all_stored(&self) -> impl Iterator<Item = &Arc<Resource>> {
        let built_in = kinds::served().iter().filter(|resource| resource.is_stored_form());
        built_in.chain(self.custom_kinds().filter_map(|kind| kind.stored()))
    }

    /// All of them.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Resource>> {
        self.all.iter()
    }

    /// A resource by the parts of its path; the core group is empty.
    #[must_use]
    pub fn find(&self, group: &str, version: &str, resource: &str) -> Option<&Arc<Resource>> {
        self.of_group_version(group, version).find(|it| it.names.resource == resource)
    }

    /// The resource under whose names objects are stored, in the version in which they are.
    #[must_use]
    pub fn stored(&self, names: &GroupResource) -> Option<&Arc<Resource>> {
        kinds::stored(names).or_else(|| self.custom(names)?.stored())
    }

    /// Every group-version; the core group first.
    #[must_use]
    pub fn group_versions(&self) -> Vec<(&str, &str)> {
        let mut found: Vec<(&str, &str)> = Vec::new();
        for resource in &self.all {
            let pair = (&*resource.kind.group, &*resource.kind.version);
            if !found.contains(&pair) {
                found.push(pair);
            }
        }
        found
    }

    /// The resources of a group-version.
    pub fn of_group_version(
        &self,
        group: &str,
        version: &str,
    ) -> impl Iterator<Item = &Arc<Resource>> {
        self.all.iter().filter(move |it| it.kind.group == group && it.kind.version == version)
    }

    /// The OpenAPI documents, named by `make` when they are asked for the first time.
    pub fn documents(&self, make: impl FnOnce(&Self) -> Vec<Document>) -> &[Document] {
        self.documents.get_or_init(|| make(self))
    }
}

/// Where the definition of a custom kind is stored.
pub(crate) fn definition_key(names: &GroupResource) -> String {
    format!("{}{names}", *DEFINITIONS)
}

/// The [`Resources`] that were last asked for, and at which revision. Clones are the same registry.
#[derive(Debug, Clone)]
pub struct Registry(Arc<Mutex<(Arc<Resources>, Revision)>>);

impl Default for Registry {
    fn default() -> Self {
        Self(Arc::new(Mutex::new((Arc::new(Resources::built_in()), Revision(0)))))
    }
}

impl Registry {
    /// What is served by all that a store has applied.
    #[must_use]
    pub fn of(&self, store: &dyn StoreHandle) -> Arc<Resources> {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Under the lock, or who comes later could bring an older view.
        let view = store.local();
        let (resources, revision) = &mut *known;
        if *revision != view.revision() {
            let records = resources.custom.values().map(|kind| Arc::as_ptr(&kind.record));
            if !view.range(&DEFINITIONS).map(Arc::as_ptr).eq(records) {
                *resources = Arc::new(resources.defined_by(view.range(&DEFINITIONS)));
            }
            *revision = view.revision();
        }
        Arc::clone(resources)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::Resources;

    #[test]
    fn every_resource_is_found_by_its_path_and_stored_once() {
        let resources = Resources::built_in();
        for resource in resources.all() {
            let kind = &resource.kind;
            let found = resources.find(&kind.group, &kind.version, &resource.names.resource);
            assert_eq!(found, Some(resource));
            assert!(resources.stored(resource.stored_as()).is_some(), "{resource:?}");
            assert_eq!(resource.is_stored_form(), resource.conversion().is_none(), "{resource:?}");
        }
        assert!(resources.stored(&podium_types::GroupResource::new("", "gadgets")).is_none());
    }

    #[test]
    fn no_two_resources_share_a_short_name_in_a_group() {
        let mut seen = BTreeSet::new();
        for resource in Resources::built_in().all() {
            let names = &resource.definition.names;
            for name in names.short.iter().chain([&names.singular]) {
                let new = seen.insert((resource.kind.api_version().to_owned(), name.clone()));
                assert!(new, "{name}");
            }
        }
    }

    #[test]
    fn the_core_group_is_discovered_first() {
        assert_eq!(Resources::built_in().group_versions().first(), Some(&("", "v1")));
    }
}
