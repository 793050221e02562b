//! What every cluster gets once, and may change or delete afterwards: the class `local`, and what is known of the built-in drivers.

use podium_types::kinds::podium::allotment::{LOCAL_DRIVER, NFS_DRIVER};
use podium_types::{object, storage};
use serde_json::{Value, json};

const CLASS: &str = "local";

/// What the config's own manifests have comes first: an object of the same name, and a default class.
pub(super) fn documents(config: &[Value]) -> Vec<Value> {
    let driver = |name: &str, spec: Value| json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSIDriver", "metadata": {"name": name}, "spec": spec});
    let mut class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": CLASS},
        "provisioner": LOCAL_DRIVER, "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true,
    });
    if !config.iter().any(|it| it["kind"] == "StorageClass" && storage::is_default(it)) {
        object::set_annotation(&mut class, storage::DEFAULT_CLASS, Some("true"));
    }
    let mut all = vec![
        driver(
            LOCAL_DRIVER,
            json!({"attachRequired": false, "storageCapacity": true, "fsGroupPolicy": "File"}),
        ),
        driver(NFS_DRIVER, json!({"attachRequired": false, "fsGroupPolicy": "None"})),
        class,
        json!({
            "apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshotClass",
            "metadata": {"name": CLASS, "annotations": {"snapshot.storage.kubernetes.io/is-default-class": "true"}},
            "driver": LOCAL_DRIVER, "deletionPolicy": "Delete",
        }),
    ];
    let same = |one: &Value, other: &Value| {
        one["kind"] == other["kind"] && object::name(one) == object::name(other)
    };
    all.retain(|ours| !config.iter().any(|theirs| same(ours, theirs)));
    all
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
