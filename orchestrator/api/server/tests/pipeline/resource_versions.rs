//! The resourceVersions of transactions that write several objects.

use futures::FutureExt as _;
use podium_api::Status;
use podium_api::pipeline::{Config, ListOptions, WatchOptions};
use podium_store::{EphemeralStore, FeatureLevel, HistoryLimits, StoreError};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use serde_json::json;

use crate::fixture::{Fixture, describe};

/// Creates three ConfigMaps in one transaction, and returns the resourceVersion of the first.
async fn create_batch(fixture: &Fixture) -> u64 {
    let objects = ["a", "b", "c"].map(|name| json!({"metadata": {"name": name}}));
    let target = fixture.all(&resources::CONFIG_MAPS, "default");
    fixture.pipeline.create_all(&fixture.admin, &target, &objects).await;
    let first = fixture.get(&ObjectKey::new(resources::CONFIG_MAPS, "default", "a")).await.unwrap();
    first["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
}

/// Returns the pending events after a resourceVersion, or the code of the error.
async fn resume(fixture: &Fixture, version: u64) -> Result<Vec<String>, u16> {
    let options = WatchOptions { resource_version: Some(version), ..WatchOptions::default() };
    let target = fixture.all(&resources::CONFIG_MAPS, "default");
    let mut watcher = fixture.pipeline.watch(&fixture.admin, &target, &options).await.unwrap();
    let events = std::iter::from_fn(|| watcher.next().now_or_never());
    events.map(|event| event.map(|event| describe(&event)).map_err(|status| status.code)).collect()
}

#[tokio::test]
async fn watch_resumed_inside_a_batch_gets_the_rest() {
    let fixture = Fixture::new().await;
    let first = create_batch(&fixture).await;
    assert_eq!(resume(&fixture, first).await.unwrap(), ["ADDED b", "ADDED c"]);
}

#[tokio::test]
async fn shared_revision_expires_a_watch_and_is_not_listed_again() {
    for relists_from_cache in [true, false] {
        let store = EphemeralStore::at_level(HistoryLimits::default(), FeatureLevel::BYTE_LIMIT);
        let fixture = Fixture::on(store, Config::default()).await;
        let shared = create_batch(&fixture).await;
        let mut options = ListOptions::default();
        if relists_from_cache {
            assert_eq!(resume(&fixture, shared).await, Err(410));
            options.resource_version = Some(shared);
        }
        let target = fixture.all(&resources::CONFIG_MAPS, "default");
        let listing = fixture.pipeline.list(&fixture.admin, &target, &options).await.unwrap();
        assert_eq!(resume(&fixture, listing.revision).await, Ok(Vec::new()));
        assert_eq!(resume(&fixture, shared).await, Err(410));
    }
}

#[tokio::test]
async fn response_has_the_stored_version_when_a_write_also_allocates_and_charges() {
    let fixture = Fixture::new().await;
    let metadata = json!({"name": "a", "namespace": "default"});
    let quota = json!({"metadata": metadata, "spec": {"hard": {"services": "5", "services.nodeports": "5"}}});
    fixture.create(resources::RESOURCE_QUOTAS, quota).await.unwrap();
    let key = ObjectKey::new(resources::SERVICES, "default", "a");
    let service = json!({"metadata": metadata, "spec": {"ports": [{"port": 80}]}});
    let mut created = fixture.create(resources::SERVICES, service).await.unwrap().object;
    created["spec"]["type"] = json!("NodePort");
    let updated = fixture.update(&key, created).await.unwrap().object;
    let stored = fixture.get(&key).await.unwrap();
    assert_eq!(updated["metadata"]["resourceVersion"], stored["metadata"]["resourceVersion"]);
}

#[test]
fn write_with_an_unknown_outcome_has_no_retry_delay() {
    for (outcome_unknown, delay) in [(true, None), (false, Some(10))] {
        let status = Status::from_store(&StoreError::DiskFull { outcome_unknown });
        assert_eq!(status.details.retry_after_seconds, delay);
    }
}
