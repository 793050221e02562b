//! Applies the [pacing](super::pacing) to an upgrade, whose status records the size of the workloads before each drain.
//!
//! A new request or a failure forgets the records, so that a rollback does not wait for pods that the new image broke.

use std::collections::BTreeMap;
use std::time::Duration;

use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;
use podium_types::kinds::podium::cluster_upgrade::DrainRecord;
use podium_types::{ClusterUpgrade, Now};

use super::drain::DrainState;
use super::fleet::{Cordon, Member};
use super::pacing::{self, Pace};
use super::planner::Decision;
use super::progress;
use crate::cache::Cache;
use crate::pod::{Pod, elapsed};

/// Pods that become ready on other machines do not trigger the controller.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct DrainRecords<'a> {
    cache: &'a Cache,
    members: &'a [Member<'a>],
    now: Now,
    records: BTreeMap<String, DrainRecord>,
    /// What the workloads of each machine that is back still lack.
    waits: BTreeMap<String, String>,
    had_failed: bool,
    skips_waits: bool,
}

impl<'a> DrainRecords<'a> {
    /// Reads the records, notes which drains have ended, and drops those whose workloads have recovered.
    pub(super) fn read(
        cache: &'a Cache,
        members: &'a [Member<'a>],
        upgrade: &ClusterUpgrade,
        now: Now,
    ) -> Self {
        let status = upgrade.status.clone().unwrap_or_default();
        let had_failed = status.failed.is_some();
        let mut drains = Self {
            cache,
            members,
            now,
            records: BTreeMap::new(),
            waits: BTreeMap::new(),
            had_failed,
            skips_waits: pacing::skips_waits(&upgrade.metadata),
        };
        if Some(status.observed_generation) != upgrade.metadata.generation {
            return drains;
        }
        for (name, mut record) in status.drains {
            let Some(member) = drains.find_member(&name) else { continue };
            if member.cordon == Cordon::ByUpgrade || member.is_booting() {
                record.ended_at = None;
            } else {
                record.ended_at.get_or_insert(Time(now.wall));
                let Some(wait) = drains.build_pace(&name, &record).find_wait() else { continue };
                drains.waits.insert(name.clone(), wait);
            }
            drains.records.insert(name, record);
        }
        drains
    }

    /// Holds a machine's drain back while the workloads of an earlier one recover, and paces its evictions.
    pub(super) fn restrict(&self, node: &str, state: &mut DrainState) {
        let has_begun = self.records.contains_key(node);
        if !has_begun && let Some(wait) = self.waits.values().next() {
            state.remaining_count += 1;
            state.obstacles.push(wait.clone());
            state.evictable.clear();
            return;
        }
        let unrecorded = DrainRecord::default();
        let pace = self.build_pace(node, self.records.get(node).unwrap_or(&unrecorded));
        let (evictable, wait) = pace.select_evictions(std::mem::take(&mut state.evictable));
        state.evictable = evictable;
        state.obstacles.extend(wait);
    }

    /// Writes the records into the new status, with one for each machine that the decision begins to disrupt.
    pub(super) fn update(mut self, decision: &mut Decision) {
        let has_just_failed = decision.status.failed.is_some() && !self.had_failed;
        if has_just_failed || !progress::is_true(&decision.status, progress::PROGRESSING) {
            decision.status.drains.clear();
            return;
        }
        let evicted = decision.evict.iter().filter_map(|(key, _)| self.cache.get::<Pod>(key));
        let booted = decision.orders.iter().filter(|(_, order)| order.boot);
        let disrupted = (decision.cordon.iter().map(String::as_str))
            .chain(evicted.map(|pod| &*pod.node))
            .chain(booted.map(|(name, _)| name.as_str()));
        for name in disrupted {
            self.records.entry(name.to_owned()).or_insert_with(|| DrainRecord {
                ready_pods: pacing::measure(self.cache, name),
                started_at: Some(Time(self.now.wall)),
                ended_at: None,
            });
        }
        self.records.retain(|_, record| !record.ready_pods.is_empty());
        let is_paced =
            |name: &String| self.find_member(name).is_some_and(|member| !member.is_booting());
        if self.records.keys().any(is_paced) {
            decision.wake = decision.wake.into_iter().chain([RECHECK_INTERVAL]).min();
        }
        decision.status.drains = self.records;
    }

    fn build_pace<'r>(&'r self, node: &str, record: &'r DrainRecord) -> Pace<'r> {
        let since = record.ended_at.as_ref().or(record.started_at.as_ref());
        Pace {
            cache: self.cache,
            baseline: &record.ready_pods,
            is_skipped: self.skips_waits,
            waited: since.map(|since| elapsed(since.0, self.now)).unwrap_or_default(),
            is_cordoned: self.find_member(node).is_some_and(|member| member.cordon != Cordon::No),
        }
    }

    fn find_member(&self, name: &str) -> Option<&'a Member<'a>> {
        self.members.iter().find(|member| member.name == name)
    }
}
