//! Finds the containers that keep their files in their writable layer, while a PVC that they mount stays empty.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use podium_types::k8s::api::core::v1::Container;
use rustix::fs::FileType;

use super::StatsCollector;
use crate::container::InstancePaths;
use crate::filesystem::{disk_usage, mounts};
use crate::interface::PodRef;
use crate::pod::spec;
use crate::volume_manager::usage::PodVolumeUsage;

/// A volume that uses more inodes is not empty, and is not read.
const EMPTY_INODES_MAX: u64 = 64;
/// Less than a new SQLite database with a few tables, and more than generated configuration.
const DATA_BYTES_MIN: u64 = 32 << 10;
/// The most entries of one layer that are examined.
const ENTRIES_MAX: usize = 20_000;
/// Files count for their ancestor at this depth, such as `/var/lib/postgresql/data`.
const REPORTED_DEPTH: usize = 4;
/// The directories of the system and of temporary files, by the Filesystem Hierarchy Standard.
const SYSTEM_DIRECTORIES: [&str; 17] = [
    "bin",
    "dev",
    "etc",
    "lib",
    "run",
    "sbin",
    "tmp",
    "usr/bin",
    "usr/lib",
    "usr/local/bin",
    "usr/local/lib",
    "usr/sbin",
    "var/lib/apt",
    "var/lib/dpkg",
    "var/run",
    "var/spool",
    "var/tmp",
];
/// Directories whose files can be lost at any depth.
const DISPOSABLE_NAMES: [&str; 8] =
    [".cache", ".npm", "__pycache__", "cache", "log", "logs", "node_modules", "tmp"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FilesOutsideVolume {
    pub pod: PodRef,
    pub container: String,
    /// The name of the empty PVC.
    pub claim: String,
    /// The directory in the container that has the most data.
    pub directory: PathBuf,
    /// The latest modification of a file in it, in seconds since the epoch.
    pub modified_seconds: i64,
}

#[derive(Debug, Clone, Copy, Default)]
struct DirectoryUsage {
    bytes: u64,
    modified_seconds: i64,
}

impl StatsCollector {
    /// Returns at most one container of each pod.
    pub(crate) fn find_files_outside_volumes(
        &self,
        volumes: &[PodVolumeUsage],
    ) -> Vec<FilesOutsideVolume> {
        let mut found = Vec::new();
        for running in self.admitted_pods() {
            let own: Vec<_> = volumes.iter().filter(|it| it.pod == running.name).collect();
            found.extend(running.instances.iter().find_map(|instance| {
                let container = spec::container(&running.pod, &instance.container)?;
                let claim = find_empty_claim(&container, &own)?;
                let paths = InstancePaths::new(&self.host.config, &running.name.uid, instance);
                let (directory, usage) = find_largest_directory(&paths.upper())?;
                Some(FilesOutsideVolume {
                    pod: running.name.clone(),
                    container: container.name.clone(),
                    claim: claim.to_owned(),
                    directory,
                    modified_seconds: usage.modified_seconds,
                })
            }));
        }
        found
    }
}

/// Returns one of the PVCs to which a container can write, if all of them are empty.
fn find_empty_claim<'a>(container: &Container, volumes: &[&'a PodVolumeUsage]) -> Option<&'a str> {
    let is_mounted = |volume: &&&PodVolumeUsage| {
        let mut mounts = container.volume_mounts.iter().flatten();
        mounts.any(|mount| mount.name == volume.volume && mount.read_only != Some(true))
    };
    let mut claims = volumes.iter().filter(is_mounted).filter(|volume| volume.claim.is_some());
    let first = claims.clone().next()?.claim.as_deref();
    first.filter(|_| claims.all(|volume| has_only_directories(volume)))
}

fn has_only_directories(volume: &PodVolumeUsage) -> bool {
    // Reading a network file system blocks while its server is down.
    if !(1..=EMPTY_INODES_MAX).contains(&volume.usage.inodes.used)
        || mounts::may_be_remote(&volume.target)
    {
        return false;
    }
    let mut has_file = false;
    disk_usage::visit_entries(&volume.target, &mut |_, stat| {
        has_file |= FileType::from_raw_mode(stat.st_mode) != FileType::Directory;
        !has_file
    });
    !has_file
}

fn find_largest_directory(layer: &Path) -> Option<(PathBuf, DirectoryUsage)> {
    let mut directories = BTreeMap::<PathBuf, DirectoryUsage>::new();
    let mut entries = 0_usize;
    disk_usage::visit_entries(layer, &mut |path, stat| {
        entries = entries.saturating_add(1);
        if entries > ENTRIES_MAX || is_disposable(path) {
            return false;
        }
        if FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile {
            let parents = path.parent().into_iter().flat_map(Path::components);
            let directory = Path::new("/").components().chain(parents.take(REPORTED_DEPTH));
            let usage = directories.entry(directory.collect()).or_default();
            usage.bytes = usage.bytes.saturating_add(stat.st_size.unsigned_abs());
            usage.modified_seconds = usage.modified_seconds.max(stat.st_mtime);
        }
        true
    });
    let largest = directories.into_iter().max_by_key(|(_, usage)| usage.bytes);
    largest.filter(|(_, usage)| usage.bytes >= DATA_BYTES_MIN)
}

fn is_disposable(path: &Path) -> bool {
    SYSTEM_DIRECTORIES.iter().any(|directory| path == Path::new(directory))
        || DISPOSABLE_NAMES.iter().any(|name| path.ends_with(name))
        || path.extension().is_some_and(|extension| extension == "log")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::json;

    use super::*;
    use crate::volume_manager::driver::{UsageAmounts, VolumeUsage};

    #[test]
    fn caches_logs_and_links_are_not_data() {
        let (layer, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let write = |root: &Path, path: &str, bytes: usize| {
            fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
            fs::write(root.join(path), vec![1; bytes]).unwrap();
        };
        for path in ["tmp/a", "var/cache/nginx/b", "root/.cache/c", "app/out.log", "usr/lib/d"] {
            write(layer.path(), path, 1 << 20);
        }
        write(layer.path(), "app/settings", 1000);
        write(elsewhere.path(), "large", 1 << 20);
        std::os::unix::fs::symlink(elsewhere.path(), layer.path().join("link")).unwrap();
        assert!(find_largest_directory(layer.path()).is_none());
        write(layer.path(), "var/lib/postgresql/data/base/1/2", 20_000);
        write(layer.path(), "var/lib/postgresql/data/global/3", 20_000);
        let (directory, _) = find_largest_directory(layer.path()).unwrap();
        assert_eq!(directory, Path::new("/var/lib/postgresql/data"));
    }

    #[test]
    fn claim_is_empty_while_it_has_only_directories() {
        let target = tempfile::tempdir().unwrap();
        let is_empty = |used_inodes, is_read_only: bool| {
            let mount = json!({"name": "data", "mountPath": "/data", "readOnly": is_read_only});
            let container = json!({"name": "main", "volumeMounts": [mount]});
            let inodes = UsageAmounts { used: used_inodes, ..UsageAmounts::default() };
            let volume = PodVolumeUsage {
                pod: PodRef { namespace: "a".into(), name: "b".into(), uid: "c".into() },
                volume: "data".into(),
                claim: Some("ledger".into()),
                target: target.path().to_owned(),
                usage: VolumeUsage { bytes: UsageAmounts::default(), inodes },
            };
            find_empty_claim(&serde_json::from_value(container).unwrap(), &[&volume]).is_some()
        };
        fs::create_dir_all(target.path().join("a/b")).unwrap();
        assert!(is_empty(12, false));
        assert!(!is_empty(12, true) && !is_empty(0, false) && !is_empty(1000, false));
        fs::write(target.path().join("a/b/c"), "").unwrap();
        assert!(!is_empty(13, false));
    }
}
