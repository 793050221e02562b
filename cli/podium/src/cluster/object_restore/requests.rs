//! Sends the requests of a restore over HTTP.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use podium_client::exit::ExitReason;
use podium_restore::{Reference, Request, RestoreError};
use podium_std_ext::MutexExt as _;
use podium_types::trash::{ENTRY_PARAMETER, PATH, RESTORE_PARAMETER};
use podium_types::version_gate::{MachineVersion, Version};
use podium_types::{Propagation, object};
use serde_json::{Value, json};

use super::discovery::{self, Collection};
use crate::cluster::objects::MACHINES;
use crate::connect::Api;
use crate::connect::api::{Status, decode, escaped};

/// The leader commits concurrent writes together.
const CONNECTIONS: usize = 8;

pub(super) struct Sender<'a> {
    api: &'a Api,
    /// By API version.
    collections: Mutex<BTreeMap<String, Vec<Collection>>>,
    pub(super) is_current: bool,
    pub(super) has_written: AtomicBool,
}

impl<'a> Sender<'a> {
    pub(super) fn new(api: &'a Api) -> anyhow::Result<Self> {
        api.reuse_connections();
        let mut versions = api
            .items(MACHINES)?
            .into_iter()
            .filter_map(|machine| MachineVersion::from_machine(machine.to_string().as_bytes()));
        let is_current = versions.all(|version| version.reported >= Version::RESERVATIONS);
        Ok(Self {
            api,
            collections: Mutex::default(),
            is_current,
            has_written: AtomicBool::new(false),
        })
    }

    /// Sends the requests over several connections, and returns the results in order.
    pub(super) fn send_all(&self, requests: &[Request<'_>]) -> Vec<Result<Value, RestoreError>> {
        std::thread::scope(|scope| {
            let chunks = requests.chunks(requests.len().div_ceil(CONNECTIONS).max(1));
            let threads: Vec<_> =
                chunks.map(|chunk| scope.spawn(move || self.send_sequentially(chunk))).collect();
            threads
                .into_iter()
                .flat_map(|thread| {
                    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
                })
                .collect()
        })
    }

    /// Sends the requests one after another. After an interruption, the remaining ones get the same error without
    /// being sent, because each could wait for its timeout.
    fn send_sequentially(&self, requests: &[Request<'_>]) -> Vec<Result<Value, RestoreError>> {
        let mut results: Vec<Result<Value, RestoreError>> = Vec::new();
        for request in requests {
            let result = match results.last() {
                Some(interruption @ Err(RestoreError::Interrupted(_))) => interruption.clone(),
                _ => self.send(*request),
            };
            results.push(result);
        }
        results
    }

    /// Translates a request of the restore into its HTTP request.
    pub(super) fn send(&self, request: Request<'_>) -> Result<Value, RestoreError> {
        match request {
            Request::Get(object) => self.exchange("GET", &self.find_path(object)?, None),
            Request::List(objects) => {
                match self.find_collection(objects)?.list(self.api, objects.namespace) {
                    // Its CRD has been deleted since the discovery.
                    Err(error) if ExitReason::of(&error) == ExitReason::NotFound => Ok(json!([])),
                    result => result.map(Value::from).map_err(interrupt),
                }
            }
            Request::ListContents(namespace) => self.list_contents(namespace).map_err(interrupt),
            Request::Create { object, dry_run } => {
                let collection = self
                    .find_collection(Reference::from_object(object))?
                    .format_path(object::namespace(object));
                let path = format!("{collection}?{RESTORE_PARAMETER}=true");
                if dry_run {
                    self.exchange("POST", &format!("{path}&dryRun=All"), Some(object))
                } else {
                    self.write("POST", &path, object)
                }
            }
            Request::Overwrite { object, entry } => self.write(
                "PUT",
                &format!(
                    "{}?{ENTRY_PARAMETER}={entry}",
                    self.find_path(Reference::from_object(object))?
                ),
                object,
            ),
            Request::UpdateStatus(object) => self.write(
                "PUT",
                &(self.find_path(Reference::from_object(object))? + "/status"),
                object,
            ),
            Request::Patch(object, patch) => self.write("PATCH", &self.find_path(object)?, patch),
            Request::Delete { object, propagation, entry } => {
                let policy = match propagation {
                    Propagation::Background => "Background",
                    Propagation::Foreground => "Foreground",
                    Propagation::Orphan => "Orphan",
                };
                let options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": object::uid(object)}, "propagationPolicy": policy});
                let query =
                    entry.map(|entry| format!("?{ENTRY_PARAMETER}={entry}")).unwrap_or_default();
                self.write(
                    "DELETE",
                    &(self.find_path(Reference::from_object(object))? + &query),
                    &options,
                )
            }
            Request::ForceDelete(pod) => {
                let options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": object::uid(pod)}, "gracePeriodSeconds": 0});
                self.write("DELETE", &self.find_path(Reference::from_object(pod))?, &options)
            }
            Request::ListTrash => match self.exchange("GET", PATH, None) {
                Err(RestoreError::Rejected { code: 404, .. }) => Err(RestoreError::Rejected {
                    code: 404,
                    message: "the cluster has no trash before Podium 0.3.0".to_owned(),
                }),
                result => result,
            },
            // An older server returns a single entry, whose fields are passed on in the current format.
            Request::ReadTrash([id]) if !self.is_current => {
                let entry = self.exchange("GET", &format!("{PATH}/{id}"), None)?;
                let objects = entry.get("objects").cloned().unwrap_or_else(|| json!({}));
                Ok(
                    json!({"entries": {*id: objects}, "waitsFor": entry["waitsFor"], "missing": entry["waitsFor"]}),
                )
            }
            Request::ReadTrash(ids) => {
                self.exchange("GET", &format!("{PATH}/contents/{}", ids.join(",")), None)
            }
            Request::PurgeTrash(ids) => {
                self.exchange("DELETE", &format!("{PATH}/{}", ids.join(",")), None)
            }
        }
    }

    fn list_contents(&self, namespace: &str) -> anyhow::Result<Value> {
        let mut objects = Vec::new();
        for collection in discovery::list_collections(self.api)?
            .iter()
            .filter(|collection| collection.is_namespaced)
        {
            objects.extend(collection.list(self.api, namespace)?);
        }
        Ok(objects.into())
    }

    /// Finds the resource of a kind, repeating discovery if it is not cached.
    fn find_collection(
        &self,
        Reference { api_version, kind, .. }: Reference<'_>,
    ) -> Result<Collection, RestoreError> {
        let mut versions = self.collections.lock_unpoisoned();
        let cached = versions.entry(api_version.to_owned()).or_default();
        if cached.iter().all(|collection| collection.kind != kind) {
            *cached = discovery::read_version(self.api, api_version).map_err(interrupt)?;
        }
        let collection = cached.iter().find(|collection| collection.kind == kind).cloned();
        collection.ok_or_else(|| RestoreError::Rejected {
            code: 404,
            message: format!("the cluster does not serve {kind} in {api_version}"),
        })
    }

    fn find_path(&self, object: Reference<'_>) -> Result<String, RestoreError> {
        Ok(format!(
            "{}/{}",
            self.find_collection(object)?.format_path(object.namespace),
            escaped(object.name)
        ))
    }

    fn write(&self, method: &str, path: &str, body: &Value) -> Result<Value, RestoreError> {
        self.has_written.store(true, Ordering::Relaxed);
        self.exchange(method, path, Some(body))
    }

    /// Sends one HTTP request. An error status becomes `Rejected`, and any other failure `Interrupted`.
    fn exchange(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, RestoreError> {
        let media_type =
            if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let body = body.map(Value::to_string).unwrap_or_default();
        let response =
            self.api.request(method, path, media_type, body.as_bytes()).map_err(interrupt)?;
        let document = serde_json::from_slice::<Value>(&response.body);
        if (200..300).contains(&response.status) {
            return document.map_err(|error| interrupt(error.into()));
        }
        let message = document.map_or_else(
            |_| format!("HTTP {}", response.status),
            |status| decode::<Status>(&status).unwrap_or_default().message.unwrap_or_default(),
        );
        Err(RestoreError::Rejected { code: response.status, message })
    }
}

pub(super) fn interrupt(error: anyhow::Error) -> RestoreError {
    RestoreError::Interrupted(format!("{error:#}"))
}
