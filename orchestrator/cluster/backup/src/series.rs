//! Sorts the backups of a bucket into one series per cluster. Does no I/O.
//!
//! A rebuilt cluster may continue in its predecessor's bucket, with lower store revisions. Revisions therefore order
//! only the backups of one cluster. Backups up to 0.4.0 do not name their cluster, so their times and revisions decide.

use std::collections::BTreeMap;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use crate::format::{ClusterIdentity, Provenance, Trigger, revision_of};

/// A backup in a bucket or file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedBackup {
    pub name: String,
    /// `None` for a backup of a release up to 0.4.0, or one whose root is unreadable.
    pub provenance: Option<Provenance>,
}

/// The backups of one cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Series {
    /// `None` if no backup names it.
    pub cluster: Option<ClusterIdentity>,
    /// The name of the backup with the highest revision.
    pub latest: String,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SeriesKey<'a> {
    Cluster(&'a ClusterIdentity),
    /// The number of times that the revisions have started again.
    Unnamed(usize),
}

impl ListedBackup {
    /// A backup without a recorded trigger counts as scheduled.
    #[must_use]
    pub fn trigger(&self) -> Trigger {
        self.provenance.as_ref().map_or(Trigger::Scheduled, |provenance| provenance.trigger)
    }

    /// Whether this cluster took the backup. One that names no cluster counts unless it is older than this one.
    #[must_use]
    pub fn is_from(&self, cluster: &ClusterIdentity) -> bool {
        match self.cluster() {
            Some(recorded) => recorded == cluster,
            None => self.time().is_some_and(|time| time.as_second() >= cluster.created),
        }
    }

    pub(crate) fn time(&self) -> Option<Timestamp> {
        let time: DateTime = self.name.split_once("Z-")?.0.parse().ok()?;
        TimeZone::UTC.to_timestamp(time).ok()
    }

    fn cluster(&self) -> Option<&ClusterIdentity> {
        self.provenance.as_ref().map(|provenance| &provenance.cluster)
    }

    fn revision(&self) -> Option<u64> {
        revision_of(&self.name)
    }
}

/// Lists the series, ordered by the time of their latest backups. `current` is the cluster that asks, if any.
#[must_use]
pub fn list(backups: &[ListedBackup], current: Option<&ClusterIdentity>) -> Vec<Series> {
    let mut by_time: Vec<&ListedBackup> = backups.iter().collect();
    by_time.sort_by_cached_key(|backup| (backup.time(), backup.revision()));
    let mut clusters: Vec<_> =
        backups.iter().filter_map(ListedBackup::cluster).chain(current).collect();
    clusters.sort_by_key(|cluster| cluster.created);
    clusters.dedup();
    let mut latest = BTreeMap::<SeriesKey<'_>, &ListedBackup>::new();
    let mut restarts = 0;
    for backup in by_time {
        let goes_back = |key: SeriesKey<'_>| {
            latest.get(&key).is_some_and(|earlier| earlier.revision() > backup.revision())
        };
        let candidate = clusters.iter().copied().rfind(|cluster| backup.is_from(cluster));
        // A cluster's revisions never go back, but its clock may.
        let cluster = candidate.filter(|cluster| {
            backup.provenance.is_some()
                || Some(*cluster) == current
                || !goes_back(SeriesKey::Cluster(cluster))
        });
        if cluster.is_none() && goes_back(SeriesKey::Unnamed(restarts)) {
            restarts += 1;
        }
        let key = cluster.map_or(SeriesKey::Unnamed(restarts), SeriesKey::Cluster);
        if !goes_back(key) {
            latest.insert(key, backup);
        }
    }
    let mut latest: Vec<_> = latest.into_iter().collect();
    latest.sort_by_key(|(_, backup)| (backup.time(), backup.revision()));
    let describe = |(key, backup): (SeriesKey<'_>, &ListedBackup)| {
        let cluster = match key {
            SeriesKey::Cluster(cluster) => Some(cluster.clone()),
            SeriesKey::Unnamed(_) => None,
        };
        Series { cluster, latest: backup.name.clone() }
    };
    latest.into_iter().map(describe).collect()
}

/// Chooses the series for a restore that names no backup: that of the `current` cluster, or else the only one. Returns
/// `None` if the user must choose.
#[must_use]
pub fn choose<'a>(series: &'a [Series], current: Option<&ClusterIdentity>) -> Option<&'a Series> {
    if let [only] = series {
        return Some(only);
    }
    let current = current?;
    series.iter().find(|series| series.cluster.as_ref() == Some(current))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A cluster that was created at the start of this day of January 2027.
    fn cluster(day: i8) -> ClusterIdentity {
        let start = jiff::civil::date(2027, 1, day).to_zoned(TimeZone::UTC).unwrap();
        ClusterIdentity { uid: format!("uid-{day}"), created: start.timestamp().as_second() }
    }

    /// Each backup is given by its day, its revision and the day of its cluster, which is 0 for a backup of 0.4.0.
    fn build(backups: &[(i8, u64, i8)]) -> Vec<ListedBackup> {
        let build_one = |&(day, revision, cluster_day): &(i8, u64, i8)| ListedBackup {
            name: format!("202701{day:02}T030000Z-{revision}"),
            provenance: (cluster_day > 0)
                .then(|| Provenance { cluster: cluster(cluster_day), trigger: Trigger::Scheduled }),
        };
        backups.iter().map(build_one).collect()
    }

    fn choose_revision(backups: &[(i8, u64, i8)], current: Option<i8>) -> Option<u64> {
        let current = current.map(cluster);
        let series = list(&build(backups), current.as_ref());
        revision_of(&choose(&series, current.as_ref())?.latest)
    }

    #[test]
    fn rebuilt_cluster_gets_its_own_latest_backup_whichever_release_wrote_them() {
        for (old, new) in [(1, 10), (0, 10), (1, 0), (0, 0)] {
            let backups = [(2, 900, old), (3, 950, old), (11, 20, new), (12, 30, new)];
            assert_eq!(choose_revision(&backups, Some(10)), Some(30), "{backups:?}");
            assert_eq!(choose_revision(&backups, None), None, "{backups:?}");
            assert_eq!(choose_revision(&backups, Some(20)), None, "{backups:?}");
            let series = list(&build(&backups), None);
            let revisions: Vec<_> = series.iter().map(|it| revision_of(&it.latest)).collect();
            assert_eq!(revisions, [Some(950), Some(30)]);
        }
    }

    #[test]
    fn two_clusters_stay_apart_after_the_revisions_have_caught_up() {
        let backups = [(2, 900, 1), (11, 1000, 10)];
        assert_eq!(choose_revision(&backups, None), None);
        assert_eq!(choose_revision(&backups, Some(1)), Some(900));
    }

    #[test]
    fn upgrade_rollback_and_wrong_clock_make_no_second_series() {
        let upgraded = [(5, 10, 0), (6, 20, 4), (7, 40, 0)];
        let wrong_clock = [(5, 10, 4), (25, 20, 4), (1, 40, 4)];
        for current in [None, Some(4), Some(20)] {
            assert_eq!(choose_revision(&upgraded, current), Some(40));
            assert_eq!(choose_revision(&wrong_clock, current), Some(40));
        }
    }
}
