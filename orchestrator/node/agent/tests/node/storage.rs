//! Fake storage API that holds objects in memory and notifies the agent of changes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use podium_agent::{Agent, BoxFuture, Change, StorageApi, StorageError};
use podium_types::kind::resources;
use podium_types::{GroupResource, ObjectKey, Step, object};
use serde_json::{Value, json};
use tokio::sync::mpsc;

#[derive(Clone, Default)]
pub(crate) struct Storage(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    objects: BTreeMap<ObjectKey, Value>,
    revision: u64,
    listener: Option<mpsc::UnboundedSender<ObjectKey>>,
    is_down: bool,
    failures: usize,
}

/// Builds an object's key. PVCs and ResourceClaims are in the namespace `ns`.
fn key(resource: GroupResource, name: &str) -> ObjectKey {
    let namespace =
        if [resources::PERSISTENT_VOLUME_CLAIMS, resources::RESOURCE_CLAIMS].contains(&resource) {
            "ns"
        } else {
            ""
        };
    ObjectKey::new(resource, namespace, name)
}

impl Storage {
    /// Subscribes the agent to changes, and registers its Node if missing.
    pub(crate) fn subscribe(&self, agent: &Agent) {
        let ((listener, mut keys), agent) = (mpsc::unbounded_channel(), agent.clone());
        self.inner().listener = Some(listener);
        tokio::spawn(async move {
            while let Some(key) = keys.recv().await {
                agent.take(Change::Storage(key)).await;
            }
        });
        self.change(resources::NODES, "n1", |_| {});
    }

    pub(crate) fn set_down(&self, is_down: bool) {
        self.inner().is_down = is_down;
    }

    /// The number of requests that have failed because the API was down.
    pub(crate) fn count_failures(&self) -> usize {
        self.inner().failures
    }

    pub(crate) fn get(&self, resource: GroupResource, name: &str) -> Value {
        self.view(&key(resource, name)).unwrap_or_default()
    }

    /// Updates or creates an object. Its UID equals its name.
    pub(crate) fn change(&self, resource: GroupResource, name: &str, how: impl FnOnce(&mut Value)) {
        let (key, mut inner) = (key(resource, name), self.inner());
        let new = json!({"metadata": {"namespace": key.namespace, "name": name, "uid": name}});
        let mut object = inner.objects.get(&key).cloned().unwrap_or(new);
        how(&mut object);
        inner.put(key, object);
    }

    /// Creates a 1 GiB PVC bound to a PV with the same name and this spec.
    pub(crate) fn bind(&self, name: &str, mut spec: Value) {
        spec["claimRef"] = json!({"uid": name});
        spec["capacity"] = json!({"storage": "1Gi"});
        self.change(resources::PERSISTENT_VOLUMES, name, |volume| volume["spec"] = spec);
        self.change(resources::PERSISTENT_VOLUME_CLAIMS, name, |claim| {
            claim["spec"] = json!({"volumeName": name});
            claim["status"] = json!({"capacity": {"storage": "1Gi"}});
        });
    }

    /// Sets the Node's `volumesAttached` to exactly these volumes.
    pub(crate) fn set_attached(&self, driver: &str, handles: &[&str]) {
        let entry = |handle| json!({"name": format!("kubernetes.io/csi/{driver}^{handle}")});
        let attached = handles.iter().map(entry).collect();
        self.change(resources::NODES, "n1", |node| node["status"]["volumesAttached"] = attached);
    }

    /// Sets the Node's `volumesInUse` to exactly these volumes.
    pub(crate) fn set_in_use(&self, driver: &str, handles: &[&str]) {
        let entry = |handle| json!(format!("kubernetes.io/csi/{driver}^{handle}"));
        let names = handles.iter().map(entry).collect();
        self.change(resources::NODES, "n1", |node| node["status"]["volumesInUse"] = names);
    }

    /// The handles of the volumes that the node has in use.
    pub(crate) fn in_use(&self) -> Vec<String> {
        let node = self.get(resources::NODES, "n1");
        let names = object::list_at(&node, &["status", "volumesInUse"]).iter();
        names.filter_map(|name| Some(name.as_str()?.split_once('^')?.1.to_owned())).collect()
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().expect("a lock")
    }
}

impl Inner {
    fn put(&mut self, key: ObjectKey, mut object: Value) {
        self.revision += 1;
        object::set_resource_version(&mut object, Some(self.revision));
        self.objects.insert(key.clone(), object);
        if let Some(listener) = &self.listener {
            let _killed = listener.send(key);
        }
    }

    fn reach(&mut self) -> Result<&mut Self, StorageError> {
        self.failures += usize::from(self.is_down);
        if self.is_down { Err(StorageError::Unavailable("no leader".to_owned())) } else { Ok(self) }
    }
}

impl StorageApi for Storage {
    fn view(&self, key: &ObjectKey) -> Option<Value> {
        self.inner().objects.get(key).cloned()
    }

    fn list_on_node(&self, resource: &GroupResource, node: &str) -> Vec<Value> {
        let inner = self.inner();
        let objects = inner.objects.iter().filter(|(key, _)| key.resource == *resource);
        objects
            .map(|(_, object)| object.clone())
            .filter(|object| object["spec"]["nodeName"] == node)
            .collect()
    }

    fn read<'a>(
        &'a self,
        key: &'a ObjectKey,
    ) -> BoxFuture<'a, Result<Option<Value>, StorageError>> {
        Box::pin(std::future::ready(self.inner().reach().map(|it| it.objects.get(key).cloned())))
    }

    fn write(&self, step: Step) -> BoxFuture<'_, Result<(), StorageError>> {
        let (key, object) = match step {
            Step::Create { resource, object } => (object::key_of(resource, &object), object),
            Step::Update { key, object, .. } => (key, object),
            other => panic!("a node does not {other:?}"),
        };
        let written = self.inner().reach().and_then(|inner| {
            let present = inner.objects.get(&key).and_then(object::resource_version);
            if present != object::resource_version(&object) {
                return Err(StorageError::Conflict);
            }
            inner.put(key, object);
            Ok(())
        });
        Box::pin(std::future::ready(written))
    }
}
