//! PVC, PV and StorageClass fixtures, and a fake CSI driver.

use podium_types::kind::resources;
use podium_types::storage::{PROVISIONED_BY, SELECTED_NODE};
use podium_types::{ObjectKey, object};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::objects::{self, node_key};

pub const DRIVER: &str = "disk.example";

pub fn claim_key(name: &str) -> ObjectKey {
    ObjectKey::new(resources::PERSISTENT_VOLUME_CLAIMS, "default", name)
}

pub fn volume_key(name: &str) -> ObjectKey {
    ObjectKey::new(resources::PERSISTENT_VOLUMES, "", name)
}

pub fn claim_spec(class: &str, size: &str) -> Value {
    json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}, "storageClassName": class})
}

pub fn claim(name: &str, class: &str, size: &str) -> Value {
    let metadata = json!({"name": name, "namespace": "default"});
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": claim_spec(class, size)})
}

/// A PV of [`DRIVER`].
pub fn volume(name: &str, class: &str, size: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": {
        "accessModes": ["ReadWriteOnce"], "capacity": {"storage": size}, "storageClassName": class,
        "csi": {"driver": DRIVER, "volumeHandle": name},
    }})
}

/// The `nodeAffinity` of a PV that is local to one node.
pub fn only_on(node: &str) -> Value {
    let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
    json!({"required": {"nodeSelectorTerms": [term]}})
}

/// An object of `storage.k8s.io` with these fields.
pub fn of_storage(kind: &str, name: &str, mut fields: Value) -> Value {
    (fields["apiVersion"], fields["kind"]) = (json!("storage.k8s.io/v1"), json!(kind));
    fields["metadata"]["name"] = json!(name);
    fields
}

/// A WaitForFirstConsumer StorageClass of [`DRIVER`].
pub fn late_class(name: &str) -> Value {
    of_storage(
        "StorageClass",
        name,
        json!({"provisioner": DRIVER, "volumeBindingMode": "WaitForFirstConsumer"}),
    )
}

/// A pod that uses a PVC.
pub fn user(name: &str, claim: &str) -> Value {
    let mut pod = objects::pod(name, name, 100);
    pod["spec"]["volumes"] =
        json!([{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]);
    pod
}

impl Cluster {
    /// A PVC's phase and volume name.
    pub fn binding(&self, claim: &str) -> String {
        let claim = self.api.get(&claim_key(claim)).expect("a claim");
        let said = [&claim["status"]["phase"], &claim["spec"]["volumeName"]];
        said.iter().filter_map(|it| it.as_str()).collect::<Vec<_>>().join(" ")
    }

    pub fn selected(&self, claim: &str) -> Option<String> {
        object::annotation(&self.api.get(&claim_key(claim))?, SELECTED_NODE).map(str::to_owned)
    }

    /// Provisions the PV `for-CLAIM`, on the selected node if there is one.
    pub fn provision(&mut self, name: &str) {
        let claim = self.api.get(&claim_key(name)).expect("a claim");
        let size = podium_types::storage::requested(&claim).to_string();
        let mut made =
            volume(&format!("for-{name}"), podium_types::storage::class_of(&claim), &size);
        made["metadata"]["annotations"] = json!({PROVISIONED_BY: DRIVER});
        let mut spec = json!({
            "persistentVolumeReclaimPolicy": "Delete",
            "claimRef": {"namespace": "default", "name": name, "uid": object::uid(&claim)},
        });
        if let Some(node) = self.selected(name) {
            spec["nodeAffinity"] = only_on(&node);
        }
        self.make_with(made, spec);
        self.settle();
    }

    /// The nodes that list a volume in `volumesAttached`.
    pub fn listing(&self, volume: &str) -> Vec<String> {
        let nodes = self.api.list(&resources::NODES).into_iter();
        let lists = |node: &Value| {
            object::list_at(node, &["status", "volumesAttached"])
                .iter()
                .any(|it| it["name"] == unique(volume))
        };
        nodes.filter(|(_, node)| lists(node)).map(|(key, _)| key.name).collect()
    }

    /// Sets a node's `volumesInUse`.
    pub fn open(&mut self, node: &str, volumes: &[&str]) {
        let names: Vec<String> = volumes.iter().copied().map(unique).collect();
        self.patch(&node_key(node), Some("status"), json!({"status": {"volumesInUse": names}}));
        self.settle();
    }

    /// The scheduler's condition message on a pod.
    pub fn verdict(&self, pod: &str) -> String {
        self.pod(pod)["status"]["conditions"][0]["message"].as_str().unwrap_or_default().to_owned()
    }
}

fn unique(volume: &str) -> String {
    format!("kubernetes.io/csi/{DRIVER}^{volume}")
}
