//! Default storage objects: the StorageClasses `local` and `replicated`, and CSIDrivers for the built-in drivers. They
//! are created once, and users may change or delete them.

use podium_types::volume_driver::{self, BuiltInDriver};
use podium_types::{object, storage};
use serde_json::{Value, json};

const LOCAL: &str = "local";
const REPLICATED: &str = "replicated";
/// Minimum number of voters for `replicated` to be the default StorageClass. With fewer, a replicated volume cannot
/// survive the loss of one.
const VOTERS_TO_REPLICATE: usize = 3;

/// The default StorageClass for a given voter count. `None` if the cluster or its config already has a default.
pub(super) fn default_class<'a>(
    voters: usize,
    mut objects: impl Iterator<Item = &'a Value>,
) -> Option<&'static str> {
    let has_default =
        objects.any(|object| object["kind"] == "StorageClass" && storage::is_default(object));
    (!has_default).then_some(if voters >= VOTERS_TO_REPLICATE { REPLICATED } else { LOCAL })
}

/// The objects for the `local` StorageClass and NFS. The config's manifests take precedence.
pub(super) fn documents(config: &[Value], default: Option<&str>) -> Vec<Value> {
    let [driver, class, snapshots] = build_disk_class(LOCAL, &volume_driver::LOCAL, default);
    let nfs = volume_driver::NFS.to_csi_driver();
    without_overridden(config, vec![driver, nfs, class, snapshots])
}

/// The objects for the `replicated` StorageClass. The config's manifests take precedence.
pub(super) fn replicated(config: &[Value], default: Option<&str>) -> Vec<Value> {
    without_overridden(
        config,
        build_disk_class(REPLICATED, &volume_driver::REPLICATED, default).into(),
    )
}

/// The CSIDriver, StorageClass and VolumeSnapshotClass for a driver that stores volumes as files on node disks.
fn build_disk_class(class: &str, driver: &BuiltInDriver, default: Option<&str>) -> [Value; 3] {
    let mut storage_class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": class},
        "provisioner": driver.name, "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true,
    });
    if default == Some(class) {
        object::set_annotation(&mut storage_class, storage::DEFAULT_CLASS, Some("true"));
    }
    [
        driver.to_csi_driver(),
        storage_class,
        json!({
            "apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshotClass",
            "metadata": {"name": class, "annotations": {"snapshot.storage.kubernetes.io/is-default-class": "true"}},
            "driver": driver.name, "deletionPolicy": "Delete",
        }),
    ]
}

/// Removes the objects that the config overrides by kind and name.
fn without_overridden(config: &[Value], mut ours: Vec<Value>) -> Vec<Value> {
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
    fn default_class_is_replicated_with_three_voters_and_never_changes() {
        let defaults = |first: usize, then: usize| {
            let mut made = documents(&[], default_class(first, [].iter()));
            made.extend(replicated(&[], default_class(then, made.iter())));
            let defaults = made.iter().filter(|it| storage::is_default(it));
            defaults.map(|it| object::name(it).to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(defaults(2, 2), [LOCAL]);
        assert_eq!(defaults(3, 3), [REPLICATED]);
        assert_eq!(defaults(1, 3), [LOCAL]);
    }

    #[test]
    fn config_manifests_override_defaults() {
        let metadata = json!({"name": "fast", "annotations": {storage::DEFAULT_CLASS: "true"}});
        let fast = json!({"kind": "StorageClass", "metadata": metadata});
        assert_eq!(default_class(3, [&fast].into_iter()), None);
        let without_overridden = documents(&[fast], None);
        assert!(
            without_overridden.len() == 4 && !without_overridden.iter().any(storage::is_default)
        );
        let own = json!({"kind": "StorageClass", "metadata": {"name": LOCAL}});
        assert_eq!(documents(&[own], Some(LOCAL)).len(), 3);
    }
}
