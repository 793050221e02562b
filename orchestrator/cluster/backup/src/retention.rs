//! Decides which backups to retain. Does no I/O.
//!
//! A tier retains the last backup of each of its most recent periods. As in restic, only periods that have a backup
//! count, so a time without backups deletes none.
//!
//! Only scheduled backups displace scheduled ones, and only manual backups displace manual ones. The others, such as
//! those after an edit of the plan, displace neither, and are displaced by scheduled backups and by each other.

use std::collections::BTreeSet;

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use podium_types::kinds::batch::cron_job::named_zone;
use podium_types::kinds::podium::backup_plan::BackupPlanSpec;
use podium_types::time::parse_period;

use crate::format::{ClusterIdentity, Trigger};
use crate::series::ListedBackup;

/// Identifies the day, week or month of a date.
type PeriodOf = fn(Date) -> (i16, i16);

#[derive(Clone, Copy)]
pub struct Retention<'a> {
    pub spec: &'a BackupPlanSpec,
    pub now: Timestamp,
    /// Only this cluster's backups expire. One that was rebuilt from its manifests must not expire its predecessor's
    /// data.
    pub cluster: &'a ClusterIdentity,
    pub scope: Expiry,
}

/// The backups that a prune may expire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expiry {
    None,
    Manual,
    All,
}

impl Retention<'_> {
    /// Selects the names of the backups to retain. `backups` is ordered by revision. A setting or time that cannot be
    /// parsed retains more.
    #[must_use]
    pub fn select<'a>(&self, backups: &'a [ListedBackup]) -> BTreeSet<&'a String> {
        let (own, mut retained): (Vec<_>, Vec<_>) =
            backups.iter().partition(|backup| backup.is_from(self.cluster));
        let (manual, automatic): (Vec<_>, Vec<_>) =
            own.into_iter().partition(|backup| backup.trigger() == Trigger::Manual);
        // A new plan's first backup stands in for the schedule. As the oldest, it displaces none.
        let scheduled: Vec<_> = automatic
            .iter()
            .enumerate()
            .filter(|(index, backup)| *index == 0 || backup.trigger() == Trigger::Scheduled)
            .map(|(_, backup)| *backup)
            .collect();
        for (group, may_expire) in [
            (manual, self.scope != Expiry::None),
            (scheduled, self.scope == Expiry::All),
            (automatic, self.scope == Expiry::All),
        ] {
            retained.extend(if may_expire { self.select_among(&group) } else { group });
        }
        retained.into_iter().map(|backup| &backup.name).collect()
    }

    /// Applies the plan's fields to one group of backups. The result may have duplicates.
    fn select_among<'a>(&self, group: &[&'a ListedBackup]) -> Vec<&'a ListedBackup> {
        let spec = self.spec;
        let Some(zone) = spec.time_zone.as_deref().map_or(Some(TimeZone::UTC), named_zone) else {
            return group.to_vec();
        };
        let backups = group.iter().copied();
        let mut retained: Vec<_> = backups.clone().rev().take(spec.keep.max(1)).collect();
        if let Some(period) = &spec.keep_for {
            let cutoff = parse_period(period).and_then(|period| self.now.checked_sub(period).ok());
            // A backup that follows a young one is young too, even if the clock went back.
            retained.extend(backups.clone().skip_while(|backup| backup.time() < cutoff));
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
            let dated = backups
                .clone()
                .rev()
                .filter_map(|backup| Some((backup, zone.to_datetime(backup.time()?).date())));
            retained.extend(
                dated
                    .filter(|(_, date)| periods.insert(period_of(*date)))
                    .take(count)
                    .map(|(backup, _)| backup),
            );
        }
        retained
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::format::Provenance;

    /// Selects among backups of 0.4.0.
    fn select(spec: Value, now: &str, names: &[String]) -> Vec<String> {
        let retention = Retention {
            spec: &serde_json::from_value(spec).unwrap(),
            cluster: &ClusterIdentity { uid: String::new(), created: i64::MIN },
            now: now.parse().unwrap(),
            scope: Expiry::All,
        };
        let backups: Vec<_> = names.iter().map(|name| list(name, None)).collect();
        retention.select(&backups).into_iter().cloned().collect()
    }

    fn list(name: &str, provenance: Option<Provenance>) -> ListedBackup {
        ListedBackup { name: name.to_owned(), provenance }
    }

    /// Applies `keep: 1` and `keepDaily: 2` to a history with one word per day and one letter per backup: `s` for
    /// scheduled, `m` for manual, `o` for other, `l` for one of 0.4.0 and `x` for another cluster's. Replaces the expired
    /// ones with `-`.
    fn prune(history: &str, scope: Expiry) -> String {
        let identify = |uid: &str| ClusterIdentity { uid: uid.to_owned(), created: 0 };
        let mut day = 1;
        let mut backups = Vec::new();
        for (index, letter) in history.chars().enumerate() {
            let (uid, trigger) = match letter {
                'm' => ("own", Trigger::Manual),
                'o' => ("own", Trigger::Other),
                'x' | ' ' => ("other", Trigger::Scheduled),
                _ => ("own", Trigger::Scheduled),
            };
            day += usize::from(letter == ' ');
            let provenance =
                (letter != 'l').then(|| Provenance { cluster: identify(uid), trigger });
            backups.push(list(&format!("202701{day:02}T03{index:02}00Z-{index}"), provenance));
        }
        let spec = &BackupPlanSpec { keep: 1, keep_daily: 2, ..BackupPlanSpec::default() };
        let retention = Retention { spec, cluster: &identify("own"), now: Timestamp::MAX, scope };
        let retained = retention.select(&backups);
        let letters = history.chars().zip(&backups);
        letters.map(|(letter, it)| if retained.contains(&it.name) { letter } else { '-' }).collect()
    }

    #[test]
    fn backups_expire_separately_by_trigger() {
        for (history, expected) in [
            ("s s sooommm", "- s s--o--m"),
            ("l l looommm", "- l l--o--m"),
            ("smo s s", "-m- s s"),
            ("s so mo mo mo", "s s- -- mo mo"),
            ("oooo", "o--o"),
            ("o s s", "- s s"),
            ("sxx", "sxx"),
        ] {
            assert_eq!(prune(history, Expiry::All), expected);
        }
    }

    #[test]
    fn scope_limits_the_backups_that_expire() {
        assert_eq!(prune("ssoomm", Expiry::None), "ssoomm");
        assert_eq!(prune("ssoomm", Expiry::Manual), "ssoo-m");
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
        let backups = names.each_ref().map(|name| list(name, None));
        let now: Timestamp = "2027-01-02T00:00:00Z".parse().unwrap();
        let cluster = &ClusterIdentity { uid: String::new(), created: now.as_second() };
        let retention =
            Retention { spec: &BackupPlanSpec::default(), now, cluster, scope: Expiry::All };
        assert_eq!(retention.select(&backups), [&names[1], &names[2]].into());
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
