//! Compatibility tests for the Raft log and snapshots of earlier releases, both plaintext and encrypted.

use podium_compatibility::{Fixture, assert_same_object};
use podium_store::StoreHandle as _;
use podium_types::{GroupResource, ObjectKey};
use serde_json::Value;

/// The storage key for an object's URL path.
pub(crate) fn storage_key(path: &str, object: &Value) -> String {
    let parts: Vec<&str> = path.split('/').collect();
    let group = if parts[1] == "api" { "" } else { parts[2] };
    let [.., plural, name] = parts[..] else { panic!("{path} is not an object's path") };
    let namespace = object["metadata"]["namespace"].as_str().unwrap_or_default();
    let resource = GroupResource::named(group, plural);
    ObjectKey::new(resource, namespace, name).storage_key()
}

#[tokio::test]
async fn store_has_every_reported_object() {
    for fixture in Fixture::all() {
        let store = fixture.store().await;
        assert_eq!(store.key().is_some(), fixture.is_full(), "encryption");
        let view = store.read().await.expect("a linearizable read");
        for (path, reported) in fixture.objects() {
            let record = view.get(&storage_key(path, reported)).expect(path);
            let mut stored: Value = serde_json::from_slice(&record.value).expect(path);
            stored["metadata"]["resourceVersion"] = record.mod_revision.to_string().into();
            // Stored in a compact form. The test in podium-pki compares what the API makes of it.
            if let Some(fields) = stored.pointer_mut("/metadata/managedFields") {
                fields.clone_from(&reported["metadata"]["managedFields"]);
            }
            assert_same_object(&stored, reported);
        }
        store.shutdown().await;
    }
}
