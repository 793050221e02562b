//! Passes repair requests from the API to the disks, and reports each file system repair in the volume's status and as
//! an Event.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use podium_api::client::SharedClient;
use podium_disks::{DiskError, Disks, RepairReport};
use podium_init::ext4::REPAIR_LOG;
use podium_store::StoreHandle;
use podium_types::kind::resources;
use podium_types::kinds::podium::allotment::{REPAIR_REQUEST, RepairStatus, pending_repair};
use podium_types::object::{self, list_at, str_at};
use podium_types::{EventRecord, Now, ObjectKey, Regarding, Severity, Step, trash};
use serde_json::{Value, json};
use tokio::runtime::Handle;

use crate::driver_error;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// A data disk that appears late is mounted, and perhaps repaired, while the node runs.
const LOG_POLL_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub struct RepairReporter {
    pub node: String,
    pub state: Arc<dyn StoreHandle>,
    pub client: SharedClient,
    pub disks: Arc<Disks>,
    pub runtime: Handle,
}

impl RepairReporter {
    /// Calls `mount` for the Allotment or ReplicatedVolume with this key, with any repair that it requests. Blocks.
    pub(crate) fn mount(
        &self,
        key: ObjectKey,
        mount: impl FnOnce() -> Result<PathBuf, DiskError>,
    ) -> Result<PathBuf, DiskError> {
        // Null if the object is not cached.
        let storage = self.read_cached(&key).unwrap_or_default();
        self.disks.set_repair_requested(&key.name, pending_repair(&storage).is_some());
        // Without the object, it is unknown whether a repair has stopped halfway.
        if storage.is_null() || storage["status"]["repair"]["failed"] == true {
            self.disks.require_check(&key.name);
        } else {
            self.disks.retry_failed_repair(&key.name);
        }
        let mounted = mount();
        if let Some(report) = self.disks.take_repair_report(&key.name) {
            self.publish_report(key, &storage, report);
        }
        mounted
    }

    /// Reports the result of a file system check as an Event, and that of a repair also in the status. `storage` is the
    /// Allotment or ReplicatedVolume with this key.
    fn publish_report(&self, key: ObjectKey, storage: &Value, report: RepairReport) {
        let failed = matches!(report, RepairReport::Failed { .. });
        let (outcome, undo) = match report {
        RepairReport::Repaired { undo } => {
        ("has checked the file system and repaired any damage; the machine's log has its report".to_owned(), undo)
        }
        RepairReport::Failed { undo, cause } => {
        (format!("could not repair the file system: {}", driver_error(cause)), undo)
        }
        RepairReport::ReplicasDamaged(ids) => {
        return self.emit_for_volume(&key, storage, "ReplicaDamaged", describe_damage(storage, &ids));
        }
        };
        let undo =
            undo.map(|path| format!("; the undo file is {}", path.display())).unwrap_or_default();
        let message = format!("e2fsck on {} {outcome}{undo}", self.node);
        let reason = if failed { "FileSystemRepairFailed" } else { "FileSystemRepaired" };
        self.emit_for_volume(&key, storage, reason, message.clone());
        let request = object::annotation(storage, REPAIR_REQUEST).unwrap_or_default().to_owned();
        self.set_status(key, &RepairStatus { request, failed, message });
    }

    /// Reports PID 1's repairs of STATE and data disks as Events of the Node.
    pub async fn report_disk_repairs(self) {
        let mut reported = 0;
        loop {
            // The file exists only after a repair.
            let log = std::fs::read_to_string(REPAIR_LOG).unwrap_or_default();
            for line in log.lines().skip(reported) {
                let key = ObjectKey::new(resources::NODES, "", self.node.as_str());
                // As with the kubelet, the Node's name serves as its UID.
                let reference = json!({"apiVersion": "v1", "kind": "Node", "uid": self.node});
                self.emit(key, &reference, "DiskRepair", line.to_owned());
                reported += 1;
            }
            tokio::time::sleep(LOG_POLL_INTERVAL).await;
        }
    }

    /// Emits an Event for the claim that is bound to the storage, or else for the storage itself.
    fn emit_for_volume(&self, key: &ObjectKey, storage: &Value, reason: &str, message: String) {
        let view = self.state.local();
        let prefix = ObjectKey::prefix(&resources::PERSISTENT_VOLUMES, None);
        let mut volumes = view
            .range(&prefix)
            .filter_map(|record| serde_json::from_slice::<Value>(&record.value).ok());
        let volume = volumes
            .find(|volume| trash::find_storage(volume).as_ref() == Some(key))
            .unwrap_or_default();
        let claim = &volume["spec"]["claimRef"];
        if let (Some(namespace), Some(name)) = (claim["namespace"].as_str(), claim["name"].as_str())
        {
            let key = ObjectKey::new(resources::PERSISTENT_VOLUME_CLAIMS, namespace, name);
            let reference =
                json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "uid": claim["uid"]});
            return self.emit(key, &reference, reason, message);
        }
        let reference = json!({"apiVersion": "podium.dev/v1", "kind": storage["kind"], "uid": object::uid(storage)});
        self.emit(key.clone(), &reference, reason, message);
    }

    /// Sends a Warning Event in the background. `reference` has the `apiVersion`, `kind` and `uid` of the object with
    /// this key.
    fn emit(&self, key: ObjectKey, reference: &Value, reason: &str, message: String) {
        let field = |name| str_at(reference, &[name]).unwrap_or_default().to_owned();
        let regarding = Regarding {
            key,
            api_version: field("apiVersion"),
            kind: field("kind"),
            uid: field("uid"),
            resource_version: String::new(),
            field_path: String::new(),
        };
        let event = EventRecord {
            regarding,
            severity: Severity::Warning,
            reason: reason.to_owned(),
            message,
            action: "Repairing",
            component: "volume-repair",
        };
        self.send(event.record(None, Now { monotonic: Duration::ZERO, wall: Timestamp::now() }));
    }

    fn set_status(&self, key: ObjectKey, repair: &RepairStatus) {
        self.send(Step::Patch {
            key,
            subresource: Some("status"),
            patch: json!({"status": {"repair": repair}}),
        });
    }

    /// Sends a request in the background, until the API server answers it.
    fn send(&self, step: Step) {
        let client = Arc::clone(&self.client);
        let _inside = self.runtime.enter();
        podium_tasks::spawn(async move {
            while let Err(error) = client.call(step.clone()).await {
                if error.is("AlreadyExists") {
                    return;
                }
                if !error.is_transient() {
                    return tracing::warn!(%error, "cannot report a file system repair");
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        });
    }

    fn read_cached(&self, key: &ObjectKey) -> Option<Value> {
        serde_json::from_slice(&self.state.local().get(&key.storage_key())?.value).ok()
    }
}

fn describe_damage(volume: &Value, ids: &[u32]) -> String {
    let replicas = list_at(volume, &["spec", "copies"]).iter();
    let damaged = replicas.filter(|replica| ids.iter().any(|id| replica["id"] == *id));
    let nodes: Vec<&str> = damaged.filter_map(|replica| replica["nodeName"].as_str()).collect();
    format!(
        "The file system is damaged on {}, and is being rebuilt there from an intact replica",
        nodes.join(" and ")
    )
}
