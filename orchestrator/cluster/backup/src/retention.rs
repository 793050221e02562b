//! Decides which backups to retain. Does no I/O.
//!
//! A tier retains the last backup of each of its most recent periods. As in restic, only periods that have a backup
//! count, so a time without backups deletes none.

use std::collections::BTreeSet;

use jiff::Timestamp;
use jiff::civil::{Date, DateTime};
use jiff::tz::TimeZone;
use podium_types::kinds::batch::cron_job::named_zone;
use podium_types::kinds::podium::backup_plan::BackupPlanSpec;
use podium_types::time::parse_period;

/// Identifies the day, week or month of a date.
type PeriodOf = fn(Date) -> (i16, i16);

#[derive(Clone, Copy)]
pub struct Retention<'a> {
    pub spec: &'a BackupPlanSpec,
    pub now: Timestamp,
    /// When the cluster was created. A restored cluster has the time of the original.
    pub cluster_created_at: Timestamp,
}

impl Retention<'_> {
    /// Whether another cluster took this backup. A cluster that was rebuilt from its manifests must not expire its
    /// predecessor's data.
    #[must_use]
    pub fn is_foreign(&self, name: &str) -> bool {
        parse_time(name).is_none_or(|time| time < self.cluster_created_at)
    }

    /// Selects the backups to retain. `names` is ordered oldest first. A setting or time that cannot be parsed retains
    /// more.
    #[must_use]
    pub fn select<'a>(&self, names: &'a [String]) -> BTreeSet<&'a String> {
        let spec = self.spec;
        let Some(zone) = spec.time_zone.as_deref().map_or(Some(TimeZone::UTC), named_zone) else {
            return names.iter().collect();
        };
        let (foreign, own): (Vec<&String>, Vec<&String>) =
            names.iter().partition(|name| self.is_foreign(name));
        let names = own.into_iter();
        let mut retained: BTreeSet<&String> =
            names.clone().rev().take(spec.keep.max(1)).chain(foreign).collect();
        if let Some(period) = &spec.keep_for {
            let cutoff = parse_period(period).and_then(|period| self.now.checked_sub(period).ok());
            // A backup that follows a young one is young too, even if the clock went back.
            retained.extend(names.clone().skip_while(|name| parse_time(name) < cutoff));
        }
        let tiers: [(usize, PeriodOf); 3] = [
            (spec.keep_daily, |date| (date.year(), date.day_of_year())),
            (spec.keep_weekly, |date| {
                (date.iso_week_date().year(), date.iso_week_date().week().into())
            }),
            (spec.keep_monthly, |date| (date.year(), date.month().into())),
        ];
        for (count, period_of) in tiers {
            // Retain the newest backup of each of the last `count` days, weeks or months that have one.
            let mut periods = BTreeSet::new();
            let dated = names
                .clone()
                .rev()
                .filter_map(|name| Some((name, zone.to_datetime(parse_time(name)?).date())));
            retained.extend(
                dated
                    .filter(|(_, date)| periods.insert(period_of(*date)))
                    .take(count)
                    .map(|(name, _)| name),
            );
        }
        retained
    }
}

fn parse_time(name: &str) -> Option<Timestamp> {
    let time: DateTime = name.split_once("Z-")?.0.parse().ok()?;
    TimeZone::UTC.to_timestamp(time).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn select(spec: Value, now: &str, names: &[String]) -> Vec<String> {
        let retention = Retention {
            spec: &serde_json::from_value(spec).unwrap(),
            cluster_created_at: Timestamp::MIN,
            now: now.parse().unwrap(),
        };
        retention.select(names).into_iter().cloned().collect()
    }

    #[test]
    fn nightly_pruning_builds_up_the_tiers_and_a_pause_deletes_nothing() {
        let spec = json!({"keep": 1, "keepDaily": 3, "keepWeekly": 3, "keepMonthly": 4});
        let mut names = Vec::new();
        for (revision, date) in
            jiff::civil::date(2026, 1, 1).series(jiff::Span::new().days(1)).take(372).enumerate()
        {
            names.push(format!("{}T030000Z-{revision}", date.strftime("%Y%m%d")));
            names = select(spec.clone(), "2040-01-01T00:00:00Z", &names);
        }
        let days: Vec<&str> = names.iter().map(|name| &name[4..8]).collect();
        assert_eq!(days, ["1031", "1130", "1227", "1231", "0103", "0105", "0106", "0107"]);
    }

    #[test]
    fn backups_from_before_the_cluster_existed_are_retained_and_not_counted() {
        let names =
            ["20270103T030000Z-1", "20270104T030000Z-2", "20270101T030000Z-3"].map(String::from);
        let founded = "2027-01-02T00:00:00Z".parse().unwrap();
        assert_eq!(
            Retention {
                spec: &BackupPlanSpec::default(),
                now: founded,
                cluster_created_at: founded
            }
            .select(&names),
            [&names[1], &names[2]].into()
        );
    }

    #[test]
    fn days_follow_the_time_zone() {
        let names = ["20270101T220000Z-1", "20270101T233000Z-2"].map(String::from);
        let count = |zone| {
            select(json!({"keepDaily": 2, "timeZone": zone}), "2027-01-02T00:00:00Z", &names).len()
        };
        assert_eq!(["UTC", "Europe/Berlin"].map(count), [1, 2]);
    }

    #[test]
    fn young_backups_are_retained_despite_a_clock_that_went_back() {
        let names = [
            "20270101T030000Z-1",
            "20270102T030000Z-2",
            "19700101T000000Z-3",
            "20270104T030000Z-4",
        ]
        .map(String::from);
        let count = |now| select(json!({"keepFor": "3d"}), now, &names).len();
        assert_eq!(
            ["2027-01-05T03:00:00Z", "2027-01-05T03:00:01Z", "2028-01-01T00:00:00Z"].map(count),
            [3, 1, 1]
        );
    }
}
