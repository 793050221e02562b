//! What every cluster gets once, and may change or delete afterwards: the classes `local` and `replicated`, and what is known of the built-in drivers.

use podium_types::kinds::podium::allotment::{LOCAL_DRIVER, NFS_DRIVER};
use podium_types::kinds::podium::replicated_volume::REPLICATED_DRIVER;
use podium_types::{object, storage};
use serde_json::{Value, json};

const CLASS: &str = "local";

/// What the config's own manifests have comes first: an object of the same name, and a default class.
pub(super) fn documents(config: &[Value]) -> Vec<Value> {
    let [driver, mut class, snapshots] = on_disks(CLASS, LOCAL_DRIVER);
    if !config.iter().any(|it| it["kind"] == "StorageClass" && storage::is_default(it)) {
        object::set_annotation(&mut class, storage::DEFAULT_CLASS, Some("true"));
    }
    let nfs = csi_driver(NFS_DRIVER, &json!({"attachRequired": false, "fsGroupPolicy": "None"}));
    beside(config, vec![driver, nfs, class, snapshots])
}

/// The same for the class `replicated`.
pub(super) fn replicated(config: &[Value]) -> Vec<Value> {
    beside(config, on_disks("replicated", REPLICATED_DRIVER).into())
}

/// A driver whose volumes are files on the machines' disks, its class, and its class of snapshots.
fn on_disks(class: &str, driver: &str) -> [Value; 3] {
    let spec = json!({"attachRequired": false, "storageCapacity": true, "fsGroupPolicy": "File"});
    [
        csi_driver(driver, &spec),
        json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": class},
            "provisioner": driver, "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true,
        }),
        json!({
            "apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshotClass",
            "metadata": {"name": class, "annotations": {"snapshot.storage.kubernetes.io/is-default-class": "true"}},
            "driver": driver, "deletionPolicy": "Delete",
        }),
    ]
}

fn csi_driver(name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSIDriver", "metadata": {"name": name}, "spec": spec})
}

/// Those of `ours` of which the config has none with the same name.
fn beside(config: &[Value], mut ours: Vec<Value>) -> Vec<Value> {
    let same = |one: &Value, other: &Value| {
        one["kind"] == other["kind"] && object::name(one) == object::name(other)
    };
    ours.retain(|ours| !config.iter().any(|theirs| same(ours, theirs)));
    ours
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_config_has_the_last_word() {
        assert_eq!(documents(&[]).iter().filter(|it| storage::is_default(it)).count(), 1);
        let metadata = json!({"name": "fast", "annotations": {storage::DEFAULT_CLASS: "true"}});
        let beside = documents(&[json!({"kind": "StorageClass", "metadata": metadata})]);
        assert!(beside.len() == 4 && !beside.iter().any(storage::is_default));
        assert_eq!(
            documents(&[json!({"kind": "StorageClass", "metadata": {"name": CLASS}})]).len(),
            3
        );
    }
}
