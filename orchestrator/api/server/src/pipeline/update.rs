//! The update and patch verbs, which share one read-modify-write loop.

use std::borrow::Cow;
use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use podium_std_ext::MutexExt as _;
use podium_store::{Guard, Outcome, Record, View};
use podium_types::kinds::resources;
use podium_types::resource::{Action, Verb};
use podium_types::{GroupResource, Kind, object, schema, strategy, validation};
use serde_json::Value;

use super::create::{check_namespace, name_mismatch, normalize, set_defaults, set_namespace};
use super::managed_fields::Owners;
use super::read::check_verb;
use super::read_basis::ReadBasis;
use super::served_object::parse;
use super::store_capacity::Growth;
use super::trash::Capture;
use super::version_skew::Skew;
use super::write::ObjectChange;
use super::write::PendingWrite;
use super::{
    ATTEMPTS_MAX, FieldValidation, Input, Pipeline, Target, WriteOptions, WriteResult, allocation,
    custom_resources, decode, delete, managed_fields, metadata, resource_quota, scale,
};
use crate::authentication::User;
use crate::patch::{Managers, Patch, PatchError};
use crate::pipeline::admission_chain::{
    AdmissionRequest, Operation as AdmissionOperation, Options, Warnings,
};
use crate::planted_bugs::{self, Bug};
use crate::status::Status;

/// The resources for which a PUT creates a missing object.
const CREATED_ON_UPDATE: [GroupResource; 10] = [
    resources::CLUSTER_ROLES,
    resources::CLUSTER_ROLE_BINDINGS,
    resources::ENDPOINTS,
    resources::EVENTS,
    resources::LEASES,
    resources::LIMIT_RANGES,
    resources::ROLES,
    resources::ROLE_BINDINGS,
    resources::RUNTIME_CLASSES,
    resources::SERVICES,
];

/// The desired state of an object.
pub(super) struct UpdatedObject {
    /// The new object: in the requested API version, or in the storage version if `managers` is set.
    pub(super) object: Value,
    pub(super) warnings: Vec<String>,
    /// Field ownership, if already computed.
    pub(super) managers: Option<Managers>,
}

/// A function that computes an object's desired state from its stored form and from the form that clients see.
pub(super) type UpdateFn<'a> =
    dyn Fn(&Value, &Value) -> Result<UpdatedObject, Status> + Send + Sync + 'a;

/// A function that returns the requested object before decoding, given the current object.
pub(super) type Undecoded<'a> = dyn Fn(&Value) -> Option<Value> + Send + Sync + 'a;

impl Pipeline {
    /// Handles a PUT: updates an object, or creates it if its resource allows that. Also returns whether it was
    /// created.
    pub(crate) async fn put(
        &self,
        user: &User,
        target: &Target<'_>,
        input: Input,
        options: &WriteOptions,
    ) -> Result<(WriteResult, bool), Status> {
        if target.subresource.is_some()
            || !CREATED_ON_UPDATE.contains(target.resource.storage_resource())
        {
            return Ok((self.update(user, target, input, options).await?, false));
        }
        let names = &target.resource.names;
        for _ in 0..ATTEMPTS_MAX {
            match self.update(user, target, input.clone(), options).await {
                // Only a missing object leads to creation, not any other 404.
                Err(status) if status == Status::not_found(names, target.name) => {}
                result => return Ok((result?, false)),
            }
            self.authorize_target(user, "create", target).await?;
            let mut new = decode::decode(target.kind(), input.clone(), options.field_validation)?;
            let uid = object::uid(&new.object);
            if !uid.is_empty() {
                return Err(Status::uid_mismatch(names, target.name, uid, ""));
            }
            object::set_resource_version(&mut new.object, None);
            managed_fields::take(&mut new.object);
            normalize(user, target, &mut new.object)?;
            match self.create_decoded(user, target, new, options).await {
                Err(status) if status.is_already_exists() => {}
                result => return Ok((result?.into(), true)),
            }
        }
        Err(Status::modified(names, target.name))
    }

    /// Replaces an object or subresource. A resourceVersion acts as a precondition.
    ///
    /// # Errors
    /// 400 if undecodable, 404, 409 on a UID or version conflict, 422 if invalid.
    pub async fn update(
        &self,
        user: &User,
        target: &Target<'_>,
        input: Input,
        options: &WriteOptions,
    ) -> Result<WriteResult, Status> {
        self.authorize_target(user, "update", target).await?;
        check_verb(target, Verb::Update)?;
        let decode_input =
            || decode::decode(target.kind(), input.clone(), options.field_validation);
        // The first attempt consumes this decoded object, which saves a copy. A retry decodes the body again.
        let first_decoded = Mutex::new(Some(decode_input()?));
        let update = |_: &Value, _: &Value| -> Result<UpdatedObject, Status> {
            let unused = first_decoded.lock_unpoisoned().take();
            let decoded = match unused {
                Some(decoded) => decoded,
                None => decode_input()?,
            };
            Ok(UpdatedObject { object: decoded.object, warnings: decoded.warnings, managers: None })
        };
        let undecoded = |_: &Value| match &input {
            Input::Json(bytes) => serde_json::from_slice(bytes).ok(),
            Input::Object(object) => Some(object.clone()),
        };
        self.read_modify_write(user, "update", target, options, &update, &undecoded).await
    }

    /// Patches an object or subresource, reapplying the patch on conflict.
    ///
    /// # Errors
    /// As [`Pipeline::update`], and 422 if the patch does not apply.
    pub async fn patch(
        &self,
        user: &User,
        target: &Target<'_>,
        patch: &Patch,
        options: &WriteOptions,
    ) -> Result<WriteResult, Status> {
        self.authorize_target(user, "patch", target).await?;
        check_verb(target, Verb::Patch)?;
        let kind = target.kind();
        let validation = options.field_validation;
        let update = |stored: &Value, served: &Value| {
            if !patch.touches_managed_fields() {
                return apply_patch(kind, served, patch, validation);
            }
            let mut served = served.clone();
            managed_fields::expand(&target.resource.definition, stored, &mut served);
            apply_patch(kind, &served, patch, validation)
        };
        let undecoded = |served: &Value| patch.apply(kind, served).ok();
        self.read_modify_write(user, "patch", target, options, &update, &undecoded).await
    }

    /// Applies `update` to the current object, retrying on conflict. `undecoded` returns the requested object with the
    /// fields that this release does not know.
    pub(super) fn read_modify_write<'a>(
        &'a self,
        user: &'a User,
        verb: &'a str,
        target: &'a Target<'_>,
        options: &'a WriteOptions,
        update: &'a UpdateFn<'_>,
        undecoded: &'a Undecoded<'_>,
    ) -> BoxFuture<'a, Result<WriteResult, Status>> {
        Box::pin(async move {
            let mut basis = ReadBasis::default();
            loop {
                let result = self
                    .try_read_modify_write(
                        user,
                        target,
                        verb,
                        options,
                        (update, undecoded),
                        &mut basis,
                    )
                    .await;
                // A result without a commit may come from a stale snapshot. Unless leadership is confirmed, run once more
                // with linearizable reads.
                if basis.confirm(self).await {
                    return result;
                }
            }
        })
    }

    /// Computes, admits and commits an update of the stored object. Retries after a conflicting write, and writes
    /// nothing if the object is unchanged. `update` computes the requested object, and `undecoded` returns it with the
    /// fields that this release does not know. `basis` supplies the snapshots, which may be stale until the commit or
    /// the caller confirms them.
    async fn try_read_modify_write(
        &self,
        user: &User,
        target: &Target<'_>,
        verb: &str,
        options: &WriteOptions,
        (update, undecoded): (&UpdateFn<'_>, &Undecoded<'_>),
        basis: &mut ReadBasis,
    ) -> Result<WriteResult, Status> {
        for _ in 0..ATTEMPTS_MAX {
            let view = basis.read(self).await?;
            let Some(record) = view.get(&target.key()).cloned() else {
                return Err(Status::not_found(&target.resource.names, target.name));
            };
            let mut stored = parse(&*self.convert_record(&target.resource, &record).await?);
            object::set_resource_version(&mut stored, Some(record.mod_revision.0));
            let served = to_served(target, &stored);
            let mut requested = update(&stored, &served)?;
            let mut warnings = std::mem::take(&mut requested.warnings);
            self.check_identity(target, &requested.object, &served)
                .map_err(|status| status.with_warnings(&warnings))?;
            set_namespace(target, &mut requested.object)?;
            // Only a server-side apply has managers, and its result is already in storage version.
            if requested.managers.is_none() {
                requested.object = to_storage_object(target, requested.object, &stored);
            }
            // Keep the fields that this server, or the writing node, is too old to know.
            let skew = Skew::detect(user, target, &view);
            skew.preserve(target, &mut requested.object, &stored, || undecoded(&served));
            let admitted =
                self.admit_update(user, target, requested, &stored, &view, options).await;
            let (mut updated, admission_warnings) =
                admitted.map_err(|status| status.with_warnings(&warnings))?;
            warnings.extend(admission_warnings);
            self.authorize_claim_status(user, verb, target, (&stored, &updated)).await?;
            if *target.resource.storage_resource() == resources::RESOURCE_QUOTAS {
                let is_status_update = strategy_subresource(target) == Some("status");
                resource_quota::keep_status(&mut updated, &stored, is_status_update);
            }
            let respond = |updated: Value, revision: u64| {
                let mut result =
                    self.build_result(target, updated, Some(revision), warnings.clone());
                if is_scale(target) {
                    result.object = scale::from_object(&target.resource.definition, &result.object);
                }
                result
            };
            let mut write = PendingWrite::default();
            let encoded = self.encode(user, target, &view, &updated, &mut write).await?;
            if encoded.as_slice() == &record.value[..] {
                return Ok(respond(updated, record.mod_revision.0));
            }
            let growth =
                Growth::By(managed_fields::growth(&encoded, &record.value, &updated, &stored));
            self.stage_update(target, (&updated, encoded), (&stored, &record), &view, &mut write);
            // A restore keeps the version that it overwrites in the trash.
            if let Some(entry) = &options.trash_entry {
                let capture = Capture {
                    pipeline: self,
                    user,
                    target,
                    record: &record,
                    stored: &stored,
                    view: &view,
                };
                capture.keep_overwritten(entry, &mut write)?;
            }
            let store_limit = self.find_store_limit(&view, user, target, growth)?;
            write.limit_store_size(store_limit);
            let is_kept = !delete::is_finished(&target.resource, &updated);
            let change = ObjectChange { old: Some(&stored), new: is_kept.then_some(&updated) };
            let charged = self.charge_quotas(target, &view, change, &mut write).await;
            charged.map_err(|status| status.with_warnings(&warnings))?;
            if options.dry_run {
                return Ok(respond(updated, record.mod_revision.0));
            }
            // The last operation gets the revision that the commit returns, which is the object's resourceVersion.
            write.order_last(&record.key);
            if let Outcome::Committed { revision } = self.commit_on(basis, write).await? {
                if *target.resource.storage_resource() == resources::RESOURCE_QUOTAS {
                    // A changed spec clears the usage. If counting fails, the next write in the namespace does it.
                    let _ = self.count_quotas(target.namespace).await;
                }
                return Ok(respond(updated, revision.0));
            }
        }
        Err(Status::modified(&target.resource.names, target.name))
    }

    /// Checks the object's identity and resourceVersion, where specified.
    fn check_identity(
        &self,
        target: &Target<'_>,
        object: &Value,
        current: &Value,
    ) -> Result<(), Status> {
        let names = &target.resource.names;
        let name = object::name(object);
        if name != target.name && !(name.is_empty() && is_scale(target)) {
            return Err(name_mismatch(name, target.name));
        }
        check_namespace(target, object)?;
        let uid = object::uid(object);
        let current_uid = object::uid(current);
        if !uid.is_empty() && uid != current_uid {
            return Err(Status::uid_mismatch(names, target.name, uid, current_uid));
        }
        // Clients send 0, which no object has, to mean unset.
        match object::resource_version(object).filter(|version| *version != "0") {
            None if target.resource.definition.unconditional_update
                || target.subresource.is_some() && !target.kind().schema.is_custom() =>
            {
                Ok(())
            }
            None => Err(Status::invalid(
                &target.resource.kind,
                target.name,
                &[allocation::invalid(
                    "metadata.resourceVersion",
                    &Value::from(0),
                    "must be specified for an update",
                )],
            )),
            version if version == object::resource_version(current) => Ok(()),
            Some(_) if planted_bugs::active(Bug::UpdateIgnoresResourceVersion) => Ok(()),
            Some(_) => Err(Status::modified(names, target.name)),
        }
    }

    /// Returns the defaulted, admitted and validated object, and the warnings.
    async fn admit_update(
        &self,
        user: &User,
        target: &Target<'_>,
        requested: UpdatedObject,
        stored: &Value,
        view: &View,
        options: &WriteOptions,
    ) -> Result<(Value, Vec<String>), Status> {
        let resource = &target.resource;
        let warnings = Warnings::default();
        let subresource = strategy_subresource(target);
        let mut object = requested.object;
        if target.subresource.is_none() && !user.is_cluster() {
            metadata::check(target, &object, Some(stored))?;
            if let Some(warning) = metadata::dedupe_owners(&mut object) {
                warnings.add(warning);
            }
        }
        let client_managed_fields = managed_fields::take(&mut object);
        set_defaults(user, resource, &mut object, stored);
        restore_server_fields(&mut object, stored);

        strategy::prepare_update(&resource.definition, &mut object, stored, subresource);
        self.authorize_signer(user, target, Some(stored), &object).await?;
        let is_apply = requested.managers.is_some();
        let mut owners = match requested.managers {
            Some(managers) => Owners::Parsed(managers),
            None => self.compute_changed_owners(
                user,
                target,
                options,
                client_managed_fields,
                (stored, &object),
            ),
        };
        let review = AdmissionRequest {
            user,
            operation: AdmissionOperation::Update,
            resource,
            subresource: target.subresource_name(),
            namespace: target.namespace,
            name: target.name,
            options: Options::Write(options),
            old: Some(stored),
            state: view,
            now: self.now(),
            dry_run: options.dry_run,
            warnings: &warnings,
            pipeline: self,
        };
        let is_changed_by_webhook_or_policy = self.mutate(review, &mut object).await?;
        if is_changed_by_webhook_or_policy {
            // A webhook may write no more than the client.
            strategy::prepare_update(&resource.definition, &mut object, stored, subresource);
            self.authorize_signer(user, target, Some(stored), &object).await?;
            owners = owners.expand_after_mutation(user, &resource.definition, stored);
        }
        self.accept_crd_names(target, &mut object);
        custom_resources::check_crd_removal(target, view, &object)?;
        allocation::allocate(resource, &mut object, &self.config, view, self.ids.random())?;
        let validator = validation::Write {
            resource,
            part: subresource,
            old: Some(stored),
            is_from_cluster: user.is_cluster(),
        };
        let invalid =
            |causes: Vec<_>| warnings.attach(Status::invalid(&resource.kind, target.name, &causes));
        for warning in validator.validate(&object).map_err(invalid)? {
            warnings.add(warning);
        }
        self.admit(review, &object).await?;
        owners.write_to(&resource.definition, &mut object);
        if is_apply {
            managed_fields::keep_times_if_unchanged(&mut object, stored);
        }
        // The resourceVersion comes from the record and is not stored in the object.
        object::set_resource_version(&mut object, None);
        Ok((object, warnings.take()))
    }

    /// Adds the updated object and its allocations to the transaction, or removes the object if the update finishes its
    /// deletion.
    fn stage_update(
        &self,
        target: &Target<'_>,
        (updated, encoded): (&Value, Vec<u8>),
        (stored, record): (&Value, &Arc<Record>),
        view: &View,
        write: &mut PendingWrite,
    ) {
        let stored_as = target.resource.storage_resource();
        let key = record.key.clone();
        if planted_bugs::active(Bug::UpdateIgnoresResourceVersion) {
            write.guard(Guard::Exists(key.clone()));
        } else {
            write.guard_unchanged(record);
        }
        let is_kept = !delete::is_finished(&target.resource, updated);
        self.update_allocations(
            stored_as,
            &key,
            ObjectChange { old: Some(stored), new: is_kept.then_some(updated) },
            view,
            write,
        );
        if is_kept {
            write.put(key, encoded);
        } else {
            write.delete(key);
        }
    }
}

/// Resets the metadata that clients cannot change to its stored values, and drops `selfLink`.
fn restore_server_fields(object: &mut Value, stored: &Value) {
    for field in ["uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds"] {
        let value = object::at(stored, &["metadata", field]);
        object::set_metadata(object, field, (!value.is_null()).then(|| value.clone()));
    }
    object::set_metadata(object, "selfLink", None);
}

fn is_scale(target: &Target<'_>) -> bool {
    target.action() == Some(Action::Scale)
}

/// Returns the subresource for the kind's update strategy. Scaling counts as a main resource update.
fn strategy_subresource(target: &Target<'_>) -> Option<&'static str> {
    let part = target.subresource.as_ref().filter(|part| part.action == Action::Part);
    part.map(|part| part.name)
}

/// Returns a stored object as clients of this target see it.
fn to_served<'a>(target: &Target<'_>, stored: &'a Value) -> Cow<'a, Value> {
    match target.resource.conversion() {
        _ if is_scale(target) => {
            Cow::Owned(scale::from_object(&target.resource.definition, stored))
        }
        Some(conversion) => Cow::Owned((conversion.from_storage)(stored)),
        None => Cow::Borrowed(stored),
    }
}

/// Converts the request to a full object in storage version.
fn to_storage_object(target: &Target<'_>, object: Value, stored: &Value) -> Value {
    if is_scale(target) {
        return scale::apply_to(&target.resource.definition, stored, &object);
    }
    // A Namespace's `finalize` subresource changes only `spec.finalizers`.
    if strategy_subresource(target) == Some("finalize") {
        let mut namespace = stored.clone();
        let finalizers = object::at(&object, &["spec", "finalizers"]);
        let finalizers =
            if finalizers.is_null() { Value::Array(Vec::new()) } else { finalizers.clone() };
        object::child_mut(object::ensure_map(&mut namespace), "spec")
            .insert("finalizers".to_owned(), finalizers);
        return namespace;
    }
    match target.resource.conversion() {
        Some(conversion) => (conversion.to_storage)(&object),
        None => object,
    }
}

/// Applies a patch to the object as clients see it, and decodes the result.
fn apply_patch(
    kind: &Kind,
    served: &Value,
    patch: &Patch,
    validation: FieldValidation,
) -> Result<UpdatedObject, Status> {
    // Strict validation must not blame the client for fields that a newer release has stored.
    let is_strict = validation == FieldValidation::Strict;
    let pruned = if is_strict && schema::UnknownFields::new(&kind.schema).occur_in(served) {
        schema::check(kind, served.clone(), FieldValidation::Ignore).ok()
    } else {
        None
    };
    let served = pruned.as_ref().map_or(served, |decoded| &decoded.object);
    // A JSON patch may address the zero values that responses show.
    let applied = patch.apply(kind, served).or_else(|error| {
        let completed = schema::add_zero_values(&kind.schema, served.to_string().as_bytes());
        let completed =
            completed.and_then(|json| serde_json::from_slice(&json).ok()).ok_or(error)?;
        patch.apply(kind, &completed)
    });
    let mut patched = applied.map_err(|error| match error {
        PatchError::Malformed(detail) => Status::bad_request(detail),
        PatchError::Unfit(detail) => Status::unprocessable(detail),
    })?;

    check_patched_type(kind, served, &patched, patch)?;
    decode::set_header(kind, &mut patched);
    let decoded = schema::check(kind, patched, validation)
        .map_err(|error| invalid_patch(patch, &error.to_string()))?;
    Ok(UpdatedObject { object: decoded.object, warnings: decoded.warnings, managers: None })
}

/// Rejects a patch that changes `apiVersion` or `kind`, or removes `apiVersion`.
fn check_patched_type(
    kind: &Kind,
    served: &Value,
    patched: &Value,
    patch: &Patch,
) -> Result<(), Status> {
    for (field, expected) in [("apiVersion", kind.api_version()), ("kind", &*kind.name)] {
        match patched[field].as_str().unwrap_or_default() {
            actual if actual == expected || patched[field] == served[field] => {}
            // The target of a strategic merge patch has a fixed type.
            _ if matches!(patch, Patch::Strategic(_)) => {}
            "" if field == "kind" => {}
            "" => return Err(Status::bad_request("a patch may not remove apiVersion")),
            actual => {
                return Err(invalid_patch(
                    patch,
                    &format!("{field} must be {expected:?}, not {actual:?}"),
                ));
            }
        }
    }
    Ok(())
}

fn invalid_patch(patch: &Patch, error: &str) -> Status {
    let message = format!("Invalid value: {:?}: {error}", patch.to_string());
    Status::invalid_field(" \"\"", "patch", "FieldValueInvalid", &message)
}
