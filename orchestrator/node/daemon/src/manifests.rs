//! Bootstrap manifests: creates the objects in the machine config exactly once per cluster, even across leader
//! failures.
//!
//! ```text
//!  config ── first leader ──► /podium/manifests/0000, 0001, …      one transaction, including the marker key
//!                                      │ every leader, until the queue is empty
//!                                      ▼
//!                          pipeline ── create the object and delete its key in one transaction
//! ```
//!
//! Objects pass through the full API pipeline, like an administrator's. A permanently invalid object is reported on the
//! console and as an Event, then dropped. Other failures are retried.
//!
//! Invariants: the first step requires the marker to be absent and the second requires the key to exist, so neither
//! happens twice. An object that a user deletes stays deleted.

mod apply_once;
mod defaults;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use podium_api::client::SharedClient;
use podium_api::pipeline::{FieldValidation, WriteOptions};
use podium_api::yaml::Json;
use podium_api::{Pipeline, Status, Target, User, builtin_objects};
use podium_init::config::Manifests;
use podium_node_common::events;
use podium_std_ext::draw_unique;
use podium_store::{Guard, Operation, Record, StoreError, Transaction, TransactionId};
use podium_types::kinds::{self, resources};
use podium_types::{EventRecord, GroupResource, ObjectKey, Regarding, Severity, namespace, object};
use serde_json::Value;

use apply_once::CreateOnceStore;

/// Marker key that records that the config's manifests were enqueued. It is outside `/registry/`, so it is not an API
/// object.
const MARKER: &str = "/podium/manifests";
/// Marker key that records that the objects of [`defaults`] were enqueued, which existing clusters also receive.
/// Pending objects are stored under `<marker>/`.
const STANDARD: &str = "/podium/standard-disks";
/// Marker key for the `replicated` StorageClass, separate so that existing clusters also receive it.
const REPLICATED: &str = "/podium/standard-replicated";
/// Initial and maximum retry backoff. Objects usually wait only milliseconds for a namespace or ServiceAccount.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);
/// Number of failed attempts that are not reported, because a dependency may still appear.
const QUIET_ATTEMPTS: u32 = 3;

/// Creates the bootstrap manifests.
pub(crate) struct ManifestInstaller {
    pub(crate) manifests: Manifests,
    pub(crate) pipeline: Pipeline,
    /// The API client for recording Events.
    pub(crate) client: SharedClient,
}

/// The result of creating one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CreateOutcome {
    Created,
    /// An object with that name already exists.
    Exists,
    /// The object is permanently invalid.
    Rejected,
    /// A dependency is missing or the store is unavailable.
    Retry,
}

fn classify(result: &Result<(), Status>) -> CreateOutcome {
    let Err(status) = result else { return CreateOutcome::Created };
    match status.code {
        _ if status.outcome_unknown => CreateOutcome::Retry,
        409 if status.is_already_exists() => CreateOutcome::Exists,
        400 | 405 | 413 | 415 | 422 => CreateOutcome::Rejected,
        // Unknown kind. A 404 for a missing namespace has a name, and is retried.
        404 if status.details.name.is_empty() => CreateOutcome::Rejected,
        _ => CreateOutcome::Retry,
    }
}

/// Creates the objects of the manifests whenever this member is the leader, until none is pending.
pub(crate) async fn run(installer: ManifestInstaller) {
    let mut attempt = 0_u32;
    let mut backoff = RETRY_MIN;
    loop {
        let leadership = installer.pipeline.store().standing();
        if !leadership.leads {
            installer.pipeline.store().standing_other_than(leadership).await;
            continue;
        }
        match installer.create_all_queued(attempt).await {
            Ok(0) => return,
            Ok(left) => tracing::debug!(left, "some bootstrap manifests are still pending"),
            Err(StoreError::Stopped { .. }) => return,
            Err(error) => {
                tracing::debug!(%error, "cannot apply bootstrap manifests: store error; will retry");
            }
        }
        tokio::time::sleep(backoff).await;
        attempt = attempt.saturating_add(1);
        backoff = backoff.saturating_mul(2).min(RETRY_MAX);
    }
}

impl ManifestInstaller {
    /// Tries all pending manifests and returns how many remain.
    async fn create_all_queued(&self, attempt: u32) -> Result<usize, StoreError> {
        let standard = self.create_queued(STANDARD, attempt).await?;
        let replicated = self.create_queued(REPLICATED, attempt).await?;
        Ok(standard + replicated + self.create_queued(MARKER, attempt).await?)
    }

    /// Tries to create each object in the queue under `marker`, which it fills on first use. Returns how many remain.
    async fn create_queued(&self, marker: &str, attempt: u32) -> Result<usize, StoreError> {
        let store = self.pipeline.store();
        if store.read().await?.get(marker).is_none() {
            self.enqueue(marker).await?;
        }
        let prefix = format!("{marker}/");
        let queued: Vec<Arc<Record>> = store.read().await?.range(&prefix).cloned().collect();
        let needs_builtin_objects = queued.iter().any(|record| {
            serde_json::from_slice(&record.value)
                .is_ok_and(|document| builtin_objects::is_needed_by(&document))
        });
        if needs_builtin_objects {
            // `builtin_objects` logs and retries its own failures. Only objects of a missing kind have to wait.
            let _ = crate::builtin_objects::ensure(&self.pipeline).await;
        }
        let mut remaining = 0;
        for record in queued {
            let is_done = self.try_create(&record, attempt).await?;
            remaining += usize::from(!is_done);
        }
        Ok(remaining)
    }

    /// Returns the objects that belong in the queue whose marker key is `marker`.
    async fn list_objects_for_queue(&self, marker: &str) -> Result<Vec<Value>, StoreError> {
        let parsed = self.manifests.documents::<Json>().unwrap_or_else(|error| {
            let reason = error.to_string();
            tracing::error!(reason, "cannot parse the manifests in the machine config");
            Vec::new()
        });
        let configured: Vec<Value> = parsed.into_iter().flat_map(flatten_list).collect();
        Ok(match marker {
            // The built-in objects for the `local` StorageClass and NFS, except those that the config overrides.
            STANDARD => defaults::documents(&configured, self.default_class(&configured).await?),
            // The same for the `replicated` StorageClass.
            REPLICATED => defaults::replicated(&configured, self.default_class(&configured).await?),
            // The machine config's own objects.
            _ => configured,
        })
    }

    /// Writes a queue's objects to the store under `<marker>/`, so that any leader can create them. The key `marker`
    /// records that the queue was filled, so if the voters' configs differ, the first leader's wins.
    async fn enqueue(&self, marker: &str) -> Result<(), StoreError> {
        let documents = self.list_objects_for_queue(marker).await?;
        let count = documents.len();
        let put =
            |key: String, value: Vec<u8>| Operation::Put { key: key.into(), value: value.into() };
        let put_marker = put(marker.to_owned(), count.to_string().into_bytes());
        let put_documents = documents.iter().enumerate().map(|(number, document)| {
            put(format!("{marker}/{number:04}"), document.to_string().into_bytes())
        });
        let operations = std::iter::once(put_marker).chain(put_documents).collect();
        self.transact(vec![Guard::Absent(marker.into())], operations).await?;
        let is_machine_config_queue = marker == MARKER;
        if count > 0 && is_machine_config_queue {
            tracing::info!(count, "applying the manifests from the machine config");
        }
        Ok(())
    }

    /// Selects the default StorageClass from the voter count and the existing classes.
    async fn default_class(&self, config: &[Value]) -> Result<Option<&'static str>, StoreError> {
        let store = self.pipeline.store();
        let state = store.read().await?;
        let prefix = ObjectKey::prefix(&resources::STORAGE_CLASSES, None);
        let classes: Vec<Value> = state
            .range(&prefix)
            .filter_map(|record| serde_json::from_slice(&record.value).ok())
            .collect();
        let voters = store.status().membership.voters.last().map_or(0, BTreeSet::len);
        // Native machines cannot replicate volumes.
        let replica_hosts = if podium_init::native::is_native() { 1 } else { voters };
        Ok(defaults::default_class(replica_hosts, config.iter().chain(&classes)))
    }

    /// Tries to create one object. Returns true if it needs no further attempts.
    async fn try_create(&self, record: &Record, attempt: u32) -> Result<bool, StoreError> {
        // An unreadable entry becomes null, which has no kind, so it is reported and dropped like any invalid object.
        let document: Value = serde_json::from_slice(&record.value).unwrap_or_default();
        let result = self.create_object(&record.key, &document).await;
        let outcome = classify(&result);
        let message = result.err().map(|status| status.message).unwrap_or_default();
        match outcome {
            CreateOutcome::Created => return Ok(true),
            // An earlier attempt whose response was lost may have created the object.
            CreateOutcome::Exists if self.is_dequeued(&record.key).await? => return Ok(true),
            CreateOutcome::Exists | CreateOutcome::Rejected => {
                self.report_failure(&document, &message).await;
                let delete = Operation::Delete { key: Arc::clone(&record.key) };
                self.transact(Vec::new(), vec![delete]).await?;
                return Ok(true);
            }
            // Reported only once, after a missing dependency has had time to appear.
            CreateOutcome::Retry if attempt == QUIET_ATTEMPTS => {
                self.report_failure(&document, &message).await;
            }
            CreateOutcome::Retry => {}
        }
        Ok(false)
    }

    async fn is_dequeued(&self, key: &str) -> Result<bool, StoreError> {
        Ok(self.pipeline.store().read().await?.get(key).is_none())
    }

    /// Creates the object through the API pipeline, and deletes its queue entry `key` in the same transaction.
    async fn create_object(&self, key: &Arc<str>, document: &Value) -> Result<(), Status> {
        // This wrapper adds the deletion to the transaction that the pipeline submits.
        let store = CreateOnceStore::new(Arc::clone(self.pipeline.store()), Arc::clone(key));
        let pipeline = self.pipeline.clone().with_store(Arc::new(store));
        let (group, version) = group_version(document);
        let resources = pipeline.resources();
        let kind = object::str_at(document, &["kind"]).unwrap_or_default();
        let mut served = resources.of_group_version(group, version);
        let Some(resource) = served.find(|resource| *resource.kind.name == *kind) else {
            let is_built_in = kinds::served().iter().any(|built_in| built_in.kind.group == group);
            // The CRD may come from a later manifest, or from an operator that a later manifest installs.
            let missing = Status::not_found(
                &resources::CUSTOM_RESOURCE_DEFINITIONS,
                &format!("{kind} of {group}/{version}"),
            );
            return Err(if is_built_in { Status::no_such_resource() } else { missing });
        };
        let namespace = if resource.namespaced() { namespace_of(document) } else { "" };
        let target = Target::collection(Arc::clone(resource), namespace);
        let options =
            WriteOptions { field_validation: FieldValidation::Strict, ..WriteOptions::default() };
        let user = User::system("bootstrap");
        pipeline.create(&user, &target, document.clone().into(), &options).await.map(drop)
    }

    /// Reports a failure on the console and as an Event about the object.
    async fn report_failure(&self, document: &Value, message: &str) {
        let text = |path: &[&str]| object::str_at(document, path).unwrap_or_default().to_owned();
        let (kind, name) = (text(&["kind"]), text(&["metadata", "name"]));
        tracing::error!(
            kind,
            name,
            message,
            "cannot create an object from the machine config's manifests"
        );
        let resource = GroupResource::named(group_version(document).0, &kind.to_lowercase());
        let event = EventRecord {
            regarding: Regarding {
                key: ObjectKey::new(resource, namespace_of(document), name),
                api_version: text(&["apiVersion"]),
                kind,
                uid: String::new(),
                resource_version: String::new(),
                field_path: String::new(),
            },
            severity: Severity::Warning,
            reason: "FailedCreate".to_owned(),
            message: format!("from the machine config: {message}"),
            action: "",
            component: "podium",
        };
        events::record(&self.client, &**self.pipeline.clock(), &event).await;
    }

    async fn transact(
        &self,
        guards: Vec<Guard>,
        operations: Vec<Operation>,
    ) -> Result<(), StoreError> {
        let id = TransactionId(draw_unique());
        // A failed guard means that another leader already did this.
        self.pipeline.store().submit(Transaction { id, guards, operations }).await.map(drop)
    }
}

/// Returns the objects in a document: its items if it is a list, else the document itself. In a validated config, only
/// lists have no name.
fn flatten_list(Json(document): Json) -> Vec<Value> {
    match document["items"].as_array() {
        Some(items) if object::name(&document).is_empty() => items.clone(),
        _ => vec![document],
    }
}

/// Splits a document's `apiVersion` into group and version. The group of `v1` is empty.
fn group_version(document: &Value) -> (&str, &str) {
    let text = object::str_at(document, &["apiVersion"]).unwrap_or_default();
    text.split_once('/').unwrap_or(("", text))
}

fn namespace_of(document: &Value) -> &str {
    match object::namespace(document) {
        "" => namespace::DEFAULT,
        named => named,
    }
}

#[cfg(test)]
mod tests;
