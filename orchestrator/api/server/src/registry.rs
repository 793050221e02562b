//! Registry of served resources: built-in kinds and CustomResourceDefinitions (CRDs).
//!
//! Each request uses one snapshot ([`Registry::snapshot`]) throughout. There is no background watch: a lookup checks
//! the store's current CRDs and parses only the changed ones. Custom resources are ordinary entries, and no kind is
//! special-cased by name.

mod crd;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, OnceLock};

use podium_std_ext::MutexExt as _;
use podium_store::{Record, Revision, StoreHandle};
use podium_types::crd::priority;
use podium_types::kinds::resources::CUSTOM_RESOURCE_DEFINITIONS;
use podium_types::{GroupResource, ObjectKey, Resource, kinds};

pub use crd::RegisteredCrd;

static DEFINITIONS: LazyLock<String> =
    LazyLock::new(|| ObjectKey::prefix(&CUSTOM_RESOURCE_DEFINITIONS, Some("")));

/// A snapshot of the served resources, in discovery order.
#[derive(Debug, Default)]
pub struct Resources {
    all: Vec<Arc<Resource>>,
    /// Custom resources by CRD store key.
    custom: BTreeMap<Arc<str>, Arc<RegisteredCrd>>,
    /// The cached index of OpenAPI documents. See [`Resources::documents`].
    documents: OnceLock<Vec<Document>>,
}

/// The OpenAPI document of a group-version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Document {
    /// The API group. Empty for the core group.
    pub group: String,
    /// The API version, such as `v1`.
    pub version: String,
    /// Content hash.
    pub hash: String,
}

impl Resources {
    /// Returns the built-in resources, without any custom resources.
    #[must_use]
    pub fn built_in() -> Self {
        Self { all: kinds::served().to_vec(), ..Self::default() }
    }

    /// Builds a snapshot for these CRDs, reusing unchanged ones.
    fn defined_by<'a>(&self, definitions: impl Iterator<Item = &'a Arc<Record>>) -> Self {
        let read = |record: &Arc<Record>| match self.custom.get(&record.key) {
            Some(cached) if Arc::ptr_eq(&cached.record, record) => Arc::clone(cached),
            cached => Arc::new(RegisteredCrd::read(record, cached.map(AsRef::as_ref))),
        };
        let custom: BTreeMap<_, _> =
            definitions.map(|record| (Arc::clone(&record.key), read(record))).collect();
        let mut served: Vec<&Arc<Resource>> =
            custom.values().flat_map(|kind| kind.served()).collect();
        served.sort_by_key(|&resource| {
            (&resource.kind.group, Reverse(priority(&resource.kind.version)))
        });
        let all = kinds::served().iter().chain(served).cloned().collect();
        Self { all, custom, documents: OnceLock::new() }
    }

    /// Returns the CRD of a group and resource.
    #[must_use]
    pub fn custom(&self, names: &GroupResource) -> Option<&Arc<RegisteredCrd>> {
        // CRD groups always contain a dot.
        let may_be_custom = !self.custom.is_empty() && names.group.contains('.');
        may_be_custom.then(|| self.custom.get(&*definition_key(names))).flatten()
    }

    /// Returns all CRDs, including unserved ones.
    pub fn custom_kinds(&self) -> impl Iterator<Item = &Arc<RegisteredCrd>> {
        self.custom.values()
    }

    /// Returns each resource once, in storage version.
    pub fn all_stored(&self) -> impl Iterator<Item = &Arc<Resource>> {
        let built_in = kinds::served().iter().filter(|resource| resource.is_stored_form());
        built_in.chain(self.custom_kinds().filter_map(|kind| kind.stored()))
    }

    /// Returns all served resources.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Resource>> {
        self.all.iter()
    }

    /// Looks up a resource by the parts of its URL path. The core group is the empty string.
    #[must_use]
    pub fn find(&self, group: &str, version: &str, resource: &str) -> Option<&Arc<Resource>> {
        self.of_group_version(group, version).find(|candidate| candidate.names.resource == resource)
    }

    /// Returns a resource in its storage version.
    #[must_use]
    pub fn stored(&self, names: &GroupResource) -> Option<&Arc<Resource>> {
        kinds::stored(names).or_else(|| self.custom(names)?.stored())
    }

    /// Every group-version; the core group first.
    #[must_use]
    pub fn group_versions(&self) -> Vec<(&str, &str)> {
        let mut pairs: Vec<(&str, &str)> = Vec::new();
        for resource in &self.all {
            let pair = (&*resource.kind.group, &*resource.kind.version);
            if !pairs.contains(&pair) {
                pairs.push(pair);
            }
        }
        pairs
    }

    /// The resources of a group-version.
    pub fn of_group_version(
        &self,
        group: &str,
        version: &str,
    ) -> impl Iterator<Item = &Arc<Resource>> {
        self.all.iter().filter(move |resource| {
            resource.kind.group == group && resource.kind.version == version
        })
    }

    /// Returns the OpenAPI document index, computing it with `make` on first use.
    pub fn documents(&self, make: impl FnOnce(&Self) -> Vec<Document>) -> &[Document] {
        self.documents.get_or_init(|| make(self))
    }
}

/// Returns the store key of a resource's CRD.
pub(crate) fn definition_key(names: &GroupResource) -> String {
    format!("{}{names}", *DEFINITIONS)
}

/// Cache of the latest [`Resources`] and its revision, shared between clones.
#[derive(Debug, Clone)]
pub struct Registry {
    latest: Arc<Mutex<(Arc<Resources>, Revision)>>,
    /// Held while changed CRDs are compiled, so that it happens once.
    compiling: Arc<Mutex<()>>,
}

impl Default for Registry {
    fn default() -> Self {
        Self::starting_from(Arc::new(Resources::built_in()))
    }
}

impl Registry {
    /// Returns an independent registry that reuses the CRDs already compiled in `resources`.
    pub(crate) fn starting_from(resources: Arc<Resources>) -> Self {
        Self { latest: Arc::new(Mutex::new((resources, Revision(0)))), compiling: Arc::default() }
    }

    /// Returns the snapshot for the store's applied state.
    #[must_use]
    pub fn snapshot(&self, store: &dyn StoreHandle) -> Arc<Resources> {
        self.find_current(store).unwrap_or_else(|| podium_tasks::compute(|| self.compile(store)))
    }

    fn find_current(&self, store: &dyn StoreHandle) -> Option<Arc<Resources>> {
        let (resources, revision) = &mut *self.lock_latest();
        let view = store.local();
        if *revision != view.revision() {
            let records = resources.custom.values().map(|kind| Arc::as_ptr(&kind.record));
            if !view.range(&DEFINITIONS).map(Arc::as_ptr).eq(records) {
                return None;
            }
            *revision = view.revision();
        }
        Some(Arc::clone(resources))
    }

    fn compile(&self, store: &dyn StoreHandle) -> Arc<Resources> {
        let _compiling = self.compiling.lock_unpoisoned();
        if let Some(resources) = self.find_current(store) {
            return resources;
        }
        // Take the view under the lock, or a later caller could install an older one.
        let view = store.local();
        let previous = Arc::clone(&self.lock_latest().0);
        let resources = Arc::new(previous.defined_by(view.range(&DEFINITIONS)));
        *self.lock_latest() = (Arc::clone(&resources), view.revision());
        resources
    }

    fn lock_latest(&self) -> MutexGuard<'_, (Arc<Resources>, Revision)> {
        self.latest.lock_unpoisoned()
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
            assert!(resources.stored(resource.storage_resource()).is_some(), "{resource:?}");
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
