//! The choice of a backup when `--backup` names none. A bucket may have the backups of several clusters.

use std::path::Path;

use anyhow::Context as _;
use podium_backup::bucket::Bucket;
use podium_backup::format::{BackupManifest, ClusterIdentity, Trigger};
use podium_backup::series::{self, ListedBackup, Series};
use podium_backup::{BackupError, Reader};
use podium_client::exit::ExitReason;
use tokio::runtime::Runtime;

use super::source::Source;
use crate::connect::Api;
use crate::progress;

/// The use of a backup, which decides whose latest one it is.
#[derive(Debug)]
pub(super) enum Purpose {
    /// Reading changes no cluster, so it takes the newest backup of all.
    Read,
    /// A restore onto blank machines needs a single series.
    RestoreAll,
    /// A restore into this cluster prefers its own series.
    RestoreInto { cluster: ClusterIdentity, key_fingerprint: Option<String> },
}

/// What is known about a source apart from its backups.
#[derive(Clone, Copy, Default)]
pub(super) struct Location<'a> {
    pub(super) bucket: Option<&'a Bucket>,
    /// The cluster whose recovery kit names the bucket.
    pub(super) kit_cluster: Option<&'a ClusterIdentity>,
}

#[derive(Debug, PartialEq, Eq)]
struct Choice<'a> {
    name: &'a str,
    warning: Option<String>,
}

impl Purpose {
    pub(super) fn restore_into(api: &Api) -> anyhow::Result<Self> {
        let system = api.read("/api/v1/namespaces/kube-system")?;
        let cluster =
            ClusterIdentity::of(&system).context("kube-system has no creationTimestamp")?;
        // Only administrators may read it.
        let key_fingerprint = super::read_key_fingerprint(api).ok().flatten();
        Ok(Self::RestoreInto { cluster, key_fingerprint })
    }

    /// The bucket of a cluster's plan is read as that cluster's.
    pub(super) fn read_from(dir: &Path, source: &Source) -> anyhow::Result<Self> {
        if source.is_plan() {
            Self::restore_into(&source.cluster.api(dir)?)
        } else {
            Ok(Self::Read)
        }
    }

    fn cluster(&self) -> Option<&ClusterIdentity> {
        match self {
            Self::RestoreInto { cluster, .. } => Some(cluster),
            Self::Read | Self::RestoreAll => None,
        }
    }
}

/// Reads the manifest of the named backup, or of the latest one for this purpose.
pub(super) fn read_root(
    reader: Reader<'_>,
    Location { bucket, kit_cluster }: Location<'_>,
    runtime: &Runtime,
    name: Option<&str>,
    purpose: &Purpose,
) -> anyhow::Result<BackupManifest> {
    if name.is_some() {
        return match runtime.block_on(reader.root(name)) {
            Err(BackupError::Missing(_)) => Err(ExitReason::NotFound
                .because(format!("the source has no backup {}", name.unwrap_or_default()))),
            root => Ok(root?),
        };
    }
    let backups = runtime.block_on(reader.list())?;
    let series = series::list(&backups, kit_cluster.or(purpose.cluster()));
    let of_kit = series
        .iter()
        .find(|series| kit_cluster.is_some() && series.cluster.as_ref() == kit_cluster);
    let choice = match of_kit {
        Some(series) => Choice { name: &series.latest, warning: None },
        // A rebuilt cluster's plan takes its first backup before the data is back.
        None if purpose.cluster().is_some_and(|own| has_only_automatic_backups(&backups, own)) => {
            choose(&series, &Purpose::RestoreAll)?
        }
        None => choose(&series, purpose)?,
    };
    if let Some(warning) = choice.warning {
        progress::note(format!("podium: warning: {warning}"));
    }
    if let Some(bucket) = bucket {
        check_other_keys(bucket, runtime, choice.name, purpose)?;
    }
    Ok(runtime.block_on(reader.root(Some(choice.name)))?)
}

/// Whether the cluster has backups, but only because its plan was created or edited.
fn has_only_automatic_backups(backups: &[ListedBackup], cluster: &ClusterIdentity) -> bool {
    let mut own = backups.iter().filter(|backup| backup.is_from(cluster)).peekable();
    own.peek().is_some() && own.all(|backup| backup.trigger() == Trigger::Other)
}

/// A replaced key still opens its own backups, the last of which is not the latest. Fails if the cluster's present key
/// has a later one, and warns if any other key has.
fn check_other_keys(
    bucket: &Bucket,
    runtime: &Runtime,
    chosen: &str,
    purpose: &Purpose,
) -> anyhow::Result<()> {
    // The credentials may be limited to the directory of one key.
    let others = runtime.block_on(bucket.list_other_keys()).unwrap_or_default();
    let is_own = |fingerprint: &String| matches!(purpose, Purpose::RestoreInto { key_fingerprint: Some(own), .. } if own == fingerprint);
    for (name, fingerprint) in others.iter().filter(|(name, _)| name.as_str() >= chosen) {
        let fact =
            format!("the bucket has the later backup {name}, which needs the key {fingerprint}");
        if is_own(fingerprint) {
            return Err(ExitReason::Usage.because(format!(
                "{fact} that this cluster uses now; pass its file with --key, or take the older backup with --backup {chosen}"
            )));
        }
        progress::note(format!("podium: warning: {fact}; this key's latest is {chosen}"));
    }
    Ok(())
}

fn choose<'a>(series: &'a [Series], purpose: &Purpose) -> anyhow::Result<Choice<'a>> {
    let newest = series.last().ok_or(BackupError::Empty)?;
    let names: Vec<&str> = series.iter().map(|series| series.latest.as_str()).collect();
    let several = format!(
        "the source has the backups of {} clusters, whose latest are {}",
        names.len(),
        names.join(" and ")
    );
    let chosen = match purpose {
        Purpose::Read => Some(newest),
        Purpose::RestoreAll | Purpose::RestoreInto { .. } => {
            series::choose(series, purpose.cluster())
        }
    };
    let chosen = chosen
        .ok_or_else(|| ExitReason::Usage.because(format!("{several}: name one with --backup")))?;
    let name = chosen.latest.as_str();
    let warning = if series.len() > 1 {
        let whose = if purpose.cluster().is_some() { "this cluster's" } else { "the newest" };
        Some(format!(
            "{several}; using {whose}, {name}. For the data of an earlier cluster, pass --backup"
        ))
    } else if purpose.cluster().is_some_and(|own| chosen.cluster.as_ref() != Some(own)) {
        Some(format!("the source has no backup of this cluster; using {name} of another"))
    } else {
        None
    };
    Ok(Choice { name, warning })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(uid: &str) -> ClusterIdentity {
        ClusterIdentity { uid: uid.to_owned(), created: 0 }
    }

    fn restore_into(uid: &str) -> Purpose {
        Purpose::RestoreInto { cluster: cluster(uid), key_fingerprint: None }
    }

    fn build_series(uid: &str) -> Series {
        Series { cluster: Some(cluster(uid)), latest: format!("of-{uid}") }
    }

    #[test]
    fn restore_takes_its_own_series_or_asks_and_reading_takes_the_newest() {
        let series = ["old", "new"].map(build_series);
        let own = choose(&series, &restore_into("old")).unwrap();
        assert!(own.name == "of-old" && own.warning.is_some());
        assert_eq!(choose(&series, &Purpose::Read).unwrap().name, "of-new");
        for purpose in [Purpose::RestoreAll, restore_into("third")] {
            let error = choose(&series, &purpose).unwrap_err();
            assert!(error.to_string().contains("of-old and of-new: name one with --backup"));
        }
    }

    #[test]
    fn first_backup_of_a_new_plan_does_not_make_a_cluster_the_default() {
        let build = |uid, trigger| ListedBackup {
            name: String::new(),
            provenance: Some(podium_backup::format::Provenance { cluster: cluster(uid), trigger }),
        };
        let backups = [
            build("old", Trigger::Scheduled),
            build("new", Trigger::Other),
            build("new", Trigger::Manual),
        ];
        let results =
            [1, 2, 3].map(|count| has_only_automatic_backups(&backups[..count], &cluster("new")));
        assert_eq!(results, [false, true, false]);
    }

    #[test]
    fn only_series_is_taken_with_a_warning_if_another_cluster_wrote_it() {
        let series = [build_series("old")];
        for (purpose, has_warning) in [
            (Purpose::RestoreAll, false),
            (restore_into("old"), false),
            (restore_into("new"), true),
        ] {
            let choice = choose(&series, &purpose).unwrap();
            assert_eq!((choice.name, choice.warning.is_some()), ("of-old", has_warning));
        }
    }
}
