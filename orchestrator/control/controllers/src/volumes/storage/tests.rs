//! Tests of PVCs and PVs with a field of another type, which only an earlier release can have stored.

use std::time::Duration;

use podium_types::kind::resources::PERSISTENT_VOLUMES;
use podium_types::storage::{CLAIM_PROTECTION, PROVISIONED_BY, VOLUME_PROTECTION};
use podium_types::{Now, ObjectKey, Step};
use serde_json::{Value, json};

use super::{Claim, Protection, Reclaimer, Volume, claim_key};
use crate::cache::{Cache, ObjectEvent};
use crate::controller::Controller;
use crate::volumes::volume_drivers::Deleter;

const NOW: Now = Now { monotonic: Duration::ZERO, wall: jiff::Timestamp::UNIX_EPOCH };
const DELETED_AT: &str = "2026-01-01T00:00:00Z";

fn claim() -> (ObjectKey, Value) {
    let metadata = json!({"uid": "claim", "finalizers": [CLAIM_PROTECTION]});
    (claim_key("shop", "data"), json!({"metadata": metadata, "spec": {"volumeName": "disk"}}))
}

fn volume(phase: &str) -> (ObjectKey, Value) {
    let driver = "local.podium.dev";
    let volume = json!({
        "metadata": {"uid": "volume", "finalizers": [VOLUME_PROTECTION], "annotations": {PROVISIONED_BY: driver}},
        "spec": {
            "claimRef": {"namespace": "shop", "name": "data", "uid": "claim"},
            "csi": {"driver": driver, "volumeHandle": "disk"},
            "persistentVolumeReclaimPolicy": "Delete",
        },
        "status": {"phase": phase},
    });
    (ObjectKey::new(PERSISTENT_VOLUMES, "", "disk"), volume)
}

fn load(objects: &[(&ObjectKey, &Value)]) -> Cache {
    let mut cache = Cache::new();
    for (revision, (key, object)) in (1..).zip(objects) {
        cache.apply(&ObjectEvent::put((*key).clone(), revision, object.to_string().as_bytes()));
    }
    cache
}

fn plan(controller: &dyn Controller, cache: &Cache, key: &ObjectKey) -> Vec<Step> {
    controller.plan(cache, key, NOW).steps
}

#[test]
fn undecodable_claim_is_reported_and_keeps_its_volume() {
    let (claim_key, mut claim) = claim();
    claim["spec"]["selector"] = json!("all");
    let (volume_key, bound) = volume("Bound");
    let cache = load(&[(&claim_key, &claim), (&volume_key, &bound)]);
    let error = cache.object(&claim_key).unwrap().decode_error.clone().unwrap();
    assert!(error.starts_with("spec.selector: invalid type"), "{error}");
    assert_eq!(plan(&Reclaimer, &cache, &volume_key), []);

    let cache = load(&[(&claim_key, &claim), (&volume_key, &volume("Released").1)]);
    assert_eq!(plan(&Deleter, &cache, &volume_key), []);
}

#[test]
fn undecodable_volume_is_neither_erased_nor_offered() {
    let (key, mut released) = volume("Released");
    assert_ne!(plan(&Deleter, &load(&[(&key, &released)]), &key), []);
    let earlier = released.clone();
    released["spec"]["mountOptions"] = json!("ro");
    assert_eq!(plan(&Deleter, &load(&[(&key, &released)]), &key), []);
    assert_eq!(plan(&Deleter, &load(&[(&key, &earlier), (&key, &released)]), &key), []);

    released["spec"]["claimRef"] = json!("shop/data");
    let (claim_key, _) = claim();
    let cache = load(&[(&key, &released), (&claim_key, &json!({"metadata": {"uid": "new"}}))]);
    assert!(cache.get::<Volume>(&key).is_some());
    assert_eq!(plan(&Reclaimer, &cache, &key), []);
    assert!(cache.get::<Claim>(&claim_key).unwrap().list_available_volumes(&cache).is_empty());
}

#[test]
fn undecodable_claim_or_volume_can_be_deleted() {
    for ((key, mut object), field) in [(claim(), "selector"), (volume("Released"), "claimRef")] {
        object["spec"][field] = json!(7);
        object["metadata"]["deletionTimestamp"] = json!(DELETED_AT);
        let cache = load(&[(&key, &object)]);
        let steps = plan(&Protection, &cache, &key);
        let [Step::Patch { patch, .. }] = &steps[..] else { panic!("{key}: {steps:?}") };
        assert!(podium_types::object::finalizers(patch).next().is_none(), "{patch}");
    }
}
