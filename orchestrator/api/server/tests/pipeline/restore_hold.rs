//! Admission while a restored cluster is on hold.

use podium_types::restore_hold::{LABEL, is_held, release};

use super::*;

async fn set_hold(world: &Fixture, value: Option<&str>) {
    let key = ObjectKey::new(resources::NAMESPACES, "", "kube-system");
    world.merge(&key, "", json!({"metadata": {"labels": {LABEL: value}}})).await.expect("patched");
}

#[test]
fn new_external_volume_is_retained_until_the_hold_ends() {
    block_on(async {
        let world = Fixture::new().await;
        set_hold(&world, Some("")).await;
        let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "v"}, "spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
            "csi": {"driver": "disk.example", "volumeHandle": "h"}, "persistentVolumeReclaimPolicy": "Delete",
        }});
        let key = ObjectKey::new(resources::PERSISTENT_VOLUMES, "", "v");
        let state = |it: &Value| (is_held(it), it["spec"]["persistentVolumeReclaimPolicy"].clone());
        let created = world.create(resources::PERSISTENT_VOLUMES, volume.clone()).await;
        assert_eq!(state(&created.expect("created").object), (true, json!("Retain")));
        let mut stored = world.update(&key, volume).await.expect("replaced").object;
        assert_eq!(state(&stored), (true, json!("Retain")));

        set_hold(&world, None).await;
        release(&key.resource, &mut stored);
        let released = world.update(&key, stored).await.expect("released").object;
        assert_eq!(state(&released), (false, json!("Delete")));
    });
}

#[test]
fn new_pod_is_gated_only_if_it_can_write_an_inline_volume() {
    block_on(async {
        let world = Fixture::new().await;
        set_hold(&world, Some("")).await;
        let create = async |name, read_only: bool| {
            let mut pod = pod(name);
            let nfs = json!({"server": "files", "path": "/export", "readOnly": read_only});
            pod["spec"]["volumes"] = json!([{"name": "data", "nfs": nfs}]);
            world.create(resources::PODS, pod).await.expect("created").object
        };
        assert!(!is_held(&create("reader", true).await));
        let mut writer = create("writer", false).await;
        assert_eq!(writer["spec"]["schedulingGates"], json!([{"name": LABEL}]));

        set_hold(&world, None).await;
        release(&resources::PODS, &mut writer);
        let key = ObjectKey::new(resources::PODS, "default", "writer");
        let released = world.update(&key, writer).await.expect("released").object;
        assert_eq!(released["spec"]["schedulingGates"], Value::Null);
    });
}
