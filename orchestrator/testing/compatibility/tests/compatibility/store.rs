//! Compatibility tests for the Raft log and snapshots of earlier releases, both plaintext and encrypted.

use podium_compatibility::{Fixture, assert_same_object};
use podium_store::StoreHandle as _;
use podium_types::schema::{add_zero_values, protobuf_envelope, read_protobuf, write_protobuf};
use podium_types::{GroupResource, ObjectKey, kinds};
use serde_json::{Value, json};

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
async fn store_from_earlier_release_yields_all_its_objects() {
    for fixture in Fixture::all() {
        let store = fixture.store().await;
        assert_eq!(store.key().is_some(), fixture.is_full(), "encryption");
        let view = store.read().await.expect("a linearizable read");
        for (path, reported) in fixture.objects() {
            let key = storage_key(path, reported);
            let record = view.get(&key).expect(path);
            // Since 0.3.0, responses have zero values that are not stored.
            let resource = kinds::stored(&ObjectKey::parse(&key).expect(path).resource);
            let completed =
                resource.and_then(|resource| add_zero_values(&resource.kind.schema, &record.value));
            let json = completed.as_deref().unwrap_or(&record.value);
            let mut stored: Value = serde_json::from_slice(json).expect(path);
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

#[test]
fn objects_from_earlier_release_survive_protobuf() {
    for fixture in Fixture::all() {
        let mut checked = 0;
        for (path, object) in fixture.objects() {
            let key = ObjectKey::parse(&storage_key(path, object)).expect(path);
            let kind = kinds::stored(&key.resource).map(|resource| &resource.kind);
            let Some(kind) = kind.filter(|kind| kind.schema.has_protobuf()) else { continue };
            let message = write_protobuf(kind, object.to_string().as_bytes()).expect(path);
            let envelope = protobuf_envelope(kind.api_version(), &kind.name, message.len());
            let decoded = read_protobuf(kind, &[envelope, message].concat()).expect(path);
            assert_values_kept(object, &decoded, path);
            checked += 1;
        }
        assert!(checked > 10, "only {checked} objects have a protobuf encoding");
    }
}

/// Zero values and empty collections may be omitted, as they are by Go clients.
fn assert_values_kept(before: &Value, after: &Value, path: &str) {
    match before {
        Value::Object(fields) => {
            // An embedded object, such as a claim template, has no protobuf fields for its type.
            let is_type =
                |name: &str| fields.contains_key("spec") && matches!(name, "apiVersion" | "kind");
            for (name, value) in fields.iter().filter(|(name, _)| !is_type(name)) {
                assert_values_kept(value, &after[name], &format!("{path}.{name}"));
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                assert_values_kept(item, &after[index], &format!("{path}[{index}]"));
            }
        }
        zero if after.is_null() && [json!(""), json!(0), json!(false)].contains(zero) => {}
        // The decoder gives every time six decimal places.
        Value::String(time) if *after == time.replace('Z', ".000000Z") => {}
        _ => assert_eq!(after, before, "{path}"),
    }
}
