//! Pod log discovery and round-robin reading of `NAMESPACE_POD_UID/CONTAINER/ATTEMPT.log`.
//!
//! A deleted pod's directory is moved aside under the same name, so the saved read positions stay valid. It is read to
//! the end and then never scanned again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::rotated_log::{Checkpoint, Log};
use super::{BATCH_LINES, Batch, Container, Source};
use crate::LogDirs;

/// The read positions of all pod logs.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PodCheckpoints {
    /// Checkpoints by pod directory, then by `CONTAINER/ATTEMPT`.
    open: BTreeMap<String, BTreeMap<String, Checkpoint>>,
    /// The directories of deleted pods that have been fully read.
    done: BTreeSet<String>,
    /// The container read last. The next batch starts after it, so that a noisy container cannot starve the others.
    #[serde(skip)]
    last: Option<Container>,
}

impl PodCheckpoints {
    /// Adds new lines of the pod logs, except those of `excluded` namespaces, until the batch is full. Returns whether
    /// it reached the end of a deleted pod's logs.
    pub(super) fn read(
        &mut self,
        dirs: &LogDirs,
        excluded: &BTreeSet<String>,
        batch: &mut Batch,
    ) -> io::Result<bool> {
        let mut directories = list_pod_directories(dirs)?;
        // `open` has the checkpoints by pod directory, and `done` the deleted pods whose logs are fully read.
        self.open.retain(|name, _| directories.contains_key(name));
        self.done.retain(|name| directories.contains_key(name));
        let is_excluded = |name: &str| excluded.contains(name.split('_').next().unwrap_or(name));
        directories.retain(|name, _| !self.done.contains(name) && !is_excluded(name));
        let mut logs = Vec::new();
        // The directories of deleted pods in which no log has had new data.
        let mut finished = BTreeSet::new();
        for (name, PodDirectory { path, is_closed: is_deleted }) in &directories {
            // The directory may have just been moved.
            let Ok(pod_logs) = list_logs(name, path, *is_deleted) else { continue };
            if let Some(checkpoints) = self.open.get_mut(name) {
                checkpoints
                    .retain(|key, _| pod_logs.keys().any(|container| key_of(container) == *key));
            }
            if *is_deleted {
                finished.insert(name);
            }
            logs.extend(pod_logs.into_iter().map(|(container, log)| (container, name, log)));
        }
        logs.sort_by(|(left, ..), (right, ..)| left.cmp(right));
        // Start after the container that was read last, so that a noisy one cannot starve the others.
        let first = logs.partition_point(|(container, ..)| Some(container) <= self.last.as_ref());
        logs.rotate_left(first);
        for (container, name, log) in logs {
            let is_at_end = !batch.is_full()
                && self
                    .read_log(name, container, &log, batch)
                    .is_ok_and(|has_new_data| !has_new_data);
            if !is_at_end {
                finished.remove(name);
            }
        }
        for name in &finished {
            self.open.remove(*name);
            self.done.insert((*name).clone());
        }
        Ok(!finished.is_empty())
    }

    /// Reads from one log and returns whether it had new data.
    fn read_log(
        &mut self,
        directory: &str,
        container: Container,
        log: &Log,
        batch: &mut Batch,
    ) -> io::Result<bool> {
        let key = key_of(&container);
        let checkpoint = self.open.get(directory).and_then(|checkpoints| checkpoints.get(&key));
        let Some((checkpoint, lines)) = log.read(checkpoint, BATCH_LINES - batch.count())? else {
            return Ok(false);
        };
        self.open.entry(directory.to_owned()).or_default().insert(key, checkpoint);
        self.last = Some(container.clone());
        batch.add(Source::Container(container), lines);
        Ok(true)
    }
}

struct PodDirectory {
    path: PathBuf,
    /// True if the pod was deleted.
    is_closed: bool,
}

fn list_pod_directories(dirs: &LogDirs) -> io::Result<BTreeMap<String, PodDirectory>> {
    let mut directories = BTreeMap::new();
    // In this order, a directory that is moved concurrently is seen twice rather than missed.
    for (parent, is_closed) in [(&dirs.pods, false), (&dirs.deleted_pods, true)] {
        let children = match entries(parent) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            result => result?,
        };
        directories.extend(
            children.into_iter().map(|(name, path)| (name, PodDirectory { path, is_closed })),
        );
    }
    Ok(directories)
}

fn key_of(container: &Container) -> String {
    format!("{}/{}", container.name, container.attempt)
}

/// Lists the logs in the pod directory `name` (`NAMESPACE_POD_UID`), whose files are
/// `CONTAINER/ATTEMPT.log[.ROTATION]`. `is_closed` means that the pod was deleted.
fn list_logs(
    name: &str,
    directory: &Path,
    is_closed: bool,
) -> io::Result<BTreeMap<Container, Log>> {
    let mut logs = BTreeMap::new();
    // Kubernetes names never contain an underscore.
    let [namespace, pod, uid] = name.split('_').collect::<Vec<_>>()[..] else { return Ok(logs) };
    for (container, directory) in entries(directory)? {
        for (file, _) in entries(&directory)? {
            let Some((attempt, rotation)) = file.split_once(".log") else { continue };
            let rotation =
                if rotation.is_empty() { Ok(0) } else { rotation.trim_start_matches('.').parse() };
            let (Ok(attempt), Ok(rotation)) = (attempt.parse(), rotation) else { continue };
            let [namespace, pod, uid] = [namespace, pod, uid].map(str::to_owned);
            let key = Container { namespace, pod, uid, name: container.clone(), attempt };
            let path = directory.join(format!("{attempt}.log"));
            let log: &mut Log = logs.entry(key).or_insert(Log { path, oldest: 0, is_closed });
            log.oldest = log.oldest.max(rotation);
        }
    }
    Ok(logs)
}

fn entries(directory: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let named =
        |entry: fs::DirEntry| (entry.file_name().to_string_lossy().into_owned(), entry.path());
    fs::read_dir(directory)?.map(|entry| entry.map(named)).collect()
}
