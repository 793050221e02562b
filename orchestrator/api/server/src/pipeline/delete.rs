//! The delete and deletecollection verbs, with finalizers and graceful deletion.
//!
//! ```text
//!           no finalizer, no grace period
//!   present ──────────────────────────────► removed
//!      │ finalizers, or a running pod         ▲
//!      ▼                                      │ last finalizer removed, or grace 0 (the node confirms)
//!   terminating: deletionTimestamp is set ────┘
//! ```
//!
//! The propagation policy becomes a finalizer (`orphan` or `foregroundDeletion`) that the garbage collector removes.

use std::sync::Arc;

use futures::future::BoxFuture;
use podium_store::{Outcome, Record, View};
use podium_types::crd::naming;
use podium_types::resource::{Deletion, Verb};
use podium_types::{Propagation, Resource, namespace, object, time};
use serde_json::{Value, json};

use super::evict::DisruptionCheck;
use super::read::check_verb;
use super::read_basis::ReadBasis;
use super::served_object::parse;
use super::trash::Capture;
use super::write::ObjectChange;
use super::write::PendingWrite;
use super::{ATTEMPTS_MAX, DeleteOptions, ListOptions, Pipeline, ServedObject, Target};
use crate::authentication::User;
use crate::pipeline::admission_chain::{
    AdmissionRequest, Operation as AdmissionOperation, Options, Warnings,
};
use crate::planted_bugs::{self, Bug};
use crate::status::{self, Status};

const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";
/// Default pod termination grace period.
const DEFAULT_GRACE_SECONDS: i64 = 30;
/// Namespaces that cannot be deleted.
const PROTECTED_NAMESPACES: [&str; 3] = [namespace::DEFAULT, namespace::SYSTEM, namespace::PUBLIC];
const ORPHANED_PODS: &str = "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove them \
                             or set propagationPolicy=Orphan to suppress this warning";

/// The result of a delete.
#[derive(Debug, Clone)]
pub struct DeleteResult {
    /// The object's final state, or its current state with a deletionTimestamp.
    pub object: Value,
    /// Whether the object was removed from the store.
    pub is_removed: bool,
    /// The revision of the change, or of the object if nothing changed.
    pub revision: u64,
    pub warnings: Vec<String>,
}

impl DeleteResult {
    /// Returns the response: a Status if the object was removed, except for kinds that always return the object.
    #[must_use]
    pub fn response(&self, resource: &Arc<Resource>) -> Value {
        if self.is_removed && !resource.definition.returns_deleted {
            let name = object::name(&self.object);
            let uid = object::uid(&self.object);
            return status::success(&resource.names, name, uid);
        }
        self.served_object(resource)
    }

    /// The object as clients see it.
    #[must_use]
    pub fn served_object(&self, resource: &Arc<Resource>) -> Value {
        let served = ServedObject::from_value(Arc::clone(resource), self.object.clone());
        let json = served.json();
        let completed = podium_types::schema::add_zero_values(&resource.kind.schema, &json);
        // This JSON was just serialized, so it parses.
        serde_json::from_slice(completed.as_deref().unwrap_or(&json)).unwrap_or_default()
    }
}

/// The planned action for a delete.
enum Step {
    /// Remove the object.
    Remove,
    /// Store the object as terminating.
    Mark(Value),
    /// The object is already terminating.
    Nothing,
}

impl Pipeline {
    /// Deletes an object or marks it as terminating.
    ///
    /// # Errors
    /// 403 for protected objects, 404, or 409 for failed preconditions.
    pub async fn delete(
        &self,
        user: &User,
        target: &Target<'_>,
        options: &DeleteOptions,
    ) -> Result<DeleteResult, Status> {
        self.authorize_target(user, "delete", target).await?;
        check_verb(target, Verb::Delete)?;
        self.delete_object(user, target, options).await
    }

    /// Deletes all matching objects one by one and returns each [`Pipeline::delete`] result.
    ///
    /// # Errors
    /// The list error, or the first delete error other than NotFound.
    pub async fn delete_collection(
        &self,
        user: &User,
        target: &Target<'_>,
        selection: &ListOptions,
        options: &DeleteOptions,
    ) -> Result<Vec<DeleteResult>, Status> {
        self.authorize_target(user, "deletecollection", target).await?;
        check_verb(target, Verb::DeleteCollection)?;
        let listing = self.list(&User::system("delete-collection"), target, selection).await?;
        let mut deleted = Vec::with_capacity(listing.items.len());
        for item in listing.items {
            let object = item.value();
            let item_target = Target {
                namespace: object::namespace(&object),
                name: object::name(&object),
                ..target.clone()
            };
            match self.delete_object(user, &item_target, options).await {
                Ok(result) => deleted.push(result),
                Err(status) if status.is_not_found() => {}
                Err(status) => return Err(status),
            }
        }
        Ok(deleted)
    }

    async fn delete_object(
        &self,
        user: &User,
        target: &Target<'_>,
        options: &DeleteOptions,
    ) -> Result<DeleteResult, Status> {
        self.delete_with_check(user, target, options, None).await
    }

    /// Deletes an object, in one transaction with the writes that `check_disruption` adds. If `check_disruption` is
    /// given, this is an eviction that webhooks and policies have already admitted.
    pub(super) fn delete_with_check<'a>(
        &'a self,
        user: &'a User,
        target: &'a Target<'_>,
        options: &'a DeleteOptions,
        check_disruption: Option<&'a DisruptionCheck<'_>>,
    ) -> BoxFuture<'a, Result<DeleteResult, Status>> {
        Box::pin(async move {
            let mut basis = ReadBasis::default();
            loop {
                let result = self
                    .try_delete_with_check(user, target, options, check_disruption, &mut basis)
                    .await;
                // A result without a commit may come from a stale snapshot. Unless leadership is confirmed, run once more
                // with linearizable reads.
                if basis.confirm(self).await {
                    return result;
                }
            }
        })
    }

    /// Admits and commits a deletion, with a copy of the object for the trash. Retries after a conflicting write.
    /// `basis` supplies the snapshots, which may be stale until the commit or the caller confirms them.
    /// `check_disruption` is given for an eviction, and charges the PodDisruptionBudget.
    async fn try_delete_with_check(
        &self,
        user: &User,
        target: &Target<'_>,
        options: &DeleteOptions,
        check_disruption: Option<&DisruptionCheck<'_>>,
        basis: &mut ReadBasis,
    ) -> Result<DeleteResult, Status> {
        let resource = &target.resource;
        if resource.definition.deletion == Deletion::Namespace
            && PROTECTED_NAMESPACES.contains(&target.name)
        {
            let detail = "this namespace may not be deleted";
            return Err(Status::forbidden(&resource.names, target.name, detail));
        }
        for _ in 0..ATTEMPTS_MAX {
            let view = basis.read(self).await?;
            let Some(record) = view.get(&target.key()).cloned() else {
                return Err(Status::not_found(&resource.names, target.name));
            };
            let mut stored = parse(&*self.convert_record(resource, &record).await?);
            self.check_preconditions(target, options, &stored, &record)?;
            object::set_resource_version(&mut stored, Some(record.mod_revision.0));
            let is_eviction = check_disruption.is_some();
            let warnings =
                self.admit_deletion(user, target, options, is_eviction, &stored, &view).await?;
            object::set_resource_version(&mut stored, None);
            let to_result = |stored, revision, gone| {
                let object = self.build_result(target, stored, Some(revision), Vec::new()).object;
                DeleteResult { object, is_removed: gone, revision, warnings }
            };

            let mut write = PendingWrite::default();
            write.guard_unchanged(&record);
            if let Some(check_disruption) = check_disruption {
                check_disruption(&view, &mut stored, &mut write)?;
            }
            let trash = Capture {
                pipeline: self,
                user,
                target,
                record: &record,
                stored: &stored,
                view: &view,
            };
            // A restore names the trash entry that collects the objects which it replaces.
            match &options.trash_entry {
                Some(entry) => trash.keep_replaced(entry, &mut write)?,
                None => trash.keep_deleted(&mut write),
            }
            let stored_revision = record.mod_revision.0;
            let step = plan_deletion(resource, &stored, options, self.now().wall);
            let gone = match step {
                Step::Nothing => {
                    return Ok(to_result(stored, stored_revision, false));
                }
                Step::Remove => {
                    write.delete(record.key.clone());
                    let change = ObjectChange { old: Some(&stored), new: None };
                    let stored_as = resource.storage_resource();
                    self.update_allocations(stored_as, &record.key, change, &view, &mut write);
                    self.charge_quotas(target, &view, change, &mut write).await?;
                    if resource.definition.deletion == Deletion::Grace {
                        // The response shows a pod as terminating, even if it is removed at once.
                        mark_removed(&mut stored, self.now().wall);
                    }
                    true
                }
                Step::Mark(mut object) => {
                    if !object::finalizers(&object).eq(object::finalizers(&stored)) {
                        // `managedFields` without field lists would also own the finalizer that the server adds.
                        super::managed_fields::expand(&resource.definition, &stored, &mut object);
                    }
                    let encoded = self.encode(user, target, &view, &object, &mut write).await?;
                    write.put(record.key.clone(), encoded);
                    stored = object;
                    false
                }
            };
            if options.dry_run {
                return Ok(to_result(stored, stored_revision, gone));
            }
            // The last operation gets the revision that the commit returns.
            write.order_last(&record.key);
            if let Outcome::Committed { revision } = self.commit_on(basis, write).await? {
                // A removed object is returned with its last resourceVersion.
                let reported_revision = if gone { stored_revision } else { revision.0 };
                let deleted = to_result(stored, reported_revision, gone);
                return Ok(DeleteResult { revision: revision.0, ..deleted });
            }
        }
        Err(Status::modified(&resource.names, target.name))
    }

    /// Runs admission for a delete and returns the warnings. For an eviction, webhooks and policies have already run.
    async fn admit_deletion(
        &self,
        user: &User,
        target: &Target<'_>,
        options: &DeleteOptions,
        is_eviction: bool,
        stored: &Value,
        view: &View,
    ) -> Result<Vec<String>, Status> {
        let warnings = Warnings::default();
        let review = AdmissionRequest {
            user,
            operation: AdmissionOperation::Delete,
            resource: &target.resource,
            subresource: "",
            namespace: target.namespace,
            name: target.name,
            options: Options::Delete(options),
            old: Some(stored),
            state: view,
            now: self.now(),
            dry_run: options.dry_run,
            warnings: &warnings,
            pipeline: self,
        };
        if is_eviction {
            self.admit_built_in(review, stored).await?;
        } else {
            // Mutating webhooks may deny a deletion, but get no object to change.
            self.mutate(review, &mut Value::Null).await?;
            self.admit(review, stored).await?;
        }
        Ok(warnings.take())
    }

    /// Checks the UID and resourceVersion preconditions of the DeleteOptions.
    fn check_preconditions(
        &self,
        target: &Target<'_>,
        options: &DeleteOptions,
        stored: &Value,
        record: &Record,
    ) -> Result<(), Status> {
        let names = &target.resource.names;
        if let Some(uid) = &options.uid
            && uid != object::uid(stored)
            && !planted_bugs::active(Bug::DeleteIgnoresUid)
        {
            return Err(Status::uid_mismatch(names, target.name, uid, object::uid(stored)));
        }
        if let Some(version) = &options.resource_version
            && *version != record.mod_revision.to_string()
        {
            let detail = format!(
                "Precondition failed: ResourceVersion in precondition: {version}, ResourceVersion in object meta: {}",
                record.mod_revision
            );
            return Err(Status::conflict(names, target.name, &detail));
        }
        Ok(())
    }
}

impl DeleteOptions {
    /// Returns the warning about these options, which applies whatever the outcome of the request.
    pub(crate) fn warning(&self, resource: &Resource) -> Option<String> {
        let is_job = *resource.storage_resource() == podium_types::kind::resources::JOBS;
        (is_job && self.propagation.is_none()).then(|| ORPHANED_PODS.to_owned())
    }

    /// Parses DeleteOptions from a request body. Null means no options.
    ///
    /// # Errors
    /// 422 for an unknown or conflicting propagation policy.
    pub fn from_object(object: &Value) -> Result<Self, Status> {
        let text = |path: &[&str]| object::str_at(object, path).map(str::to_owned);
        let policy = text(&["propagationPolicy"]);
        let orphan = object::at(object, &["orphanDependents"]).as_bool();
        let refuse = |reason: &str, message: &str| {
            let subject = "DeleteOptions.meta.k8s.io \"\"";
            Err(Status::invalid_field(subject, "propagationPolicy", reason, message))
        };
        let propagation = match (policy.as_deref(), orphan) {
            (Some(_), Some(_)) => {
                return refuse(
                    "FieldValueInvalid",
                    "Invalid value: \"orphanDependents and deletionPropagation cannot be both set\": may not be set together",
                );
            }
            (None, None) => None,
            (None, Some(true)) | (Some("Orphan"), None) => Some(Propagation::Orphan),
            (None, Some(false)) | (Some("Background"), None) => Some(Propagation::Background),
            (Some("Foreground"), None) => Some(Propagation::Foreground),
            (Some(other), None) => {
                let message = format!(
                    "Unsupported value: {other:?}: supported values: \"Foreground\", \"Background\", \"Orphan\", \"nil\""
                );
                return refuse("FieldValueNotSupported", &message);
            }
        };
        let dry_run = object::list_at(object, &["dryRun"]).iter().any(|value| value == "All");
        Ok(Self {
            dry_run,
            grace_period_seconds: object::i64_at(object, &["gracePeriodSeconds"]),
            uid: text(&["preconditions", "uid"]),
            resource_version: text(&["preconditions", "resourceVersion"]),
            propagation,
            trash_entry: None,
        })
    }
}

/// Returns true if a terminating object can be removed.
pub(super) fn is_finished(resource: &Resource, object: &Value) -> bool {
    object::deletion_timestamp(object).is_some()
        && object::deletion_grace_period_seconds(object).unwrap_or_default() == 0
        && !has_finalizers(resource, object)
}

/// Returns true if finalizers block removal.
fn has_finalizers(resource: &Resource, object: &Value) -> bool {
    let emptying = resource.definition.deletion == Deletion::Namespace
        && !object::list_at(object, &["spec", "finalizers"]).is_empty();
    emptying || object::finalizers(object).next().is_some()
}

/// Decides whether a delete request removes the object, marks it as terminating, or changes nothing.
fn plan_deletion(
    resource: &Resource,
    stored: &Value,
    options: &DeleteOptions,
    now: jiff::Timestamp,
) -> Step {
    let mut object = stored.clone();
    let orphans_by_default = resource.definition.deletion == Deletion::Orphaning
        && object::finalizers(stored).all(|finalizer| finalizer != FOREGROUND);
    // As in Kubernetes, the garbage collector's finalizers do not apply to Events.
    if *resource.storage_resource() != podium_types::kind::resources::EVENTS {
        set_propagation_finalizer(
            &mut object,
            options.propagation.or(orphans_by_default.then_some(Propagation::Orphan)),
        );
    }
    // A CRD gets a finalizer that keeps it until its custom resources are gone.
    if resource.definition.deletion == Deletion::Definition
        && object::deletion_timestamp(stored).is_none()
    {
        object::add_finalizer(&mut object, naming::FINALIZER);
    }
    let is_blocked = has_finalizers(resource, &object);
    let grace = grace_seconds(resource, &object, options);
    match object::deletion_timestamp(stored) {
        Some(deadline) => {
            let current_grace = object::deletion_grace_period_seconds(stored).unwrap_or_default();
            // A repeated request can only shorten the grace period.
            let is_shortened = options.grace_period_seconds.is_some() && grace < current_grace;
            let remaining_grace = if is_shortened { grace } else { current_grace };
            if remaining_grace == 0 && !is_blocked {
                Step::Remove
            } else if is_shortened {
                let start = requested_at(stored, deadline, current_grace).unwrap_or(now);
                set_deletion_deadline(&mut object, start, grace);
                Step::Mark(object)
            } else {
                Step::Nothing
            }
        }
        None if grace == 0 && !is_blocked => Step::Remove,
        None => {
            advance_generation(&mut object);
            if resource.definition.deletion == Deletion::Namespace {
                object::child_mut(object::ensure_map(&mut object), "status")
                    .insert("phase".to_owned(), json!("Terminating"));
            }
            set_deletion_deadline(&mut object, now, grace);
            if matches!(resource.definition.deletion, Deletion::Namespace | Deletion::Definition) {
                object::set_metadata(&mut object, "deletionGracePeriodSeconds", None);
            }
            Step::Mark(object)
        }
    }
}

fn advance_generation(object: &mut Value) {
    let generation = object::generation(object);
    if generation > 0 {
        object::set_metadata(object, "generation", Some(json!(generation.saturating_add(1))));
    }
}

fn mark_removed(pod: &mut Value, now: jiff::Timestamp) {
    if object::deletion_timestamp(pod).is_none() {
        advance_generation(pod);
        set_deletion_deadline(pod, now, 0);
    }
}

/// Sets the finalizer for the propagation policy.
fn set_propagation_finalizer(object: &mut Value, propagation: Option<Propagation>) {
    let Some(propagation) = propagation else { return };
    if object::deletion_timestamp(object).is_some() {
        return;
    }
    for (policy, finalizer) in
        [(Propagation::Orphan, ORPHAN), (Propagation::Foreground, FOREGROUND)]
    {
        if propagation == policy {
            object::add_finalizer(object, finalizer);
        } else {
            object::remove_finalizer(object, finalizer);
        }
    }
}

/// Returns the grace period. It is non-zero only for a scheduled pod that has not terminated.
fn grace_seconds(resource: &Resource, object: &Value, options: &DeleteOptions) -> i64 {
    if resource.definition.deletion != Deletion::Grace {
        return 0;
    }
    let is_unscheduled =
        object::str_at(object, &["spec", "nodeName"]).unwrap_or_default().is_empty();
    let phase = object::str_at(object, &["status", "phase"]);
    if is_unscheduled || matches!(phase, Some("Failed" | "Succeeded")) {
        return 0;
    }
    let from_spec = object::i64_at(object, &["spec", "terminationGracePeriodSeconds"]);
    let seconds = options.grace_period_seconds.or(from_spec).unwrap_or(DEFAULT_GRACE_SECONDS);
    if seconds < 0 { 1 } else { seconds }
}

/// Returns when the deletion was first requested: the stored deadline minus the grace period. `None` if the grace
/// period extends past the latest representable time, because the deadline is then not that sum.
fn requested_at(
    stored: &Value,
    deadline: jiff::Timestamp,
    grace_seconds: i64,
) -> Option<jiff::Timestamp> {
    let created = object::creation_timestamp(stored).unwrap_or_default();
    let fits = deadline.max(time::add_seconds(created, grace_seconds)) < time::LATEST;
    fits.then(|| time::add_seconds(deadline, grace_seconds.saturating_neg()))
}

fn set_deletion_deadline(object: &mut Value, from: jiff::Timestamp, grace_seconds: i64) {
    let deadline = time::add_seconds(from, grace_seconds);
    object::set_metadata(object, "deletionTimestamp", Some(json!(time::print_time(deadline))));
    object::set_metadata(object, "deletionGracePeriodSeconds", Some(json!(grace_seconds)));
}

#[cfg(test)]
mod tests;
