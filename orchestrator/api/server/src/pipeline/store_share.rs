//! Keeps one namespace from filling the store: a namespace that holds more than half of the quota cannot use its last
//! eighth.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use podium_std_ext::MutexExt as _;
use podium_store::View;
use podium_types::ObjectKey;

use super::store_capacity::{self, Growth};
use super::{Pipeline, Target};
use crate::authentication::{MASTERS, User};
use crate::status::Status;

/// The namespace with the most data. It is cached, because finding it reads every key.
#[derive(Debug, Clone, Default)]
pub(super) struct LargestNamespace(Arc<Mutex<Usage>>);

#[derive(Debug, Default)]
struct Usage {
    namespace: String,
    bytes: u64,
    /// The store's size and revision at the time of counting.
    store_bytes: u64,
    revision: u64,
}

impl LargestNamespace {
    fn holds_majority(&self, view: &View, quota: u64, namespace: &str) -> bool {
        let mut usage = self.0.lock_unpoisoned();
        let is_outdated = usage.store_bytes.abs_diff(view.bytes() as u64) > quota / 64
            || usage.revision.abs_diff(view.revision().0) > view.len() as u64 / 64;
        if is_outdated {
            *usage = find_largest(view);
        }
        usage.namespace == namespace && usage.bytes > quota / 2
    }
}

fn find_largest(view: &View) -> Usage {
    let mut totals = BTreeMap::<String, u64>::new();
    for record in view.range("") {
        if let Some(key) = ObjectKey::parse(&record.key).filter(|key| !key.namespace.is_empty()) {
            let total = totals.entry(key.namespace).or_default();
            *total = total.saturating_add(record.value.len() as u64);
        }
    }
    let (namespace, bytes) = totals.into_iter().max_by_key(|(_, bytes)| *bytes).unwrap_or_default();
    Usage { namespace, bytes, store_bytes: view.bytes() as u64, revision: view.revision().0 }
}

impl Pipeline {
    /// Returns the maximum store size after a write, as [`store_capacity::limit`] does.
    ///
    /// # Errors
    /// The write's namespace has used up its share. Administrators and status reports are exempt.
    pub(super) fn find_store_limit(
        &self,
        view: &View,
        user: &User,
        target: &Target<'_>,
        growth: Growth,
    ) -> Result<Option<u64>, Status> {
        let quota = self.store_quota();
        let limit = store_capacity::limit(quota, user, target.resource.storage_resource(), growth);
        // Only writes whose size users control have a limit in this range. The others are not subject to the share.
        let user_limits = quota..=quota.saturating_add(quota / 16);
        let Some(store_limit) = limit else { return Ok(None) };
        if !user_limits.contains(&store_limit) || user.is_in_group(MASTERS) {
            return Ok(limit);
        }
        let share_limit = store_limit.saturating_sub(quota / 8);
        // Measuring the live bytes scans the trash, so check the total first.
        let is_nearly_full =
            view.bytes() as u64 > share_limit && Self::measure_live_bytes(view) > share_limit;
        if is_nearly_full && self.largest_namespace.holds_majority(view, quota, target.namespace) {
            podium_limits::sizing::STORE_BYTES.report();
            return Err(Status::namespace_full(target.namespace, quota));
        }
        Ok(limit)
    }
}
