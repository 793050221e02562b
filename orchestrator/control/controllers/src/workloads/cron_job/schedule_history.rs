//! Records which of a CronJob's scheduled times have already run. Every time up to `status.lastScheduleTime` counts as
//! run, except for time ranges (gaps) that are listed in an annotation.
//!
//! Gaps handle clock errors. If the clock briefly jumps a year ahead, `lastScheduleTime` ends up in the future. The
//! skipped year is recorded as a gap, so the CronJob resumes once the clock is corrected. If a gap is dropped from the
//! annotation, its times count as run, so no time runs twice.

use jiff::Timestamp;
use podium_types::Step;
use podium_types::k8s::api::batch::v1::{CronJob, CronJobStatus};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;
use podium_types::kinds::batch::cron_job::Schedule;
use podium_types::time::{add_seconds, parse_time, print_time};
use serde_json::json;

use crate::object::Object;
use crate::workload::status;

/// The annotation that lists the time intervals in which no Job has run, as `FROM/TO,FROM/TO`.
const GAPS: &str = "podium.dev/not-run-between";
/// Annotation with the start of the history, set if the clock has read earlier than the CronJob's creation time.
const SINCE: &str = "podium.dev/scheduled-since";
/// Annotation with the last missed schedule time, so that each miss is reported once.
const MISSED: &str = "podium.dev/last-missed";
/// Maximum number of gaps (outages, suspensions or clock jumps). The earliest recorded is discarded first.
const MAX_GAPS: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ScheduleHistory {
    created: Timestamp,
    since: Option<Timestamp>,
    last: Option<Timestamp>,
    gaps: Vec<(Timestamp, Timestamp)>,
    missed: Option<Timestamp>,
}

impl ScheduleHistory {
    /// Reads the history from a CronJob's status and annotations. A malformed gap is dropped, so its times count as
    /// run.
    pub(super) fn from_cron_job(cron: &CronJob) -> Self {
        let annotation = |key| cron.metadata.annotations.as_ref()?.get(key);
        let gaps =
            annotation(GAPS).into_iter().flat_map(|text| text.split(',')).filter_map(|gap| {
                let (from, to) = gap.split_once('/')?;
                parse_time(from).zip(parse_time(to))
            });
        let last = cron.status.as_ref().and_then(|status| status.last_schedule_time.as_ref());
        Self {
            created: cron
                .metadata
                .creation_timestamp
                .as_ref()
                .map(|time| time.0)
                .unwrap_or_default(),
            last: last.map(|time| time.0),
            gaps: gaps.take(MAX_GAPS).collect(),
            since: annotation(SINCE).and_then(|text| parse_time(text)),
            missed: annotation(MISSED).and_then(|text| parse_time(text)),
        }
    }

    pub(super) fn has_run(&self, time: Timestamp) -> bool {
        time <= self.last.unwrap_or(self.created) && self.gap_around(time).is_none()
    }

    /// The scheduled time to run now, if any. A time in a recorded gap is run only while the clock is inside that gap.
    pub(super) fn due(&self, schedule: &Schedule, now: Timestamp) -> Option<Timestamp> {
        let time = schedule.latest(now)?;
        let is_behind = self.gap_around(time).is_some_and(|index| self.gaps[index].1 <= now);
        (!self.has_run(time) && !is_behind).then_some(time)
    }

    /// Marks a scheduled time as run. This splits the gap around it, or opens one after the previous run. Gaps that
    /// contain no scheduled time are dropped.
    pub(super) fn record_run(&mut self, time: Timestamp, schedule: &Schedule) {
        let last = self.last.unwrap_or(self.created);
        let mut new_gaps = Vec::new();
        while let Some(index) = self.gap_around(time) {
            let (from, to) = self.gaps.remove(index);
            new_gaps = vec![(from, time), (time, to)];
        }
        if time > last {
            new_gaps = vec![(last, time)];
            self.last = Some(time);
        }
        new_gaps.retain(|(from, to)| schedule.next(*from).is_some_and(|next| next < *to));
        self.add_gaps(new_gaps);
    }

    /// Extends the history backwards, so that a CronJob with a creation time in the future does not wait until that
    /// time.
    pub(super) fn handle_future_creation_time(&mut self, schedule: &Schedule, now: Timestamp) {
        let since = self.since.unwrap_or(self.created);
        let Some(first) = schedule.next(now).filter(|first| *first <= since) else { return };
        self.since = Some(add_seconds(first, -1));
        self.add_gaps(vec![(add_seconds(first, -1), add_seconds(since, 1))]);
    }

    fn add_gaps(&mut self, gaps: Vec<(Timestamp, Timestamp)>) {
        self.gaps.extend(gaps);
        self.gaps.drain(..self.gaps.len().saturating_sub(MAX_GAPS));
    }

    /// Records a missed time, so that it is reported only once.
    pub(super) fn record_missed(&mut self, time: Timestamp) {
        self.missed = Some(time);
    }

    /// Whether this time is already recorded as missed.
    pub(super) fn is_recorded_as_missed(&self, time: Timestamp) -> bool {
        self.missed == Some(time)
    }

    /// Returns a single step that writes the history and this status, if either has changed.
    pub(super) fn write(
        &self,
        object: &Object,
        cron: &CronJob,
        status: CronJobStatus,
    ) -> Option<Step> {
        let before = cron.status.clone().unwrap_or_default();
        let after = CronJobStatus { last_schedule_time: self.last.map(Time), ..status };
        if before == after && *self == Self::from_cron_job(cron) {
            return None;
        }
        let gaps = self.gaps.iter().map(|(from, to)| [*from, *to].map(print_time).join("/"));
        let gaps = Some(gaps.collect::<Vec<_>>().join(",")).filter(|text| !text.is_empty());
        let annotations = json!({GAPS: gaps, SINCE: self.since.map(print_time), MISSED: self.missed.map(print_time)});
        Some(status::write_with_annotations(
            object,
            &json!(before),
            json!(after),
            Some(annotations),
        ))
    }

    fn gap_around(&self, time: Timestamp) -> Option<usize> {
        self.gaps.iter().position(|(from, to)| *from < time && time < *to)
    }
}
