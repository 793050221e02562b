//! A hollow node, which as in Kubemark is a simulated node without containers: its Node object and its handling of bound pods.
//!
//! It makes the minimum writes of the real agent: one status update per running pod, and the final deletion. A real agent
//! writes more statuses, and Events.

use std::net::Ipv4Addr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_api::Pipeline;
use podium_api::client::{ApiError, Client as Api};
use podium_bootstrap::Fingerprint;
use podium_store::Record;
use podium_types::kind::resources;
use podium_types::{ObjectKey, Propagation, Step};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::client::Client;

/// Pod capacity per node, as for the real agent.
pub const PODS_MAX: usize = 110;

/// Status update attempts on conflict, as in the node daemon.
const ATTEMPTS: usize = 5;
/// The start of the pod address range, 10.128.0.0/9.
const ADDRESSES: u32 = 0x0a80_0000;
const ADDRESS_BITS: u32 = 0x007f_ffff;
const DIGEST: &str = "5891b5b522d5df086d0ff0b110fbd9d21bb4fc7163af34d08286a2e846f6be03";

/// The name of the node with this number.
#[must_use]
pub fn name(index: usize) -> String {
    format!("node-{index:05}")
}

/// Returns the loopback source address of the node with this index.
#[must_use]
pub fn address(index: usize) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 1).to_bits() + index as u32)
}

/// Returns the registration requests of the node with this index and identity key.
#[must_use]
pub fn register(index: usize, key: &[u8]) -> Vec<Step> {
    let (name, node, address) = (name(index), node(index), address(index));
    let addresses =
        json!([{"type": "InternalIP", "address": address}, {"type": "Hostname", "address": name}]);
    let mut status = node["status"].clone();
    status["addresses"] = addresses.clone();
    // As incompressible as a real WireGuard key.
    let tunnel = json!({"publicKey": STANDARD.encode(Fingerprint::from_public_key(key).0), "endpoint": format!("{address}:51820")});
    let slot = json!({"version": "0.1.0", "digest": format!("sha256:{DIGEST}"), "blessed": true});
    let machine = json!({"addresses": addresses, "voter": false, "os": {"running": slot}});
    let patches = [
        (resources::NODES, None, json!({"metadata": node["metadata"]})),
        (resources::NODES, Some("status"), json!({"status": status})),
        (resources::MACHINES, None, json!({"spec": tunnel})),
        (resources::MACHINES, Some("status"), json!({"status": machine})),
    ];
    let step = |(resource, subresource, patch)| Step::Patch {
        key: ObjectKey::new(resource, "", name.clone()),
        subresource,
        patch,
    };
    patches.map(step).into()
}

/// Returns the registration requests of a Ready node without pod capacity.
#[must_use]
pub fn register_without_room(name: &str) -> Vec<Step> {
    let room = json!({"cpu": "0", "memory": "0", "pods": "0"});
    let conditions = node(0)["status"]["conditions"].take();
    let patch =
        json!({"status": {"capacity": room, "allocatable": room, "conditions": conditions}});
    let key = ObjectKey::new(resources::NODES, "", name);
    vec![Step::Patch { key, subresource: Some("status"), patch }]
}

/// Builds a healthy Node object with capacity for all its pods.
#[must_use]
pub fn node(index: usize) -> Value {
    let name = name(index);
    let room = json!({
        "cpu": "32", "memory": "64Gi", "ephemeral-storage": "100Gi", "pods": PODS_MAX.to_string(),
    });
    let condition = |(kind, status): (&str, &str)| {
        json!({
            "type": kind, "status": status, "reason": "KubeletReady", "message": "the node runs pods",
            "lastHeartbeatTime": "2026-01-01T00:00:00Z", "lastTransitionTime": "2026-01-01T00:00:00Z",
        })
    };
    let conditions = [
        ("MemoryPressure", "False"),
        ("DiskPressure", "False"),
        ("PIDPressure", "False"),
        ("Ready", "True"),
    ];
    json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": {
            "kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64",
        }},
        "spec": {"providerID": format!("podium://{name}")},
        "status": {
            "addresses": [{"type": "Hostname", "address": name}],
            "capacity": room, "allocatable": room, "conditions": conditions.map(condition),
        },
    })
}

/// A pod's lifecycle stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Not scheduled.
    Created,
    /// Scheduled but not yet running.
    Bound,
    Running,
    /// Scheduled and terminating.
    Ending,
}

/// The pod fields that a hollow node uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pod {
    pub uid: String,
    /// The node name; empty if unscheduled.
    pub node: String,
    pub stage: Stage,
    record: Record,
}

/// Partial pod decoder, because thousands of pods are each read several times.
#[derive(Deserialize)]
struct Fields {
    metadata: Metadata,
    #[serde(default)]
    spec: Spec,
    #[serde(default)]
    status: Status,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    uid: String,
    deletion_timestamp: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    #[serde(default)]
    node_name: String,
}

#[derive(Default, Deserialize)]
struct Status {
    #[serde(default)]
    phase: String,
}

impl Pod {
    /// Decodes a stored pod, or returns `None` if it is invalid.
    #[must_use]
    pub fn read(record: &Record) -> Option<Self> {
        let Fields { metadata, spec, status } = serde_json::from_slice(&record.value).ok()?;
        let stage = match (spec.node_name.as_str(), status.phase.as_str()) {
            ("", _) => Stage::Created,
            _ if metadata.deletion_timestamp.is_some() => Stage::Ending,
            (_, "Running") => Stage::Running,
            _ => Stage::Bound,
        };
        Some(Self { uid: metadata.uid, node: spec.node_name, stage, record: record.clone() })
    }

    /// Reports the pod as running, or deletes it if it is terminating. A missing pod is not an error.
    pub async fn sync(&self, key: &ObjectKey, pipeline: &Pipeline) -> Result<(), ApiError> {
        let api = Client::node(pipeline, &self.node);
        self.sync_by(key, &api, &api.now().time()).await
    }

    /// Syncs the pod through the given API client, with `now` as the timestamp.
    pub async fn sync_by(&self, key: &ObjectKey, api: &dyn Api, now: &str) -> Result<(), ApiError> {
        let synced = match self.stage {
            Stage::Created | Stage::Running => Ok(()),
            Stage::Bound => self.start(key, api, now).await,
            Stage::Ending => self.end(key, api).await,
        };
        synced.or_else(|refusal| if refusal.is("NotFound") { Ok(()) } else { Err(refusal) })
    }

    async fn start(&self, key: &ObjectKey, api: &dyn Api, now: &str) -> Result<(), ApiError> {
        let mut attempt = 1;
        loop {
            let present = if attempt == 1 { self.parse_cached() } else { api.get(key).await? };
            let Some(mut object) = present else { return Ok(()) };
            object["status"] = self.running(&object, now);
            let step = Step::Update { key: key.clone(), subresource: Some("status"), object };
            match api.call(step).await {
                Err(refusal) if refusal.is("Conflict") && attempt < ATTEMPTS => attempt += 1,
                written => return written.map(drop),
            }
        }
    }

    fn parse_cached(&self) -> Option<Value> {
        let mut pod = serde_json::from_slice(&self.record.value).ok()?;
        podium_types::object::set_resource_version(&mut pod, Some(self.record.mod_revision.0));
        Some(pod)
    }

    async fn end(&self, key: &ObjectKey, api: &dyn Api) -> Result<(), ApiError> {
        let step = Step::Delete {
            key: key.clone(),
            uid: self.uid.clone(),
            grace_seconds: Some(0),
            propagation: Propagation::Background,
        };
        api.call(step).await.map(drop)
    }

    /// The status of this pod with all its containers running and ready.
    fn running(&self, object: &Value, now: &str) -> Value {
        let conditions = [
            "PodReadyToStartContainers",
            "Initialized",
            "Ready",
            "ContainersReady",
            "PodScheduled",
        ];
        let conditions = conditions.map(|kind| {
            json!({"type": kind, "status": "True", "lastProbeTime": null, "lastTransitionTime": now})
        });
        let container = |spec: &Value| {
            json!({
                "name": spec["name"], "image": spec["image"], "imageID": format!("sha256:{DIGEST}"),
                "containerID": format!("podium://{DIGEST}"), "ready": true, "started": true,
                "restartCount": 0, "state": {"running": {"startedAt": now}}, "lastState": {},
            })
        };
        let containers = object["spec"]["containers"].as_array().into_iter().flatten();
        let address = self.address();
        json!({
            "phase": "Running", "qosClass": object["status"]["qosClass"], "startTime": now,
            "hostIP": "192.0.2.7", "hostIPs": [{"ip": "192.0.2.7"}],
            "podIP": address, "podIPs": [{"ip": address}],
            "conditions": conditions, "containerStatuses": containers.map(container).collect::<Value>(),
        })
    }

    /// Returns a probably unique pod IP. It never receives traffic.
    fn address(&self) -> Ipv4Addr {
        let digits = self.uid.get(..8).unwrap_or_default();
        let random = u32::from_str_radix(digits, 16).unwrap_or_default();
        Ipv4Addr::from_bits(ADDRESSES | (random & ADDRESS_BITS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_stage_progresses_from_created_to_terminating() {
        let revision = podium_store::Revision(1);
        let read = |pod: Value| {
            let value = pod.to_string().into();
            let record = Record {
                key: "k".into(),
                value,
                create_revision: revision,
                mod_revision: revision,
                version: 1,
            };
            Pod::read(&record).map(|pod| pod.stage)
        };
        let metadata = json!({"uid": "u", "name": "web"});
        let on_node = json!({"nodeName": "n1", "containers": []});
        assert_eq!(read(json!({"metadata": metadata, "spec": {}})), Some(Stage::Created));
        assert_eq!(read(json!({"metadata": metadata, "spec": on_node})), Some(Stage::Bound));
        let running = json!({"phase": "Running"});
        let pod = json!({"metadata": metadata, "spec": on_node, "status": running});
        assert_eq!(read(pod), Some(Stage::Running));
        let metadata = json!({"uid": "u", "deletionTimestamp": "2026-01-01T00:00:00Z"});
        let pod = json!({"metadata": metadata, "spec": on_node, "status": running});
        assert_eq!(read(pod), Some(Stage::Ending));
        assert_eq!(read(json!("10.96.0.1")), None);
    }
}
