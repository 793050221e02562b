//! The move of one claim, and the objects of its new volume.
//!
//! Once the copy is verified, its Allotment or ReplicatedVolume is created with the move in an annotation. A later run
//! needs that if the old claim is already gone.

use podium_backup::restore::name_source;
use podium_types::kinds::podium::allotment::LOCAL_DRIVER;
use podium_types::kinds::podium::replicated_volume::{FIRST_COPY, MIN_IN_SYNC, REPLICATED_DRIVER};
use podium_types::storage::PROVISIONED_BY;
use podium_types::{object, trash};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::cluster::volumes::VOLUMES;
use crate::cluster::volumes::new_storage::{build_affinity, build_storage};
use crate::connect::Api;

pub(super) const ALLOTMENTS: &str = "/apis/podium.dev/v1/allotments";
const ANNOTATION: &str = "podium.dev/moving";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Move {
    /// The claim before the move.
    pub(super) claim: Value,
    /// Its PersistentVolume.
    pub(super) volume: Value,
    /// The name of its Allotment or ReplicatedVolume.
    pub(super) source: String,
    /// The name of the new one.
    pub(super) handle: String,
    pub(super) bytes: u64,
    pub(super) machine: String,
    /// Empty if the machine chooses.
    pub(super) disk: String,
    pub(super) class: Class,
    /// Whether the deletion of the old claim has begun, so that the move can only be completed.
    #[serde(skip)]
    pub(super) is_committed: bool,
}

/// What the StorageClass of the new volume decides.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Class {
    pub(super) name: String,
    /// `None` for a local volume.
    pub(super) replicas: Option<u32>,
    pub(super) min_in_sync: Option<String>,
    pub(super) mount_options: Vec<String>,
    pub(super) retains: bool,
}

impl Move {
    /// Lists the moves whose copy is verified, and that have not been completed.
    pub(super) fn list_recorded(api: &Api) -> anyhow::Result<Vec<Self>> {
        let storage = [api.items(ALLOTMENTS)?, api.items(VOLUMES)?].concat();
        let live = storage.iter().filter(|it| object::deletion_timestamp(it).is_none());
        let records = live.filter_map(|it| object::annotation(it, ANNOTATION));
        Ok(records.map(serde_json::from_str).collect::<Result<_, _>>()?)
    }

    /// Removes the record of a completed move.
    pub(super) fn forget(&self, api: &Api) -> anyhow::Result<()> {
        let patch = json!({"metadata": {"annotations": {ANNOTATION: null}}});
        api.send("PATCH", &self.storage_path(), &patch).map(drop)
    }

    pub(super) fn is_block(&self) -> bool {
        self.volume["spec"]["volumeMode"] == "Block"
    }

    pub(super) fn storage_collection(&self) -> &'static str {
        if self.class.replicas.is_some() { VOLUMES } else { ALLOTMENTS }
    }

    pub(super) fn storage_path(&self) -> String {
        format!("{}/{}", self.storage_collection(), self.handle)
    }

    /// Builds the Allotment or ReplicatedVolume of the copy, without the record.
    pub(super) fn build_storage(&self) -> Value {
        let mut spec =
            json!({"bytes": self.bytes, "block": self.is_block(), "claim": self.claim_name()});
        let Some(replicas) = self.class.replicas else {
            spec["nodeName"] = json!(self.machine);
            if !self.disk.is_empty() {
                spec["disk"] = json!(self.disk);
            }
            return build_storage("Allotment", &self.handle, &spec);
        };
        spec["replicas"] = json!(replicas);
        spec["copies"] = json!([{"id": FIRST_COPY, "nodeName": self.machine, "disk": self.disk}]);
        spec["lastCopy"] = json!(FIRST_COPY);
        spec["source"] = json!(name_source(&self.handle));
        let mut volume = build_storage("ReplicatedVolume", &self.handle, &spec);
        object::set_annotation(&mut volume, MIN_IN_SYNC, self.class.min_in_sync.as_deref());
        volume
    }

    /// Creates the Allotment or ReplicatedVolume of a verified copy.
    pub(super) fn record(&self, api: &Api) -> anyhow::Result<()> {
        let mut storage = self.build_storage();
        object::set_annotation(&mut storage, ANNOTATION, Some(&serde_json::to_string(self)?));
        api.send("POST", self.storage_collection(), &storage).map(drop)
    }

    /// Changes a copy of the old PersistentVolume into the new one. A volume that was retained stays so.
    pub(super) fn adapt(&self, volume: &mut Value) {
        let is_local = self.class.replicas.is_none();
        let driver = if is_local { LOCAL_DRIVER } else { REPLICATED_DRIVER };
        object::set_annotation(volume, PROVISIONED_BY, Some(driver));
        let spec = &mut volume["spec"];
        spec["csi"]["driver"] = json!(driver);
        spec["csi"]["volumeHandle"] = json!(self.handle);
        object::ensure_map(spec).remove("nodeAffinity");
        if is_local {
            spec["nodeAffinity"] = build_affinity(&self.machine);
        }
        if self.changes_class() {
            spec["storageClassName"] = json!(self.class.name);
            spec["mountOptions"] =
                json!(if self.is_block() { &[][..] } else { &self.class.mount_options });
            if self.class.retains {
                spec["persistentVolumeReclaimPolicy"] = json!("Retain");
            }
        }
    }

    pub(super) fn changes_class(&self) -> bool {
        self.claim["spec"]["storageClassName"] != self.class.name
    }

    pub(super) fn claim_name(&self) -> String {
        format!("{}/{}", object::namespace(&self.claim), object::name(&self.claim))
    }

    pub(super) fn describe(&self) -> String {
        let mut text =
            format!("{} ({} MiB) to {}", self.claim_name(), self.bytes >> 20, self.machine);
        if !self.disk.is_empty() {
            text += &format!(", disk {}", self.disk);
        }
        if self.changes_class() {
            text += &format!(", class {}", self.class.name);
        }
        text
    }

    pub(super) fn summarize(&self) -> Value {
        json!({
            "claim": self.claim_name(), "from": object::name(&self.volume), "to": self.handle, "bytes": self.bytes,
            "machine": self.machine, "disk": self.disk, "class": self.class.name,
        })
    }

    /// Says what is left to happen or to do, each sentence after a space.
    pub(super) fn describe_aftermath(&self) -> Option<String> {
        let name = self.claim_name();
        let mut text = String::new();
        if self.class.replicas.is_some() {
            text += &format!(
                " The other replicas of {name} are being built; see `podium volume list`."
            );
        }
        if trash::is_retained(&self.volume) {
            text += &format!(
                " Its old volume {} stays until you delete it, because its reclaim policy is Retain.",
                object::name(&self.volume)
            );
        }
        (!text.is_empty()).then_some(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_persistent_volume_follows_the_class_and_stays_retained() {
        let mut volume = json!({"metadata": {"name": "old"}, "spec": {
            "storageClassName": "local", "persistentVolumeReclaimPolicy": "Retain", "mountOptions": ["discard"],
            "csi": {"driver": LOCAL_DRIVER, "volumeHandle": "old"}, "nodeAffinity": build_affinity("n1"),
        }});
        let mut planned = Move {
            claim: json!({"spec": {"storageClassName": "local"}}),
            handle: "new".to_owned(),
            machine: "n2".to_owned(),
            class: Class { name: "local".to_owned(), ..Class::default() },
            ..Move::default()
        };
        planned.adapt(&mut volume);
        assert_eq!(volume["spec"]["nodeAffinity"], build_affinity("n2"));
        assert_eq!(volume["spec"]["mountOptions"], json!(["discard"]));

        planned.class = Class { name: "safe".to_owned(), replicas: Some(2), ..Class::default() };
        planned.adapt(&mut volume);
        let expected = json!({
            "storageClassName": "safe", "persistentVolumeReclaimPolicy": "Retain", "mountOptions": [],
            "csi": {"driver": REPLICATED_DRIVER, "volumeHandle": "new"},
        });
        assert_eq!(volume["spec"], expected);
    }
}
