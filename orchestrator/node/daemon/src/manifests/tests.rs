//! Bootstrap manifest tests with successive leaders on one store.

use podium_api::bootstrap;
use podium_api::client::LocalClient;
use podium_api::host_traits::{SystemClock, SystemIds};
use podium_api::pipeline::{Config, DeleteOptions};
use podium_store::{EphemeralStore, Revision, StoreHandle as _};
use podium_types::kind::resources;

use super::*;

const APPLICATION: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: settings, namespace: shop}
data: {'on': 'yes'}
---
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80}]}
";

fn manifests(text: &str) -> Manifests {
    let lines: String = text.lines().map(|line| format!("    {line}\n")).collect();
    let key = "MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEAAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8gISIjJCUmJygpKissLS4vMDEyMzQ1Njc4OTo7PD0+Pw==";
    let yaml = format!(
        "apiVersion: podium.dev/v1\nkind: MachineConfig\ncluster:\n  name: demo\n  token: AAECAwQFBgcICQoLDA0ODw\n  \
         adminKey: {key}\n  manifests: |\n{lines}"
    );
    podium_init::config::decode(&yaml).expect("a config").cluster.manifests
}

/// Builds the manifest installer of a leader that has this config and uses the cluster's store.
fn leader(store: &EphemeralStore, text: &str) -> ManifestInstaller {
    let pipeline = Pipeline::new(
        Arc::new(store.clone()),
        Arc::new(SystemClock::default()),
        Arc::new(SystemIds),
        Config::default(),
    );
    let client = Arc::new(LocalClient::new(pipeline.clone(), "n1"));
    ManifestInstaller { manifests: manifests(text), pipeline, client }
}

fn settings() -> ObjectKey {
    ObjectKey::new(resources::CONFIG_MAPS, "shop", "settings")
}

fn service() -> ObjectKey {
    ObjectKey::new(resources::SERVICES, "default", "web")
}

async fn formed(store: &EphemeralStore) -> ManifestInstaller {
    let first = leader(store, APPLICATION);
    bootstrap::ensure(&first.pipeline, &[[10, 0, 0, 1].into()], 6443).await.expect("a cluster");
    first
}

/// Runs `count` rounds and returns the number of pending manifests.
async fn rounds(leader: &ManifestInstaller, count: u32) -> usize {
    let mut left = 0;
    for attempt in 0..count {
        left = leader.create_queued(MARKER, attempt).await.expect("a round");
    }
    left
}

#[tokio::test]
async fn manifests_are_created_in_any_order_with_defaults() {
    let store = EphemeralStore::default();
    let first = formed(&store).await;
    assert_eq!(rounds(&first, 1).await, 1, "the namespace came after what is in it");
    assert_eq!(rounds(&first, 1).await, 0);
    let view = store.local();
    assert!(view.get(&settings().storage_key()).is_some());
    let service = view.get(&service().storage_key()).expect("the Service");
    let service: Value = serde_json::from_slice(&service.value).expect("JSON");
    assert!(object::str_at(&service, &["spec", "clusterIP"]).is_some(), "{service}");
}

#[tokio::test]
async fn next_leader_does_not_recreate_deleted_objects() {
    let store = EphemeralStore::default();
    let first = formed(&store).await;
    // The first leader dies with one object pending.
    assert_eq!(rounds(&first, 1).await, 1);
    let key = service();
    let target = first.pipeline.target(&key).expect("a target");
    let user = User::system("test");
    first.pipeline.delete(&user, &target, &DeleteOptions::default()).await.expect("deleted");
    let other = "apiVersion: v1\nkind: Namespace\nmetadata: {name: another}\n";
    let second = leader(&store, other);
    assert_eq!(rounds(&second, 1).await, 0);
    let view = store.local();
    assert!(view.get(&settings().storage_key()).is_some(), "what was left is made");
    assert!(view.get(&key.storage_key()).is_none());
    let another = ObjectKey::of_namespace("another").storage_key();
    assert!(view.get(&another).is_none(), "the first leader's config counts");
}

#[tokio::test]
async fn object_creation_and_dequeue_are_atomic() {
    let store = EphemeralStore::default();
    let first = formed(&store).await;
    assert_eq!(rounds(&first, 2).await, 0);
    let mut watch = store.watch("", Revision::ZERO).expect("the history");
    let events = std::iter::from_fn(|| futures::FutureExt::now_or_never(watch.next())?.ok());
    let mut seen = 0;
    for revision in events.filter(|event| event.ends_transaction).map(|event| event.revision) {
        let view = store.view_at("", revision).expect("the history");
        if view.get(MARKER).is_none() {
            continue;
        }
        let waits = view.get("/podium/manifests/0002").is_some();
        assert_ne!(waits, view.get(&service().storage_key()).is_some(), "at {revision}");
        seen += usize::from(waits);
    }
    assert!(seen > 0, "it never waited");
}

#[tokio::test]
async fn invalid_manifest_is_reported_and_dropped() {
    let store = EphemeralStore::default();
    let text = "
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {ports: [{port: 99999}]}
---
apiVersion: apps/v1
kind: Gadget
metadata: {name: one}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: typo}
dat: {}
";
    formed(&store).await;
    let first = leader(&store, text);
    assert_eq!(rounds(&first, 1).await, 0);
    let view = store.local();
    assert_eq!(view.range(&format!("{MARKER}/")).count(), 0);
    let prefix = ObjectKey::prefix(&resources::EVENTS, Some("default"));
    let events = view.range(&prefix);
    let events: Vec<Value> =
        events.map(|it| serde_json::from_slice(&it.value).expect("JSON")).collect();
    let mut about: Vec<_> = events
        .iter()
        .filter_map(|event| object::str_at(event, &["involvedObject", "name"]))
        .collect();
    about.sort_unstable();
    assert_eq!(about, ["one", "typo", "web"], "{events:?}");
}

#[tokio::test]
async fn custom_resource_waits_for_its_crd() {
    let store = EphemeralStore::default();
    let text = "
{apiVersion: example.org/v1, kind: Gadget, metadata: {name: one}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: gadgets.example.org}
spec:
  group: example.org
  scope: Cluster
  names: {plural: gadgets, kind: Gadget}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
";
    formed(&store).await;
    assert_eq!(rounds(&leader(&store, text), 2).await, 0);
    let key = ObjectKey::new(GroupResource::new("example.org", "gadgets"), "", "one");
    assert!(store.local().get(&key.storage_key()).is_some());
}

#[tokio::test]
async fn local_storage_class_is_created_once_and_stays_deleted() {
    let store = EphemeralStore::default();
    let first = formed(&store).await;
    assert_eq!(first.create_queued(STANDARD, 0).await.expect("a round"), 0);
    let key = ObjectKey::new(resources::STORAGE_CLASSES, "", "local").storage_key();
    assert!(store.local().get(&key).is_some());
    let delete = Operation::Delete { key: key.as_str().into() };
    first.transact(Vec::new(), vec![delete]).await.expect("deleted");
    leader(&store, APPLICATION).create_queued(STANDARD, 0).await.expect("a round");
    assert!(store.local().get(&key).is_none());
}

#[test]
fn manifest_list_is_flattened_and_scalars_parse_as_yaml_1_1() {
    let text =
        "kind: List\nitems:\n- {apiVersion: v1, kind: A, metadata: {name: a}, spec: [0644, yes]}\n";
    let documents = manifests(text).documents().expect("YAML").into_iter();
    let specs: Vec<_> = documents.flat_map(flatten_list).map(|it| it["spec"].to_string()).collect();
    assert_eq!(specs, ["[420,true]"]);
}
