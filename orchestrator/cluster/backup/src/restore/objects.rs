//! Rewrites the objects of a backup that refer to machines of the original cluster, so that they are valid in the
//! restored cluster. It adds and removes nothing that counts against a ResourceQuota.
//!
//! Fields are read into structs, but objects are edited as JSON, so that they keep every other field.

use std::collections::BTreeMap;

use bytes::Bytes;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::kinds::podium::allotment::REPAIR_REQUEST;
use podium_types::kinds::podium::replicated_volume::FIRST_COPY;
use podium_types::object::{self, at};
use podium_types::storage::SELECTED_NODE;
use podium_types::time::print_time;
use podium_types::volume_driver::{self, DataLocation};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};

use super::{FirstReplica, find_place};
use crate::error::BackupError;
use crate::format::{BackupManifest, Records, Volume, VolumeKind};
use crate::wire::File;

const LOST: &str =
    "the cluster was restored from a backup that does not contain this volume's data";

/// Rewrites a backup's objects for the target machines.
#[derive(Debug)]
pub struct ObjectRewriter<'a> {
    /// Volumes by handle, each with its target machine.
    volumes: BTreeMap<&'a str, (&'a Volume, &'a str)>,
    taken: String,
    first_replica: FirstReplica,
}

/// The objects to store in place of one, or why its fields have the wrong type.
type Rewritten = Result<Vec<Value>, serde_json::Error>;

/// The status of a pod or an Allotment.
#[derive(Default, Deserialize)]
struct PhaseStatus {
    phase: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CsiSource {
    driver: Option<String>,
    volume_handle: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ReplicatedSpec {
    claim: Option<String>,
    made_for: Option<String>,
    copies: Option<Vec<Replica>>,
}

#[derive(Deserialize)]
struct Replica {
    id: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ReplicatedStatus {
    in_sync: Option<Vec<u64>>,
    epoch: Option<u64>,
}

/// The `spec.source` of a restored ReplicatedVolume. Even if no such snapshot exists, it keeps an empty replica from
/// counting as in sync.
#[must_use]
pub fn name_source(handle: &str) -> String {
    format!("restored-{handle}")
}

/// Describes the file into which a volume is restored under `handle`.
#[must_use]
pub fn describe_file(volume: &Volume, handle: &str, first_replica: FirstReplica) -> File {
    let is_cloned = volume.sort == VolumeKind::Replicated && first_replica == FirstReplica::Cloned;
    let name = if is_cloned { name_source(handle) } else { handle.to_owned() };
    let snapshot = is_cloned || volume.sort == VolumeKind::Snapshot;
    File { name, bytes: volume.bytes, block: volume.block, snapshot, disk: volume.disk.clone() }
}

impl<'a> ObjectRewriter<'a> {
    /// Creates a rewriter. `places` maps old machines to target machines, as returned by [`place`](super::place).
    #[must_use]
    pub fn new(
        root: &'a BackupManifest,
        places: &'a BTreeMap<String, String>,
        first_replica: FirstReplica,
    ) -> Self {
        let with_machine = |volume: &'a Volume| {
            Some((volume.handle.as_str(), (volume, find_place(places, volume)?)))
        };
        let taken = print_time(jiff::Timestamp::from_second(root.taken).unwrap_or_default());
        Self {
            volumes: root.volumes.iter().filter_map(with_machine).collect(),
            taken,
            first_replica,
        }
    }

    /// Returns the records to store for one backup record, usually the record itself. Fails if an object cannot be
    /// parsed.
    pub fn rewrite(&self, key: String, value: Bytes) -> Result<Records, BackupError> {
        let Some(ObjectKey { resource, .. }) = ObjectKey::parse(&key) else {
            return Ok(vec![(key, value)]);
        };
        let rewrite: fn(&Self, Value) -> Rewritten = if resource == resources::PODS {
            Self::rewrite_pod
        } else if resource == resources::PERSISTENT_VOLUME_CLAIMS {
            |_, claim| Ok(vec![rewrite_claim(claim)])
        } else if resource == resources::PERSISTENT_VOLUMES {
            Self::rewrite_persistent_volume
        } else if resource == resources::ALLOTMENTS {
            Self::rewrite_allotment
        } else if resource == resources::REPLICATED_VOLUMES {
            Self::rewrite_replicated_volume
        } else if resource == resources::BACKUP_PLANS {
            |_, plan| Ok(vec![rewrite_plan(plan)])
        } else {
            return Ok(vec![(key, value)]);
        };
        let invalid = || BackupError::Inconsistent(format!("{key} is not a valid object"));
        let original = match serde_json::from_slice::<Value>(&value) {
            Ok(object) if object["spec"].is_object() => object,
            Ok(_) | Err(_) => return Err(invalid()),
        };
        let mut records = Records::new();
        for object in rewrite(self, original).map_err(|_| invalid())? {
            // A ReplicatedVolume may come with a new Allotment.
            let key = if object["kind"] == "Allotment" {
                object::key_of(resources::ALLOTMENTS, &object).storage_key()
            } else {
                key.clone()
            };
            records.push((key, Bytes::from(podium_types::canonical::encode(&object))));
        }
        Ok(records)
    }

    /// Resets a non-terminal pod to Pending. Unlike recreating the pod, this needs no admission webhook and also
    /// restores bare pods. DaemonSet pods are deleted, because they are tied to their node.
    fn rewrite_pod(&self, mut pod: Value) -> Rewritten {
        let status: PhaseStatus = read_field(&pod, &["status"])?;
        if matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
            return Ok(vec![pod]);
        }
        let is_daemon = object::controller_of(&pod).is_some_and(|owner| owner.kind == "DaemonSet");
        if is_daemon && object::deletion_timestamp(&pod).is_none() {
            object::set_metadata(&mut pod, "deletionTimestamp", Some(json!(self.taken)));
            object::set_metadata(&mut pod, "deletionGracePeriodSeconds", Some(json!(1)));
        }
        remove_fields(&mut pod["spec"], &["nodeName", "ephemeralContainers"]);
        let status = object::child_mut(object::ensure_map(&mut pod), "status");
        status.retain(|field, _| field == "qosClass");
        status.insert("phase".to_owned(), json!("Pending"));
        Ok(vec![pod])
    }

    /// Points the node affinity of a local volume at its target machine.
    fn rewrite_persistent_volume(&self, mut volume: Value) -> Rewritten {
        let csi: CsiSource = read_field(&volume, &["spec", "csi"])?;
        let driver = csi.driver.as_deref().and_then(volume_driver::named);
        if driver.is_some_and(|driver| driver.location == DataLocation::OneMachine)
            && let Some(handle) = csi.volume_handle.as_deref()
            && let Some((_, machine)) = self.volumes.get(handle)
        {
            let on_machine =
                json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [machine]});
            volume["spec"]["nodeAffinity"] =
                json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [on_machine]}]}});
        }
        Ok(vec![volume])
    }

    /// Rewrites an Allotment (a volume's storage allocation). An unprovisioned one is dropped, and its owner recreates
    /// it. One without data in the backup is marked Lost, never recreated empty.
    fn rewrite_allotment(&self, mut allotment: Value) -> Rewritten {
        let _checked: BTreeMap<String, IgnoredAny> = read_field(&allotment, &["spec"])?;
        let status: PhaseStatus = read_field(&allotment, &["status"])?;
        let is_backup_snapshot = object::label(&allotment, crate::wire::LABEL).is_some();
        if !volume_driver::of_allotment(&allotment).is_on_disks() {
            return Ok(vec![allotment]);
        } else if is_backup_snapshot || !matches!(status.phase.as_deref(), Some("Ready" | "Lost")) {
            return Ok(Vec::new());
        }
        match self.volumes.get(object::name(&allotment)) {
            Some((volume, machine)) => {
                allotment["spec"]["nodeName"] = json!(machine);
                reset_status(&mut allotment, json!({"phase": "Ready", "bytes": volume.bytes}));
            }
            None => {
                allotment["status"]["phase"] = json!("Lost");
                allotment["status"]["message"] = json!(LOST);
            }
        }
        Ok(vec![allotment])
    }

    /// Restores a replicated volume with one replica, or marks its replicas as lost if the backup has no data for it.
    /// If that replica is cloned, also returns the Allotment (storage allocation) of the snapshot that is its source.
    fn rewrite_replicated_volume(&self, mut record: Value) -> Rewritten {
        remove_fields(&mut record["spec"], &["snapshot", "acceptedLoss", "export"]);
        let Some(&(volume, machine)) = self.volumes.get(object::name(&record)) else {
            return mark_replicas_lost(record);
        };
        let uid = object::uid(&record).to_owned();
        let claim = read_field::<ReplicatedSpec>(&record, &["spec"])?.claim.unwrap_or_default();
        let Volume { handle, bytes, block, disk, .. } = volume;
        let name = name_source(handle);
        let mut replica = json!({"id": FIRST_COPY, "nodeName": machine});
        let mut spec = json!({"nodeName": machine, "block": block, "snapshot": true, "claim": claim, "madeFor": uid});
        if !disk.is_empty() {
            replica["disk"] = json!(disk);
            spec["disk"] = json!(disk);
        }
        let source = json!({
            "apiVersion": "podium.dev/v1", "kind": "Allotment",
            "metadata": {
                // A UID that differs from the volume's, and is the same in every run.
                "name": name, "uid": uid.chars().rev().collect::<String>(), "generation": 1,
                "creationTimestamp": self.taken, "labels": {crate::wire::LABEL: ""}, "finalizers": ["podium.dev/bytes"],
            },
            "spec": spec, "status": {"phase": "Ready", "bytes": bytes},
        });
        record["spec"]["copies"] = json!([replica]);
        record["spec"]["lastCopy"] = json!(FIRST_COPY);
        record["spec"]["source"] = json!(name);
        reset_status(&mut record, json!({}));
        match self.first_replica {
            FirstReplica::Written => Ok(vec![record]),
            FirstReplica::Cloned => Ok(vec![source, record]),
        }
    }
}

/// Replaces a volume's status, except for its last repair. A request for a repair that may discard data does not apply
/// to a restored copy.
fn reset_status(storage: &mut Value, mut status: Value) {
    if let Some(repair) = storage["status"].get("repair") {
        status["repair"] = repair.clone();
    }
    storage["status"] = status;
    object::set_annotation(storage, REPAIR_REQUEST, None);
}

/// Marks all replicas of a volume Lost, so that none is recreated under its old ID. The epoch becomes non-zero, which
/// keeps new replicas from counting as in sync.
fn mark_replicas_lost(mut record: Value) -> Rewritten {
    let spec: ReplicatedSpec = read_field(&record, &["spec"])?;
    let status: ReplicatedStatus = read_field(&record, &["status"])?;
    let is_unprovisioned = status.in_sync.unwrap_or_default().is_empty() && spec.made_for.is_some();
    if is_unprovisioned {
        // It never had data, so it is left out of the restore, and its claim gets a new volume.
        return Ok(Vec::new());
    }
    let replicas = spec.copies.iter().flatten();
    let copies: Vec<Value> = replicas
        .map(|replica| json!({"id": replica.id, "phase": "Lost", "message": LOST}))
        .collect();
    let epoch = status.epoch.unwrap_or_default().saturating_add(1);
    let status = &mut record["status"];
    remove_fields(status, &["writer", "open", "serving"]);
    status["copies"] = json!(copies);
    status["epoch"] = json!(epoch);
    Ok(vec![record])
}

/// Clears the PVC's selected node, which no longer exists, and cancels its deletion. Only a running pod kept a
/// Terminating claim, and the backup has no trash, so the restored volume would be erased at once.
fn rewrite_claim(mut claim: Value) -> Value {
    remove_fields(&mut claim["metadata"], &["deletionTimestamp", "deletionGracePeriodSeconds"]);
    object::set_annotation(&mut claim, SELECTED_NODE, None);
    claim
}

/// Suspends the BackupPlan. The original cluster may still run, and two clusters under one bucket prefix would prune
/// each other's chunks.
fn rewrite_plan(mut plan: Value) -> Value {
    plan["spec"]["suspend"] = json!(true);
    plan["status"] = json!({});
    plan
}

/// Reads the field at `path`, or the default if it is absent or null.
fn read_field<T: DeserializeOwned + Default>(
    object: &Value,
    path: &[&str],
) -> Result<T, serde_json::Error> {
    Ok(Option::deserialize(at(object, path))?.unwrap_or_default())
}

fn remove_fields(object: &mut Value, fields: &[&str]) {
    object::ensure_map(object).retain(|field, _| !fields.contains(&field.as_str()));
}

#[cfg(test)]
mod tests;
