//! ResourceQuota admission and accounting. `status.used` is exact at every revision, because each write updates it in
//! the same transaction.
//!
//! Each such transaction commits only if the quota is unchanged, so concurrent writes cannot together exceed a limit.
//!
//! A new or changed quota has no usage yet. The request that wrote the quota computes the usage immediately; failing
//! that, the next write in the namespace does. No write in between goes uncounted: writing such a quota also rewrites
//! the Namespace, and every write that changes usage commits only if the Namespace is unchanged. A write that did not
//! see the quota is therefore retried.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex as StdMutex};

use podium_std_ext::MutexExt as _;
use podium_store::{Outcome, Record, View};
use podium_types::kinds::resources;
use podium_types::problem::WriteRejection;
use podium_types::quantity::Quantity;
use podium_types::quota;
use podium_types::requirements::{ResourceAmounts, add, amounts};
use podium_types::{GroupResource, ObjectKey, canonical, object};
use serde_json::{Value, json};
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::served_object::parse;
use super::write::ObjectChange;
use super::write::PendingWrite;
use super::{ATTEMPTS_MAX, Pipeline, Target};
use crate::planted_bugs::{self, Bug};
use crate::status::Status;

/// Per-namespace locks that serialize writes in namespaces with a ResourceQuota, which would otherwise conflict. A lock
/// is never held during admission, which may write other objects, but only while waiting for the store.
#[derive(Debug, Clone, Default)]
pub(super) struct QuotaLocks(Arc<StdMutex<HashMap<String, Arc<Mutex<()>>>>>);

/// Lock guard, held until the write completes. `None` in namespaces without quotas.
pub(super) type QuotaGuard = Option<OwnedMutexGuard<()>>;

impl QuotaLocks {
    /// Takes the namespace's lock if it has quotas.
    pub(super) async fn take(&self, state: &View, namespace: &str) -> QuotaGuard {
        if namespace.is_empty() || state.range(&quota::prefix(namespace)).next().is_none() {
            return None;
        }
        let lock = {
            let mut locks = self.0.lock_unpoisoned();
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(locks.entry(namespace.to_owned()).or_default())
        };
        Some(lock.lock_owned().await)
    }
}

/// Why a ResourceQuota rejects a write.
#[derive(Debug, thiserror::Error)]
enum QuotaError {
    #[error("{}", WriteRejection::QuotaUnspecified { quota, missing })]
    Unspecified { quota: String, missing: String },
    #[error("{}", WriteRejection::QuotaExceeded { quota, usage })]
    Exceeded { quota: String, usage: String },
}

/// A ResourceQuota, together with the changes that one transaction makes to its usage.
struct Quota {
    object: Value,
    used: ResourceAmounts,
    changed: bool,
}

impl Pipeline {
    /// Adds quota usage updates to a write. A transaction may change the quotas of only one namespace.
    ///
    /// # Errors
    /// 403 if usage increases beyond a limit.
    pub(super) async fn charge_quotas(
        &self,
        target: &Target<'_>,
        view: &View,
        ObjectChange { old, new }: ObjectChange<'_>,
        write: &mut PendingWrite,
    ) -> Result<(), Status> {
        let resource = target.resource.storage_resource();
        if !target.resource.namespaced() {
            return Ok(());
        }
        let namespace_key = ObjectKey::of_namespace(target.namespace).storage_key();
        let Some(namespace) = view.get(&namespace_key) else { return Ok(()) };
        let is_quota = *resource == resources::RESOURCE_QUOTAS;
        if is_quota && new.is_some_and(|quota| !is_counted(quota)) {
            // Rewriting the Namespace makes concurrent writes that have not seen this quota retry.
            write.guard_unchanged(namespace);
            write.put(namespace.key.clone(), namespace.value.clone());
        }
        if let (Some(old), Some(new)) = (old, new)
            && !quota::may_differ(resource, old, new)
        {
            return Ok(());
        }
        write.guard_unchanged(namespace);
        if write.quota_lock.is_none() {
            write.quota_lock = self.quota_locks.take(view, target.namespace).await;
        }
        let skips_guard = planted_bugs::active(Bug::QuotaWithoutGuard);
        // The quotas may have changed while this write waited for the lock, so read them again.
        let newest = if write.quota_lock.is_some() && !skips_guard {
            self.view().await?
        } else {
            view.clone()
        };
        // A ResourceQuota is not charged to itself.
        let own_key = match new.or(old) {
            Some(quota) if is_quota => Some(target.key_of(object::name(quota))),
            _ => None,
        };
        let mut changed = Vec::new();
        let prefix = quota::prefix(target.namespace);
        for record in
            newest.range(&prefix).filter(|record| own_key.as_deref() != Some(&*record.key))
        {
            let mut quota = self.read_quota(record, write, &newest);
            // Recount only once per transaction, because a recount would discard the charges that it already has.
            if quota::needs_recount(&quota.object["spec"], resource)
                && write.value(&record.key).is_none()
            {
                self.compute_status(&newest, &mut quota.object);
                quota.used = amounts(&quota.object["status"]["used"]);
            }
            quota.change(resource, old, new).map_err(|error| {
                Status::forbidden(
                    &target.resource.names,
                    new.map_or("", object::name),
                    &error.to_string(),
                )
            })?;
            if quota.changed {
                changed.push((record, quota));
            }
        }
        for (record, quota) in changed {
            if !skips_guard {
                write.guard_unchanged(record);
            }
            write.put(record.key.clone(), quota.encode());
        }
        Ok(())
    }

    /// Returns the message with which a quota would reject a new pod, once the pod that it replaces is gone.
    pub(super) fn find_quota_rejection(
        &self,
        view: &View,
        replaced: Option<&Value>,
        pod: &Value,
    ) -> Option<String> {
        let prefix = quota::prefix(object::namespace(pod));
        view.range(&prefix).find_map(|record| {
            let mut quota = self.read_quota(record, &PendingWrite::default(), view);
            let released = quota.change(&resources::PODS, replaced, None);
            released
                .and_then(|()| quota.change(&resources::PODS, None, Some(pod)))
                .err()
                .map(|error| error.to_string())
        })
    }

    /// Computes the usage of a namespace's ResourceQuotas that have none yet. If this fails, the next write in the
    /// namespace computes it.
    pub(super) async fn count_quotas(&self, namespace: &str) -> Result<(), Status> {
        for _ in 0..ATTEMPTS_MAX {
            let mut write = PendingWrite::default();
            write.quota_lock = self.quota_locks.take(&self.view().await?, namespace).await;
            let view = self.view().await?;
            for record in view.range(&quota::prefix(namespace)) {
                let quota = self.read_quota(record, &write, &view);
                // `read_quota` marks the quotas whose usage it had to compute.
                if quota.changed {
                    write.guard_unchanged(record);
                    write.put(record.key.clone(), quota.encode());
                }
            }
            if write.operations.is_empty() {
                break;
            }
            if let Outcome::Committed { .. } = self.commit(write).await? {
                break;
            }
        }
        Ok(())
    }

    /// Returns a quota including this transaction's changes, computing its usage if missing.
    fn read_quota(&self, record: &Record, write: &PendingWrite, view: &View) -> Quota {
        let written = write.value(&record.key).and_then(|value| serde_json::from_slice(value).ok());
        let mut object = written.unwrap_or_else(|| parse(record));
        let changed = !is_counted(&object);
        if changed {
            self.compute_status(view, &mut object);
        }
        let used = amounts(object::at(&object, &["status", "used"]));
        Quota { object, used, changed }
    }

    /// Computes a quota's status from all existing objects.
    fn compute_status(&self, view: &View, quota: &mut Value) {
        let spec = object::at(quota, &["spec"]);
        let limits = object::at(spec, &["hard"]);
        let hard = amounts(limits);
        let mut used: ResourceAmounts =
            hard.keys().map(|name| (name.clone(), Quantity::ZERO)).collect();
        for resource in self.resources().all_stored().filter(|resource| resource.namespaced()) {
            if quota::concerns(&hard, &resource.names) {
                let prefix = ObjectKey::prefix(&resource.names, Some(object::namespace(quota)));
                for object in view.range(&prefix).map(|record| parse(record)) {
                    add(&mut used, quota::charged(spec, &resource.names, &object));
                }
            }
        }
        let mut status = json!({"used": format_amounts(&used)});
        if !limits.is_null() {
            status["hard"] = limits.clone();
        }
        object::ensure_map(quota).insert("status".to_owned(), status);
    }
}

/// Keeps a ResourceQuota's status if its spec is unchanged, and otherwise clears it so that usage is recomputed. Limits
/// set by a status write (`is_status`) stay until the next recomputation.
pub(super) fn keep_status(new: &mut Value, old: &Value, is_status: bool) {
    let limits = object::at(new, &["status", "hard"]).clone();
    let mut status = if new["spec"] == old["spec"] { old["status"].clone() } else { json!({}) };
    if is_status && limits.is_object() && status.is_object() {
        status["hard"] = limits;
    }
    object::ensure_map(new).insert("status".to_owned(), status);
}

fn is_counted(quota: &Value) -> bool {
    let status = object::at(quota, &["status"]);
    let limits = object::at(quota, &["spec", "hard"]);
    !object::at(status, &["used"]).is_null()
        && (limits.is_null() || object::at(status, &["hard"]) == limits)
}

impl Quota {
    fn encode(mut self) -> Vec<u8> {
        self.object["status"]["used"] = format_amounts(&self.used);
        canonical::encode(&self.object)
    }

    /// Updates quota usage for the creation, update or deletion of an object.
    fn change(
        &mut self,
        resource: &GroupResource,
        old: Option<&Value>,
        new: Option<&Value>,
    ) -> Result<(), QuotaError> {
        let spec = object::at(&self.object, &["spec"]);
        let charge_for = |object| quota::charged(spec, resource, object);
        let old_charge = old.map(charge_for).unwrap_or_default();
        let new_charge = new.map(charge_for).unwrap_or_default();

        let name = object::name(&self.object);
        let hard = amounts(object::at(spec, &["hard"]));
        let is_in_scope = |pod| quota::is_in_scope(spec, resource, pod);
        let enters_scope = new.is_some_and(is_in_scope) && !old.is_some_and(is_in_scope);
        if enters_scope
            && *resource == resources::PODS
            && let Some(pod) = new
            && let Some(missing) = quota::unspecified(&hard, object::at(pod, &["spec"]))
        {
            return Err(QuotaError::Unspecified { quota: name.to_owned(), missing });
        }
        if old_charge == new_charge {
            return Ok(());
        }
        // The increases that take a resource beyond its limit.
        let mut exceeding = ResourceAmounts::new();
        let used_before = self.used.clone();
        for name in old_charge.keys().chain(new_charge.keys()) {
            let amount_in =
                |amounts: &ResourceAmounts| amounts.get(name).copied().unwrap_or_default();
            let old_amount = amount_in(&old_charge);
            let new_amount = amount_in(&new_charge);
            let total = amount_in(&used_before) + new_amount - old_amount;
            self.used.insert(name.clone(), total.max(Quantity::ZERO));
            if new_amount > old_amount && total > amount_in(&hard) {
                exceeding.insert(name.clone(), new_amount - old_amount);
            }
        }
        // A status update that raises usage reports a size that was admitted earlier and that the pod already has.
        let changes_spec = old.zip(new).is_none_or(|(old, new)| old["spec"] != new["spec"]);
        if !exceeding.is_empty() && changes_spec {
            let usage = describe_excess(&exceeding, &used_before, &hard);
            return Err(QuotaError::Exceeded { quota: name.to_owned(), usage });
        }
        self.changed = true;
        Ok(())
    }
}

fn format_amounts(amounts: &ResourceAmounts) -> Value {
    let entries = amounts.iter().map(|(name, amount)| (name.clone(), amount.to_string()));
    json!(entries.collect::<BTreeMap<_, _>>())
}

/// Lists the requested, used and limited amounts of the resources in `requested`.
fn describe_excess(
    requested: &ResourceAmounts,
    used: &ResourceAmounts,
    hard: &ResourceAmounts,
) -> String {
    let list = |amounts: &ResourceAmounts| {
        quota::list(&requested.keys().map(|name| (name.clone(), amounts[name])).collect())
    };
    format!("requested: {}, used: {}, limited: {}", list(requested), list(used), list(hard))
}
