//! Simulated node side of the `local` StorageClass: the production [`node_task`] logic over files that have only a name and a size.
//!
//! As on a real node, each action is based on the volume's Allotment (its storage request) as read from the control plane, and the status
//! report may be lost. The volume disk is sometimes replaced at a restart.

use std::collections::{BTreeMap, BTreeSet};

use podium_api::User;
use podium_controllers::volumes::volume_drivers::node_task::{self, Task};
use podium_types::kind::resources::{ALLOTMENTS, MACHINES, PERSISTENT_VOLUMES, STORAGE_CLASSES};
use podium_types::kinds::podium::allotment::Allotment;
use podium_types::object::{list_at, uid};
use podium_types::{ObjectKey, Quantity, storage};
use serde_json::{Value, json};

use super::drawn;
use super::host::Host;
use crate::api_client::{ApiClient, Outcome, Request};
use crate::cluster::Cluster;
use crate::fault::Fault;
use crate::heartbeat::name_of;
use crate::invariants::storage::holder;
use crate::invariants::{Invariants, text};
use crate::runtime::Sleep;

/// The name of both the StorageClass and the VolumeSnapshotClass.
pub(crate) const LOCAL: &str = "local";
/// The disk size. It exceeds any total demand, so that only injected failures reject a volume.
const DISK_BYTES: u64 = 1 << 40;

/// The files on a machine's volume disk.
#[derive(Default)]
pub(super) struct Files {
    sizes: BTreeMap<String, u64>,
    /// Files that were lost with a replaced disk.
    vanished: BTreeSet<String>,
}

/// Reconciles a node's Allotments (storage requests) and reports its capacity until the node crashes.
pub(crate) async fn keep(cluster: Cluster, number: u16, host: Host) {
    if !host.files().sizes.is_empty() && host.fails_one_in(10) {
        tracing::info!(node = number, "a new disk for volumes");
        cluster.coverage().count(Fault::ReplacedDisk);
        let mut files = host.files();
        let gone = std::mem::take(&mut files.sizes);
        files.vanished.extend(gone.into_keys());
    }
    let (node, access) = (name_of(number), ApiClient::new(cluster.clone(), number, User::admin()));
    let object =
        json!({"apiVersion": "podium.dev/v1", "kind": "Machine", "metadata": {"name": node}});
    access.insist(Request::Create { resource: MACHINES, object }).await;
    let keeper = AllotmentReconciler { cluster, host, access, node };
    loop {
        keeper.say_room().await;
        for key in keeper.unsettled() {
            keeper.settle(key).await;
        }
        Sleep::after(drawn(500, 3_000)).await;
    }
}

struct AllotmentReconciler {
    cluster: Cluster,
    host: Host,
    access: ApiClient,
    node: String,
}

impl AllotmentReconciler {
    async fn say_room(&self) {
        let key = ObjectKey::new(MACHINES, "", &self.node);
        let left = DISK_BYTES.saturating_sub(self.host.files().sizes.values().sum());
        let is_said = |machine: &Value| machine["status"]["room"][0]["bytes"] == left;
        let is_news = !self.cluster.rules().objects().get(&key).is_some_and(is_said);
        if is_news {
            let patch = json!({"status": {"room": [{"bytes": left}]}});
            self.access.call(Request::Patch { key, part: Some("status"), patch }).await;
        }
    }

    fn unsettled(&self) -> Vec<ObjectKey> {
        let rules = self.cluster.rules();
        let wanting = rules.of("allotments").filter(|(key, it)| self.task(&key.name, it).is_some());
        wanting.map(|(key, _)| key.clone()).collect()
    }

    /// Returns this node's pending task for an Allotment, if any.
    fn task(&self, name: &str, object: &Value) -> Option<(Task, Allotment)> {
        if text(object, "/spec/nodeName") != self.node {
            return None;
        }
        let allotment: Allotment = serde_json::from_value(object.clone()).ok()?;
        let is_there = self.host.files().sizes.contains_key(name);
        Some((node_task::task(&allotment, is_there)?, allotment))
    }

    async fn settle(&self, key: ObjectKey) {
        let Outcome::Done { object } = self.access.call(Request::Get { key: key.clone() }).await
        else {
            return;
        };
        let Some((task, allotment)) = self.task(&key.name, &object) else { return };
        let done = self.carry_out(task, &key.name, &allotment);
        let status = node_task::next_status(&allotment.status, task, done);
        // Leave a window for power loss between the action and its report.
        Sleep::after(drawn(10, 1_000)).await;
        if status != allotment.status {
            let patch = json!({"metadata": {"uid": uid(&object)}, "status": status});
            self.access.call(Request::Patch { key, part: Some("status"), patch }).await;
        }
    }

    /// Executes a task and returns the resulting size, as `podium_disks` does.
    fn carry_out(&self, task: Task, name: &str, allotment: &Allotment) -> Result<u64, String> {
        let spec = &allotment.spec;
        let size_of = |name: &str| {
            let size = self.host.files().sizes.get(name).copied();
            size.ok_or_else(|| format!("there is no file {name}"))
        };
        let size = match (task, size_of(name)) {
            (Task::MarkLost | Task::MarkFound, _) => return Ok(spec.bytes),
            (Task::Create, Ok(size)) => return Ok(size),
            _ if self.host.fails_one_in(6) => return Err("the disk refuses".to_owned()),
            (Task::Erase, _) => {
                self.host.files().sizes.remove(name);
                return Ok(0);
            }
            (Task::Grow, size) => size?.max(spec.bytes),
            (Task::Create, Err(_)) => {
                let held = holder(self.cluster.rules().objects(), name).cloned();
                if let Some(holder) = held {
                    self.host.accuse(format!("the bytes of {holder} are made anew"));
                }
                let copied = if spec.source.is_empty() { 0 } else { size_of(&spec.source)? };
                copied.max(spec.bytes)
            }
        };
        let mut files = self.host.files();
        files.vanished.remove(name);
        files.sizes.insert(name.to_owned(), size);
        Ok(size)
    }
}

/// Describes the first `local` volume that has not converged, if any.
pub(crate) fn unrest(rules: &Invariants, hosts: &BTreeMap<u16, Host>) -> Option<String> {
    rules.objects().get(&ObjectKey::new(STORAGE_CLASSES, "", LOCAL))?;
    let mut claims = rules.of("persistentvolumeclaims");
    claims
        .find_map(|(key, claim)| Some(format!("{key} {}: {claim}", unserved(claim, hosts)?)))
        .or_else(|| snapshots(rules, hosts))
        .or_else(|| unused_allotment(rules))
        .or_else(|| unused_file(rules, hosts))
}

/// Checks that a bound PVC either has a file of the requested size or has the condition `VolumeLost`. Returns the problem, if any.
fn unserved(claim: &Value, hosts: &BTreeMap<u16, Host>) -> Option<&'static str> {
    let name = text(claim, "/spec/volumeName");
    if name.is_empty() || storage::class_of(claim) != LOCAL {
        return None;
    }
    let bytes = |pointer: &str| {
        let quantity = Quantity::parse(text(claim, pointer)).ok();
        quantity.and_then(|it| u64::try_from(it.value()).ok()).unwrap_or_default()
    };
    let (asked, has) =
        (bytes("/spec/resources/requests/storage"), bytes("/status/capacity/storage"));
    let conditions = list_at(claim, &["status", "conditions"]);
    let says_lost = conditions.iter().any(|it| it["type"] == "VolumeLost");
    match file_size(hosts, name) {
        Some(size) if !(asked..=size).contains(&has) => Some("has not the size that it asks for"),
        Some(_) => says_lost.then_some("has its file and says that it is lost"),
        None if hosts.values().any(|host| host.files().vanished.contains(name)) => {
            (!says_lost).then_some("has lost its file and does not say so")
        }
        None => Some("has no file, and no disk that had it was replaced"),
    }
}

fn file_size(hosts: &BTreeMap<u16, Host>, name: &str) -> Option<u64> {
    hosts.values().find_map(|host| host.files().sizes.get(name).copied())
}

/// Checks that each snapshot is ready and has its file. The simulated administrator deletes failed ones.
fn snapshots(rules: &Invariants, hosts: &BTreeMap<u16, Host>) -> Option<String> {
    if rules.of("volumesnapshotclasses").next().is_none() {
        return Some("no VolumeSnapshotClass could be made".to_owned());
    }
    let is_ready = |object: &Value| object["status"]["readyToUse"] == true;
    if let Some((key, snapshot)) = rules.of("volumesnapshots").find(|(_, it)| !is_ready(it)) {
        return Some(format!("{key} is not ready: {snapshot}"));
    }
    let (key, _) = rules.of("volumesnapshotcontents").find(|(_, it)| {
        is_ready(it) && file_size(hosts, text(it, "/status/snapshotHandle")).is_none()
    })?;
    Some(format!("{key} is said to be ready and has no file"))
}

/// Finds an Allotment (allocated storage) that nothing uses. No simulated volume uses the `Retain` policy.
fn unused_allotment(rules: &Invariants) -> Option<String> {
    let objects = rules.objects();
    let (key, allotment) = rules.of("allotments").find(|(key, allotment)| {
        let made_for = text(allotment, "/spec/madeFor");
        let is_used = objects.contains_key(&ObjectKey::new(PERSISTENT_VOLUMES, "", &key.name))
            || holder(objects, &key.name).is_some()
            || podium_types::object::label(allotment, podium_types::trash::VOLUME_LABEL).is_some()
            || objects.values().any(|it| uid(it) == made_for);
        !is_used
    })?;
    Some(format!("{key} is left over: {allotment}"))
}

fn unused_file(rules: &Invariants, hosts: &BTreeMap<u16, Host>) -> Option<String> {
    hosts.iter().find_map(|(number, host)| {
        let (node, files) = (name_of(*number), host.files());
        let left = files.sizes.keys().find(|name| {
            let allotment = rules.objects().get(&ObjectKey::new(ALLOTMENTS, "", name.as_str()));
            allotment.is_none_or(|it| text(it, "/spec/nodeName") != node)
        })?;
        Some(format!("node {number} has the file {left}, which nobody will erase"))
    })
}
