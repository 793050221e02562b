//! The create verb, including batched creation.

use std::num::NonZeroU64;
use std::sync::Arc;

use futures::future::{BoxFuture, join_all};
use podium_store::{Guard, Outcome, Record, View};
use podium_types::kind::resources;
use podium_types::resource::{Action, Verb};
use podium_types::schema::Decoded;
use podium_types::{ObjectKey, Resource, object, schema, strategy, validation};
use serde_json::{Value, json};

use super::read::check_verb;
use super::read_basis::ReadBasis;
use super::served_object::{ServedObject, parse};
use super::store_capacity::Growth;
use super::write::ObjectChange;
use super::write::PendingWrite;
use super::{
    ATTEMPTS_MAX, Input, Pipeline, Target, WriteOptions, WriteResult, allocation, decode,
    managed_fields, metadata,
};
use crate::authentication::User;
use crate::host_traits;
use crate::pipeline::admission_chain::{
    AdmissionRequest, Operation as AdmissionOperation, Options, Warnings,
};
use crate::planted_bugs::{self, Bug};
use crate::status::Status;

/// Maximum length of a `generateName` prefix that leaves room for the random suffix in a DNS label.
const LONGEST_PREFIX: usize = 63 - 5;
/// Initial and maximum number of objects admitted concurrently when admission may block.
const ADMISSION_BATCH_MIN: usize = 4;
const ADMISSION_BATCH_MAX: usize = 64;
/// Metadata fields that clients cannot set on create.
pub(super) const SERVER_FIELDS: [&str; 6] = [
    "uid",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "managedFields",
    "selfLink",
];

/// A new object that passed admission and validation.
pub(super) struct AdmittedObject<'a> {
    pub(super) object: Value,
    /// The Namespace's store record, used as a precondition of the write.
    namespace: Option<&'a Arc<Record>>,
    warnings: Vec<String>,
}

/// The result of a write, whose object may still be encoded.
pub(crate) struct ServedWrite {
    pub(crate) object: ServedObject,
    pub(crate) revision: u64,
    pub(crate) warnings: Vec<String>,
}

impl From<ServedWrite> for WriteResult {
    fn from(ServedWrite { object, revision, warnings }: ServedWrite) -> Self {
        Self { object: object.value(), revision, warnings }
    }
}

impl WriteResult {
    pub(crate) fn into_served(self, target: &Target<'_>) -> ServedWrite {
        ServedWrite {
            object: ServedObject::from_value(Arc::clone(&target.resource), self.object),
            revision: self.revision,
            warnings: self.warnings,
        }
    }
}

impl Pipeline {
    /// Creates an object, or runs a create subresource (`binding`, `eviction`, `token`).
    ///
    /// # Errors
    /// 400 if undecodable, 403, 404 if the namespace is missing, 409 if the name is taken, 422 if invalid.
    pub async fn create(
        &self,
        user: &User,
        target: &Target<'_>,
        input: Input,
        options: &WriteOptions,
    ) -> Result<WriteResult, Status> {
        self.create_served(user, target, input, options).await.map(WriteResult::from)
    }

    /// Like [`Self::create`], for callers that do not need the result as a JSON tree.
    pub(crate) fn create_served<'a>(
        &'a self,
        user: &'a User,
        target: &'a Target<'_>,
        input: Input,
        options: &'a WriteOptions,
    ) -> BoxFuture<'a, Result<ServedWrite, Status>> {
        Box::pin(async move {
            self.authorize_target(user, "create", target).await?;
            check_verb(target, Verb::Create)?;
            // `review_kind` is set for review APIs, such as TokenReview, which store nothing.
            let result = match (target.resource.definition.review_kind, target.action()) {
                (Some(review_kind), _) => {
                    self.create_review(user, target, review_kind, input, options).await
                }
                (None, None) => {
                    let requested = self.decode_new(user, target, input, options)?;
                    return self.create_decoded(user, target, requested, options).await;
                }
                (None, Some(Action::Bind)) => {
                    self.create_binding(user, target, input, options).await
                }
                (None, Some(Action::Evict)) => {
                    self.create_eviction(user, target, input, options).await
                }
                (None, Some(Action::IssueToken)) => {
                    self.create_token(user, target, input, options).await
                }
                (None, Some(_)) => Err(Status::method_not_allowed(&target.names(), "create")),
            };
            Ok(result?.into_served(target))
        })
    }

    /// Creates a decoded object. Any managed fields in it are kept.
    pub(super) async fn create_decoded(
        &self,
        user: &User,
        target: &Target<'_>,
        requested: Decoded,
        options: &WriteOptions,
    ) -> Result<ServedWrite, Status> {
        let mut basis = ReadBasis::default();
        loop {
            let result =
                self.try_create_decoded(user, target, &requested, options, &mut basis).await;
            // A result without a commit may come from a stale snapshot. Unless leadership is confirmed, run once more
            // with linearizable reads.
            if basis.confirm(self).await {
                return result;
            }
        }
    }

    /// Admits and commits a new object. Retries after a conflicting write, or if a generated name is taken. `basis`
    /// supplies the snapshots, which may be stale until the commit or the caller confirms them.
    async fn try_create_decoded(
        &self,
        user: &User,
        target: &Target<'_>,
        requested: &Decoded,
        options: &WriteOptions,
        basis: &mut ReadBasis,
    ) -> Result<ServedWrite, Status> {
        let mut warnings = requested.warnings.clone();
        let requested = &requested.object;
        let is_name_generated = object::name(requested).is_empty();
        let names = &target.resource.names;
        let name = object::name(requested);
        let mut last_error = Status::conflict(names, name, "too many concurrent writes; try again");
        for _ in 0..ATTEMPTS_MAX {
            let view = basis.read(self).await?;
            let mut write = PendingWrite::default();
            let staged =
                self.admit_and_stage(user, target, requested, &view, options, &mut write).await;
            let object = match staged {
                Err(status) if is_name_generated && status.is_already_exists() => {
                    last_error = Status::no_unique_name(names, &status.details.name);
                    continue;
                }
                Err(status) => return Err(write.warnings.attach(status).with_warnings(&warnings)),
                Ok(object) => object,
            };
            let admission_warnings = write.warnings.take();
            if options.dry_run {
                warnings.extend(admission_warnings);
                return Ok(self.build_dry_run_result(target, object, requested, warnings));
            }
            let key: Arc<str> = target.key_of(object::name(&object)).into();
            // The last operation gets the revision that the commit returns, which is the object's resourceVersion.
            write.order_last(&key);
            let value = write.value(&key).cloned().unwrap_or_default();
            // The response is built from the stored bytes, unless a webhook may have converted them to another version.
            // Only then is the parsed object kept during the commit.
            let is_converted =
                target.resource.definition.custom.is_some() && !target.resource.is_stored_form();
            let unconverted_object = is_converted.then_some(object);
            let Outcome::Committed { revision } = self.commit_on(basis, write).await? else {
                continue;
            };
            warnings.extend(admission_warnings);
            if *target.resource.storage_resource() == resources::RESOURCE_QUOTAS {
                // A new quota has no usage yet. If counting fails, the next write in the namespace does it.
                let _ = self.count_quotas(target.namespace).await;
            }
            if let Some(object) = unconverted_object {
                let result = self.build_result(target, object, Some(revision.0), warnings);
                return Ok(result.into_served(target));
            }
            let record = Record {
                key,
                value,
                create_revision: revision,
                mod_revision: revision,
                version: 1,
            };
            let object = ServedObject::record(Arc::clone(&target.resource), Arc::new(record));
            return Ok(ServedWrite { object, revision: revision.0, warnings });
        }
        Err(last_error)
    }

    /// Builds the response to a dry run, which repeats the resourceVersion of the request.
    fn build_dry_run_result(
        &self,
        target: &Target<'_>,
        object: Value,
        requested: &Value,
        warnings: Vec<String>,
    ) -> ServedWrite {
        let mut result = self.build_result(target, object, None, warnings);
        let version = object::resource_version(requested).map(Value::from);
        object::set_metadata(&mut result.object, "resourceVersion", version);
        result.into_served(target)
    }

    /// Creates objects of one resource and namespace like [`Pipeline::create`], hundreds per transaction. Returns, per
    /// object, an error or the last revision of its transaction.
    ///
    /// A rejection does not affect the others, but a webhook that fails for several objects aborts the rest, since each
    /// call may time out.
    pub async fn create_all(
        &self,
        user: &User,
        target: &Target<'_>,
        objects: &[Value],
    ) -> Vec<Result<u64, Status>> {
        let mut results = Vec::with_capacity(objects.len());
        while results.len() < objects.len() {
            let batch_size = (2 * results.len()).clamp(ADMISSION_BATCH_MIN, ADMISSION_BATCH_MAX);
            let remaining = &objects[results.len()..];
            results.extend(self.commit_creation_batch(user, target, remaining, batch_size).await);
        }
        results
    }

    /// Creates as many objects from the start of the list as fit in one transaction, and returns their results. If
    /// admission may block, at most `batch_size` are created.
    async fn commit_creation_batch(
        &self,
        user: &User,
        target: &Target<'_>,
        objects: &[Value],
        batch_size: usize,
    ) -> Vec<Result<u64, Status>> {
        for _ in 0..ATTEMPTS_MAX {
            let view = match self.view().await {
                Ok(view) => view,
                Err(status) => return vec![Err(status); objects.len()],
            };
            let mut write = PendingWrite::default();
            let results = if self.admission_may_block(&view, &target.resource) {
                self.admit_batch_then_stage(user, target, objects, batch_size, &view, &mut write)
                    .await
            } else {
                self.stage_each(user, target, objects, &view, &mut write).await
            };
            if write.operations.is_empty() {
                return results;
            }
            let committed = match self.commit(write).await {
                Ok(Outcome::Refused { .. }) => continue,
                Ok(Outcome::Committed { revision }) => Ok(revision.0),
                Err(status) => Err(status),
            };
            return results.into_iter().map(|result| result.and(committed.clone())).collect();
        }
        let names = &target.resource.names;
        objects.iter().map(|object| Err(Status::modified(names, object::name(object)))).collect()
    }

    /// Admits objects one by one and adds them to the transaction until it is full. Returns a result for each object
    /// examined, with 0 in place of the revision.
    async fn stage_each(
        &self,
        user: &User,
        target: &Target<'_>,
        objects: &[Value],
        view: &View,
        write: &mut PendingWrite,
    ) -> Vec<Result<u64, Status>> {
        let mut results = Vec::new();
        for object in objects {
            if write.is_full() {
                break;
            }
            host_traits::yield_periodically(results.len()).await;
            results.push(match self.decode_and_admit(user, target, object, view).await {
                Ok(admitted) => {
                    self.stage_creation(user, target, admitted, view, write).await.map(|_| 0)
                }
                Err(status) => Err(status),
            });
        }
        results
    }

    /// Runs admission for a group of objects before charging any to a ResourceQuota, so that the quota lock is not held
    /// during webhook calls. Admits up to `batch_size` objects concurrently. Returns a result for each object handled,
    /// with 0 in place of the revision.
    async fn admit_batch_then_stage(
        &self,
        user: &User,
        target: &Target<'_>,
        objects: &[Value],
        batch_size: usize,
        view: &View,
        write: &mut PendingWrite,
    ) -> Vec<Result<u64, Status>> {
        let mut pending = Vec::new();
        let mut results = Vec::new();
        for object in objects.iter().take(batch_size) {
            pending.push(self.decode_and_admit(user, target, object, view));
        }
        let admissions = join_all(pending).await;
        // As in Kubernetes' slow start, a round that fails entirely ends the batch. Each further round could wait for
        // another timeout.
        let all_rejected = admissions.iter().all(Result::is_err);
        for admitted in admissions {
            if write.is_full() {
                break;
            }
            results.push(match admitted {
                Ok(admitted) => {
                    self.stage_creation(user, target, admitted, view, write).await.map(|_| 0)
                }
                Err(status) => Err(status),
            });
        }
        if all_rejected && let Some(last) = results.last().cloned() {
            results.resize(objects.len(), last);
        }
        results
    }

    async fn decode_and_admit<'a>(
        &self,
        user: &User,
        target: &Target<'_>,
        object: &Value,
        view: &'a View,
    ) -> Result<AdmittedObject<'a>, Status> {
        self.authorize_target(user, "create", target).await?;
        check_verb(target, Verb::Create)?;
        let options = WriteOptions::default();
        let requested = self.decode_new(user, target, object.clone().into(), &options)?;
        self.admit_new(user, target, &requested.object, view, &options).await
    }

    /// Decodes the request, converts it to storage version and applies defaults.
    pub(super) fn decode_new(
        &self,
        user: &User,
        target: &Target<'_>,
        input: Input,
        options: &WriteOptions,
    ) -> Result<Decoded, Status> {
        let resource = &target.resource;
        let mut decoded = decode::decode(&resource.kind, input, options.field_validation)?;
        metadata::check(target, &decoded.object, None)?;
        let client_entries = managed_fields::take(&mut decoded.object);
        normalize(user, target, &mut decoded.object)?;
        if let Some(client_entries) = client_entries
            && !user.is_cluster()
        {
            self.adopt_managers(
                user,
                options,
                &resource.definition,
                &client_entries,
                &mut decoded.object,
            );
        }
        Ok(decoded)
    }

    /// Defaults, admits, validates and quota-checks a new object, and adds it to a transaction.
    pub(super) async fn admit_and_stage(
        &self,
        user: &User,
        target: &Target<'_>,
        requested: &Value,
        view: &View,
        options: &WriteOptions,
        write: &mut PendingWrite,
    ) -> Result<Value, Status> {
        let admitted = self.admit_new(user, target, requested, view, options).await?;
        self.stage_creation(user, target, admitted, view, write).await
    }

    /// Names, mutates and validates a new object, allocates its addresses and ports, and computes its `managedFields`.
    /// Stores nothing. May block on webhook calls.
    pub(super) async fn admit_new<'a>(
        &self,
        user: &User,
        target: &Target<'_>,
        requested: &Value,
        view: &'a View,
        options: &WriteOptions,
    ) -> Result<AdmittedObject<'a>, Status> {
        let resource = &target.resource;
        let warnings = Warnings::default();
        let mut object = requested.clone();
        let namespace = self.find_active_namespace(target, object::name(&object), view)?;
        self.generate_name_if_missing(&mut object);
        if *resource.storage_resource() == resources::NAMESPACES {
            // The name label needs the generated name.
            resource.rules().set_defaults(&mut object);
        }
        if let Some(warning) = metadata::dedupe_owners(&mut object) {
            warnings.add(warning);
        }
        let review = AdmissionRequest {
            user,
            operation: AdmissionOperation::Create,
            resource,
            subresource: "",
            namespace: target.namespace,
            name: object::name(requested),
            options: Options::Write(options),
            old: None,
            state: view,
            now: self.now(),
            dry_run: options.dry_run,
            warnings: &warnings,
            pipeline: self,
        };
        self.mutate(review, &mut object).await?;
        if !target.name.is_empty() && object::name(&object) != target.name {
            return Err(name_mismatch(object::name(&object), target.name));
        }
        self.set_server_fields(resource, &mut object);
        if options.restores {
            self.keep_status(user, target, requested, &mut object).await?;
        }
        self.accept_crd_names(target, &mut object);
        allocation::allocate(resource, &mut object, &self.config, view, self.ids.random())?;
        let validator = validation::Write {
            resource,
            part: None,
            old: None,
            is_from_cluster: user.is_cluster(),
        };
        let invalid = |causes: Vec<_>| {
            warnings.attach(Status::invalid(&resource.kind, object::name(&object), &causes))
        };
        for warning in validator.validate(&object).map_err(invalid)? {
            warnings.add(warning);
        }
        self.authorize_signer(user, target, None, &object).await?;
        self.admit(AdmissionRequest { name: object::name(&object), ..review }, &object).await?;
        // Entries from an apply, a restore or the client are kept. An empty list means that no field has a manager.
        let owners = match managed_fields::get(requested) {
            Some(owners) if *owners == json!([]) => None,
            Some(owners) => Some(owners.clone()),
            None => {
                self.compute_new_owners(user, options, &resource.definition, (requested, &object))
            }
        };
        managed_fields::set(&mut object, owners);
        Ok(AdmittedObject { object, namespace, warnings: warnings.take() })
    }

    /// Adds an admitted new object to the transaction, with its quota charges and its allocated addresses and ports.
    /// Takes the namespace's quota lock.
    async fn stage_creation(
        &self,
        user: &User,
        target: &Target<'_>,
        admitted: AdmittedObject<'_>,
        view: &View,
        write: &mut PendingWrite,
    ) -> Result<Value, Status> {
        let resource = &target.resource;
        let AdmittedObject { mut object, namespace, warnings } = admitted;
        if object::resource_version(&object)
            .is_some_and(|version| version.parse::<NonZeroU64>().is_ok())
        {
            return Err(Status::bad_request(
                "resourceVersion should not be set on objects to be created",
            ));
        }
        object::set_resource_version(&mut object, None);
        for warning in warnings {
            write.warnings.add(warning);
        }
        let key: Arc<str> = target.key_of(object::name(&object)).into();
        // An earlier object of the same batch may have taken the name, or an address or port that this one was given.
        let allocation_keys =
            allocation::list_allocation_keys(resource.storage_resource(), &object);
        let is_taken_in_batch = write.value(&key).is_some()
            || allocation_keys.iter().any(|key| write.value(key).is_some());
        if view.get(&key).is_some() || is_taken_in_batch {
            return Err(Status::already_exists(&resource.names, object::name(&object)));
        }
        let encoded = self.encode(user, target, view, &object, write).await?;
        let creation = ObjectChange { old: None, new: Some(&object) };
        self.charge_quotas(target, view, creation, write).await?;

        let store_limit = self.find_store_limit(view, user, target, Growth::New)?;
        write.limit_store_size(store_limit);
        write.guard(Guard::Absent(key.clone()));
        if let Some(namespace) = namespace {
            write.guard_unchanged(namespace);
        }
        write.put(key.clone(), encoded);
        self.update_allocations(resource.storage_resource(), &key, creation, view, write);
        Ok(object)
    }

    /// Sets the server-owned metadata of a new object.
    fn set_server_fields(&self, resource: &Resource, object: &mut Value) {
        for field in SERVER_FIELDS {
            object::set_metadata(object, field, None);
        }
        object::set_metadata(object, "uid", Some(json!(host_traits::uid(self.ids.random()))));
        object::set_metadata(object, "creationTimestamp", Some(json!(self.now().time())));
        strategy::prepare_create(&resource.definition, object);
    }

    /// Gives a restored object the status that it had, and the generation that the status refers to.
    async fn keep_status(
        &self,
        user: &User,
        target: &Target<'_>,
        requested: &Value,
        object: &mut Value,
    ) -> Result<(), Status> {
        let definition = &target.resource.definition;
        // Other built-in statuses are recomputed, and some have their own authorization.
        let is_kept = definition.custom.is_some()
            || [resources::JOBS, resources::STATEFUL_SETS]
                .contains(target.resource.storage_resource());
        if !is_kept || requested["status"].is_null() {
            return Ok(());
        }
        if definition.has_status() {
            self.authorize_target(user, "update", &target.clone().part("status")?).await?;
            object["status"] = requested["status"].clone();
        }
        object::set_metadata(
            object,
            "generation",
            Some(object::generation(requested).max(1).into()),
        );
        Ok(())
    }

    /// Returns the object's Namespace, which must exist and not be terminating until the write commits.
    fn find_active_namespace<'a>(
        &self,
        target: &Target<'_>,
        name: &str,
        view: &'a View,
    ) -> Result<Option<&'a Arc<Record>>, Status> {
        if !target.resource.namespaced() {
            return Ok(None);
        }
        let key = ObjectKey::of_namespace(target.namespace).storage_key();
        let Some(record) = view.get(&key) else {
            return Err(Status::not_found(&resources::NAMESPACES, target.namespace));
        };
        if planted_bugs::active(Bug::CreateInTerminatingNamespace) {
            return Ok(None);
        }
        // The search saves parsing almost every Namespace.
        if memchr::memmem::find(&record.value, b"deletionTimestamp").is_some()
            && object::deletion_timestamp(&parse(record)).is_some()
        {
            let names = &target.resource.names;
            return Err(Status::namespace_terminating(names, name, target.namespace));
        }
        Ok(Some(record))
    }

    /// Names an unnamed object after its `generateName` prefix.
    fn generate_name_if_missing(&self, object: &mut Value) {
        if !object::name(object).is_empty() {
            return;
        }
        if let Some(prefix) = object::generate_name(object) {
            let end = (0..=prefix.len().min(LONGEST_PREFIX))
                .rev()
                .find(|at| prefix.is_char_boundary(*at));
            let prefix = &prefix[..end.unwrap_or_default()];
            let name = format!("{prefix}{}", host_traits::suffix(self.ids.random()));
            object::set_metadata(object, "name", Some(name.into()));
        }
    }

    /// Builds the result for a stored object.
    pub(super) fn build_result(
        &self,
        target: &Target<'_>,
        mut object: Value,
        revision: Option<u64>,
        warnings: Vec<String>,
    ) -> WriteResult {
        object::set_resource_version(&mut object, revision);
        if let Some(conversion) = target.resource.conversion() {
            object = (conversion.from_storage)(&object);
        }
        WriteResult { object, revision: revision.unwrap_or_default(), warnings }
    }
}

/// Sets the namespace from the path, converts to storage version and applies defaults.
pub(super) fn normalize(
    user: &User,
    target: &Target<'_>,
    object: &mut Value,
) -> Result<(), Status> {
    reconcile_with_path(target, object)?;
    if let Some(conversion) = target.resource.conversion() {
        *object = (conversion.to_storage)(object);
    }
    set_defaults(user, &target.resource, object, &Value::Null);
    Ok(())
}

/// Drops zero values and applies defaults. Zero values written by the cluster's own components are kept, because a
/// ReplicaSet must match the stored template.
pub(super) fn set_defaults(user: &User, resource: &Resource, object: &mut Value, stored: &Value) {
    if !user.is_cluster() {
        schema::omit_empty(&resource.definition.versions[0].kind.schema, object, stored);
    }
    resource.rules().set_defaults(object);
}

/// Rejects an object whose name or namespace differs from the path.
fn reconcile_with_path(target: &Target<'_>, object: &mut Value) -> Result<(), Status> {
    if !target.name.is_empty() && object::name(object) != target.name {
        return Err(name_mismatch(object::name(object), target.name));
    }
    set_namespace(target, object)
}

pub(super) fn name_mismatch(object: &str, path: &str) -> Status {
    Status::bad_request(format!(
        "the name of the object ({object}) does not match the name on the URL ({path})"
    ))
}

/// Sets the namespace from the path, rejecting a conflicting one.
pub(super) fn set_namespace(target: &Target<'_>, object: &mut Value) -> Result<(), Status> {
    check_namespace(target, object)?;
    if !target.resource.namespaced() {
        object::set_metadata(object, "namespace", None);
    } else if object::namespace(object).is_empty() {
        object::set_metadata(object, "namespace", Some(target.namespace.into()));
    }
    Ok(())
}

/// Rejects an object whose namespace differs from the path.
pub(super) fn check_namespace(target: &Target<'_>, object: &Value) -> Result<(), Status> {
    let specified = object::namespace(object);
    if target.resource.namespaced() && !specified.is_empty() && specified != target.namespace {
        return Err(Status::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }
    Ok(())
}
