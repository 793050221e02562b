//! API writes of the simulated agent: ordered and coalesced pod statuses, Events and pod deletions.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use podium_pod_lifecycle::{LifecycleEvent, merge_status};
use podium_std_ext::MutexExt as _;
use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::PodStatus;
use serde_json::json;

use crate::api_client::{ApiClient, Outcome, Request};
use crate::runtime::spawn;

type PendingStatuses = Arc<Mutex<BTreeMap<String, Option<PodStatus>>>>;

pub(super) struct Reports {
    access: ApiClient,
    /// The newest unsent status of each pod, by UID. An entry without a status means that a task is still sending the previous one.
    waiting: PendingStatuses,
}

impl Reports {
    pub(super) fn new(access: ApiClient) -> Self {
        Self { access, waiting: Arc::default() }
    }

    /// Writes a pod's status in the background. A newer status replaces one that is not sent yet.
    pub(super) fn status(&self, key: &ObjectKey, uid: &str, status: PodStatus) {
        let sending = {
            let mut waiting = self.waiting.lock_unpoisoned();
            waiting.insert(uid.to_owned(), Some(status)).is_some()
        };
        if sending {
            return;
        }
        let (access, waiting, key, uid) =
            (self.access.clone(), self.waiting.clone(), key.clone(), uid.to_owned());
        drop(spawn(async move {
            while let Some(status) = newest(&waiting, &uid) {
                write(&access, &key, &uid, &status).await;
            }
        }));
    }

    /// Records an Event, best effort.
    pub(super) fn occurrence(&self, key: &ObjectKey, uid: &str, occurrence: LifecycleEvent) {
        let access = self.access.clone();
        let name = format!("{}.{:016x}", key.name, crate::executor::with(|core| core.random()));
        let object = json!({
            "apiVersion": "v1", "kind": "Event",
            "metadata": { "name": name, "namespace": key.namespace },
            "involvedObject": {
                "apiVersion": "v1", "kind": "Pod", "name": key.name, "namespace": key.namespace, "uid": uid,
            },
            "type": format!("{:?}", occurrence.severity),
            "reason": occurrence.reason, "message": occurrence.message,
            "source": { "component": "kubelet" }, "count": 1,
            "firstTimestamp": access.now().time(), "lastTimestamp": access.now().time(),
        });
        let resource = podium_types::kind::resources::EVENTS;
        drop(spawn(async move { access.call(Request::Create { resource, object }).await }));
    }

    /// Deletes the Pod object with a zero grace period.
    pub(super) fn delete(&self, key: &ObjectKey, uid: &str) {
        let (access, key, uid) = (self.access.clone(), key.clone(), uid.to_owned());
        let request =
            Request::Delete { key, uid: Some(uid), grace_seconds: Some(0), propagation: None };
        drop(spawn(async move { access.insist(request).await }));
    }
}

fn newest(waiting: &PendingStatuses, uid: &str) -> Option<PodStatus> {
    let mut waiting = waiting.lock_unpoisoned();
    let status = waiting.get_mut(uid)?.take();
    if status.is_none() {
        waiting.remove(uid);
    }
    status
}

/// Merges the node's status fields into the pod, retrying until it succeeds or the UID changes.
async fn write(access: &ApiClient, key: &ObjectKey, uid: &str, status: &PodStatus) {
    loop {
        let Outcome::Done { mut object, .. } =
            access.insist(Request::Get { key: key.clone() }).await
        else {
            return;
        };
        if object["metadata"]["uid"] != uid {
            return;
        }
        let current: PodStatus =
            serde_json::from_value(object["status"].clone()).unwrap_or_default();
        object["status"] = json!(merge_status(&current, status));
        let request = Request::Update { key: key.clone(), part: Some("status"), object };
        match access.insist(request).await {
            Outcome::Refused { status } if status.code == 409 => {}
            _ => return,
        }
    }
}
