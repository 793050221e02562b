//! Pod log discovery and round-robin reading of `NAMESPACE_POD_UID/CONTAINER/ATTEMPT.log`.
//!
//! A deleted pod's directory is moved aside under the same name, so the saved read positions stay valid. It is read to the end and then
//! never scanned again.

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
    /// Adds new lines until the batch is full. Returns whether a deleted pod's logs were finished.
    pub(super) fn read(
        &mut self,
        dirs: &LogDirs,
        excluded: &BTreeSet<String>,
        batch: &mut Batch,
    ) -> io::Result<bool> {
        // In this order, a directory that is moved concurrently is seen twice rather than missed.
        let mut all = BTreeMap::new();
        for (directory, is_closed) in [(&dirs.pods, false), (&dirs.deleted_pods, true)] {
            let found = match entries(directory) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
                found => found?,
            };
            all.extend(found.into_iter().map(|(name, path)| (name, (path, is_closed))));
        }
        self.open.retain(|name, _| all.contains_key(name));
        self.done.retain(|name| all.contains_key(name));
        let is_excluded = |name: &str| excluded.contains(name.split('_').next().unwrap_or(name));
        all.retain(|name, _| !self.done.contains(name) && !is_excluded(name));
        let (mut logs, mut ending) = (Vec::new(), BTreeSet::new());
        for (name, (path, is_closed)) in &all {
            // The directory may have just been moved.
            let Ok(own) = logs_of(name, path, *is_closed) else { continue };
            if let Some(checkpoints) = self.open.get_mut(name) {
                checkpoints.retain(|key, _| own.keys().any(|container| key_of(container) == *key));
            }
            ending.extend(is_closed.then_some(name));
            logs.extend(own.into_iter().map(|(container, log)| (container, name, log)));
        }
        logs.sort_by(|one, other| one.0.cmp(&other.0));
        let first = logs.partition_point(|(container, ..)| Some(container) <= self.last.as_ref());
        logs.rotate_left(first);
        for (container, name, log) in logs {
            if batch.is_full() || !matches!(self.take(name, container, &log, batch), Ok(false)) {
                ending.remove(name);
            }
        }
        for name in &ending {
            self.open.remove(*name);
            self.done.insert((*name).clone());
        }
        Ok(!ending.is_empty())
    }

    /// Reads from one log and returns whether it had new data.
    fn take(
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

fn key_of(container: &Container) -> String {
    format!("{}/{}", container.name, container.attempt)
}

fn logs_of(name: &str, directory: &Path, is_closed: bool) -> io::Result<BTreeMap<Container, Log>> {
    let mut logs = BTreeMap::new();
    // Kubernetes names never contain an underscore.
    let [namespace, pod, uid] = name.split('_').collect::<Vec<_>>()[..] else { return Ok(logs) };
    for (container, directory) in entries(directory)? {
        for (file, _) in entries(&directory)? {
            let Some((attempt, age)) = file.split_once(".log") else { continue };
            let age = if age.is_empty() { Ok(0) } else { age.trim_start_matches('.').parse() };
            let (Ok(attempt), Ok(age)) = (attempt.parse(), age) else { continue };
            let [namespace, pod, uid] = [namespace, pod, uid].map(str::to_owned);
            let whose = Container { namespace, pod, uid, name: container.clone(), attempt };
            let path = directory.join(format!("{attempt}.log"));
            let log: &mut Log = logs.entry(whose).or_insert(Log { path, oldest: 0, is_closed });
            log.oldest = log.oldest.max(age);
        }
    }
    Ok(logs)
}

fn entries(directory: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let named =
        |entry: fs::DirEntry| (entry.file_name().to_string_lossy().into_owned(), entry.path());
    fs::read_dir(directory)?.map(|entry| entry.map(named)).collect()
}
