//! Reads the objects from which the gateway's route table is built. It records which store keys were read, because only
//! changes to those keys require a rebuild.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use podium_gateway_routes::Cluster;
use podium_store::{Record, View};
use podium_types::gateway::parse_definition_name;
use podium_types::kind::resources::{CUSTOM_RESOURCE_DEFINITIONS, ENDPOINT_SLICES, SERVICES};
use podium_types::{GroupResource, ObjectKey, object};
use podium_uplink::informer::InformerEvent;
use serde::Deserialize;
use serde_json::Value;

/// The store keys and prefixes that were read, including those for which no object existed.
#[derive(Debug, Default)]
pub(super) struct ReadSet {
    keys: BTreeSet<String>,
    prefixes: BTreeSet<String>,
}

impl ReadSet {
    pub(super) fn includes(&self, key: &str) -> bool {
        self.keys.contains(key) || self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }
}

/// Reads from a store snapshot and records each access.
pub(super) struct TrackingReader<'a> {
    view: &'a View,
    slices: Option<&'a Slices>,
    read: RefCell<ReadSet>,
    /// Store keys to omit from list results.
    hidden: BTreeSet<Arc<str>>,
}

impl<'a> TrackingReader<'a> {
    /// Creates a reader. `slices` may be `None` if only the route table is built.
    pub(super) fn new(view: &'a View, slices: Option<&'a Slices>) -> Self {
        Self { view, slices, read: RefCell::default(), hidden: BTreeSet::new() }
    }

    pub(super) fn without(self, hidden: BTreeSet<Arc<str>>) -> Self {
        Self { hidden, ..self }
    }

    pub(super) fn into_read(self) -> ReadSet {
        self.read.into_inner()
    }
}

fn parse(record: &Arc<Record>) -> Option<Value> {
    let mut object = serde_json::from_slice(&record.value).ok()?;
    object::set_resource_version(&mut object, Some(record.mod_revision.0));
    Some(object)
}

impl Cluster for TrackingReader<'_> {
    fn list(&self, resource: &GroupResource, namespace: Option<&str>) -> Vec<Value> {
        let prefix = ObjectKey::prefix(resource, namespace);
        let records = self.view.range(&prefix).filter(|record| !self.hidden.contains(&record.key));
        let objects = records.filter_map(parse).collect();
        self.read.borrow_mut().prefixes.insert(prefix);
        objects
    }

    fn get(&self, key: &ObjectKey) -> Option<Value> {
        let key = key.storage_key();
        let object = self.view.get(&key).and_then(parse);
        self.read.borrow_mut().keys.insert(key);
        object
    }

    fn list_custom_resources(&self) -> Vec<GroupResource> {
        let prefix = ObjectKey::prefix(&CUSTOM_RESOURCE_DEFINITIONS, Some(""));
        let names = self.view.range(&prefix).filter_map(|record| record.key.strip_prefix(&prefix));
        let resources = names.filter_map(parse_definition_name).collect();
        self.read.borrow_mut().prefixes.insert(prefix);
        resources
    }

    fn slices(&self, service: &ObjectKey) -> Vec<Value> {
        let keys = self.slices.and_then(|slices| slices.0.get(service)).into_iter().flatten();
        keys.filter_map(|key| parse(self.view.get(key)?)).collect()
    }
}

/// The keys of the EndpointSlices of each Service.
#[derive(Debug, Default)]
pub(super) struct Slices(BTreeMap<ObjectKey, BTreeSet<Arc<str>>>);

impl Slices {
    /// Updates the index and returns the Services whose EndpointSlices changed. Returns an empty set after a full
    /// relist.
    pub(super) fn observe(&mut self, update: &InformerEvent) -> BTreeSet<ObjectKey> {
        let prefix = ObjectKey::prefix(&ENDPOINT_SLICES, None);
        let mut touched = BTreeSet::new();
        match update {
            InformerEvent::All(records) => {
                self.0.clear();
                for record in records.iter().filter(|record| record.key.starts_with(&prefix)) {
                    self.add(record);
                }
            }
            InformerEvent::Changes(events) => {
                for event in events.iter().filter(|event| event.key.starts_with(&prefix)) {
                    let old_service =
                        event.previous.as_deref().and_then(|slice| self.remove(slice));
                    let new_service = event.record.as_deref().and_then(|slice| self.add(slice));
                    touched.extend(old_service);
                    touched.extend(new_service);
                }
            }
        }
        touched
    }

    fn add(&mut self, slice: &Record) -> Option<ObjectKey> {
        let service = service_of(slice)?;
        self.0.entry(service.clone()).or_default().insert(Arc::clone(&slice.key));
        Some(service)
    }

    fn remove(&mut self, slice: &Record) -> Option<ObjectKey> {
        let service = service_of(slice)?;
        let keys = self.0.get_mut(&service)?;
        keys.remove(&slice.key);
        if keys.is_empty() {
            self.0.remove(&service);
        }
        Some(service)
    }
}

fn service_of(slice: &Record) -> Option<ObjectKey> {
    #[derive(Deserialize)]
    struct PartialObject {
        metadata: Value,
    }
    let PartialObject { metadata } = serde_json::from_slice(&slice.value).ok()?;
    let name = metadata["labels"]["kubernetes.io/service-name"].as_str()?;
    Some(ObjectKey::new(SERVICES, metadata["namespace"].as_str()?, name))
}

#[cfg(test)]
mod tests {
    use podium_store::{EphemeralStore, Operation, StoreHandle, Transaction, TransactionId};
    use serde_json::json;

    use super::*;
    use podium_uplink::informer::Informer;

    #[tokio::test]
    async fn endpoint_slice_is_indexed_by_its_current_service() {
        let store: Arc<dyn StoreHandle> = Arc::new(EphemeralStore::default());
        let put = async |number, key: &str, value: String| {
            let operations = vec![Operation::Put { key: key.into(), value: value.into() }];
            let id = TransactionId(number);
            let transaction = Transaction { id, guards: Vec::new(), operations };
            store.submit(transaction).await.expect("written");
        };
        // An informer emits nothing until the store has been written to.
        put(3, "/other", String::new()).await;
        let (mut all, mut slices) =
            (Informer::new(Arc::clone(&store), String::new()), Slices::default());
        slices.observe(&all.next().await);
        let [a, b] = ["a", "b"].map(|name| ObjectKey::new(SERVICES, "shop", name));
        for (number, service, touched) in [(1, &a, 1), (2, &b, 2)] {
            let labels = json!({"kubernetes.io/service-name": service.name});
            let value = json!({"metadata": {"namespace": "shop", "labels": labels}}).to_string();
            let key = ObjectKey::new(ENDPOINT_SLICES, "shop", "one").storage_key();
            put(number, &key, value).await;
            assert_eq!(slices.observe(&all.next().await).len(), touched);
        }
        let view = store.local();
        let reading = TrackingReader::new(&view, Some(&slices));
        assert_eq!((reading.slices(&a).len(), reading.slices(&b).len()), (0, 1));
        assert_eq!(reading.get(&a), None);
        let read = reading.into_read();
        assert!(read.includes(&a.storage_key()) && !read.includes(&b.storage_key()));
    }
}
