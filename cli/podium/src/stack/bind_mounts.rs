//! Copies the project's files into the claims of its bind mounts, before the services start.
//!
//! - A file is copied if it has changed in the project since the last deployment, but not in the claim. Only the user
//!   can ask for a deletion.
//! - If one file of a mount has changed on both sides, none is copied: they may belong together, like a database's.
//! - The services that mount a file are stopped while it is written.
//! - The record of a deployment is written last, so the next one completes an interrupted copy.

mod comparison;
mod fetch;
mod listing;
mod record;
mod resolutions;
mod session;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use podium_client::exit::ExitReason;
use podium_compose::{BindMount, Stack, names};
use podium_types::Quantity;
use podium_volume_files::{digest, fits, fits_selected};
use serde_json::{Value, json};

pub(super) use self::fetch::Fetch;
use self::listing::{Listing, Stamp};
use self::record::{Entry, History, Record, name_checkout};
pub(super) use self::resolutions::Resolutions;
use self::resolutions::{describe_conflicts, describe_missing};
use self::session::Session;
use super::lifecycle;
use super::namespace::{Namespace, POLL_INTERVAL};
use super::objects::{CLAIM, Object, WORKLOADS};
use super::project::{Warnings, warn};
use crate::cluster::helper_pod::Helpers;
use crate::cluster::objects::Claim;
use crate::progress;

const PATHS_SHOWN: usize = 5;
const EXPANSION_TIMEOUT: Duration = Duration::from_secs(120);

/// A bind mount whose files may have changed since the last deployment.
pub(super) struct Edited<'a> {
    pub(super) mount: &'a BindMount,
    listing: Listing,
    has_volume: bool,
}

/// A bind mount that is ready for its copy. It has no [`Compared`] until its claim exists.
pub(super) struct Pending<'h, 'a>(Edited<'a>, Option<Compared<'h, 'a>>);

struct Compared<'h, 'a> {
    session: Session<'h, 'a>,
    history: History,
    /// The versions that this checkout last had in common with the claim.
    deployed: Record,
    project: Record,
    copies: BTreeSet<PathBuf>,
    content_edits: BTreeSet<PathBuf>,
    deletions: BTreeSet<PathBuf>,
}

pub(super) struct Copier<'h, 'a> {
    pub(super) namespace: &'a Namespace<'a>,
    pub(super) helpers: &'h Helpers<'a>,
    pub(super) stack: &'a Stack,
    pub(super) resolutions: &'a Resolutions,
    /// A claim that cannot be updated only gets a warning, as in 0.4.0.
    pub(super) is_lenient: bool,
    /// The time limit for services to stop.
    pub(super) timeout: Duration,
}

/// Lists the bind mounts whose files differ in their names, sizes or times from those of the last deployment.
pub(super) fn list_edited<'a>(
    stack: &'a Stack,
    live: &[Object],
    resolutions: &Resolutions,
    is_lenient: bool,
    warnings: &Warnings,
) -> anyhow::Result<Vec<Edited<'a>>> {
    let mut edited = Vec::new();
    for mount in &stack.bind_mounts {
        let claim = live
            .iter()
            .filter_map(Object::as_claim)
            .find(|claim| claim.metadata.name == mount.claim);
        let volume = claim.and_then(|claim| claim.spec.volume_name.as_deref());
        let listing = match listing::read(mount) {
            Err(error) if is_lenient && volume.is_some() => {
                warnings.warn(&describe_skipped(mount, &error));
                continue;
            }
            listing => listing.with_context(|| mount.location.to_string())?,
        };
        let summary = listing::summarize(&listing, volume.unwrap_or_default());
        let is_deployed =
            claim.is_some_and(|claim| claim.metadata.annotation(names::LISTING) == Some(&summary));
        let is_seeded = claim.is_none() && !mount.seed.is_empty();
        let has_had_files =
            claim.is_some_and(|claim| claim.metadata.annotation(names::LISTING).is_some());
        if (has_had_files || !listing.is_empty())
            && !is_seeded
            && (!is_deployed || !resolutions.list_pruned(mount).is_empty())
        {
            edited.push(Edited { mount, listing, has_volume: volume.is_some() });
        }
    }
    Ok(edited)
}

fn describe_skipped(mount: &BindMount, error: &anyhow::Error) -> String {
    format!("{}: edits in {} are not deployed: {error:#}", mount.location, mount.portable)
}

impl<'h, 'a> Copier<'h, 'a> {
    /// Finds the conflicts in the claims that have a volume, and changes nothing.
    pub(super) fn compare_existing(
        &self,
        edited: Vec<Edited<'a>>,
    ) -> anyhow::Result<Vec<Pending<'h, 'a>>> {
        let mut pending = Vec::new();
        let mut refusals = Vec::new();
        for edited in edited {
            match edited.has_volume.then(|| self.open(&edited)).transpose() {
                Ok(compared) => pending.push(Pending(edited, compared)),
                Err(error) if self.is_lenient => warn(&describe_skipped(edited.mount, &error)),
                Err(error) if ExitReason::of(&error) == ExitReason::Failed => {
                    refusals.push(format!("{}: {error:#}", edited.mount.location));
                }
                Err(error) => return Err(error).with_context(|| edited.mount.location.to_string()),
            }
        }
        ensure!(refusals.is_empty(), refusals.join("\npodium: "));
        Ok(pending)
    }

    /// Makes the copies, and returns the names of the claims that got files. The services that use those stay stopped.
    pub(super) fn copy_all(&self, pending: Vec<Pending<'h, 'a>>) -> anyhow::Result<Vec<String>> {
        let mut stopped = Vec::new();
        let mut claims = Vec::new();
        for Pending(edited, compared) in pending {
            let mount = edited.mount;
            let copy = || {
                self.copy(&edited, compared.map_or_else(|| self.open(&edited), Ok)?, &mut stopped)
            };
            match progress::during(&format!("copying {}", mount.portable), copy) {
                Ok(has_copied) => claims.extend(has_copied.then(|| mount.claim.clone())),
                Err(error) => {
                    if !stopped.is_empty() {
                        let names: BTreeSet<&str> = stopped.iter().map(Object::name).collect();
                        warn(&format!(
                            "these services stay stopped until you deploy or start them: {}",
                            Vec::from_iter(names).join(", ")
                        ));
                    }
                    return Err(error).with_context(|| mount.location.to_string());
                }
            }
        }
        Ok(claims)
    }

    fn open(&self, Edited { mount, listing, .. }: &Edited<'a>) -> anyhow::Result<Compared<'h, 'a>> {
        progress::during(&format!("comparing {}", mount.portable), || {
            let users = self
                .stack
                .workloads
                .iter()
                .filter(|workload| mount.users.contains_key(workload.object.name()));
            let specs: Vec<Value> = users
                .map(|workload| workload.object.to_json()["spec"]["template"]["spec"].take())
                .collect();
            let session = Session::start(self.namespace, self.helpers, &specs, mount)?;
            let history = session.read_history(self.namespace)?;
            let deployed = history.read_base(&name_checkout(&mount.path));
            let project = read_project(mount, listing, &deployed)?;
            let mut compared = Compared {
                session,
                history,
                deployed,
                project,
                copies: BTreeSet::new(),
                content_edits: BTreeSet::new(),
                deletions: BTreeSet::new(),
            };
            self.compare(mount, &mut compared)?;
            Ok(compared)
        })
    }

    /// Sets the entries to copy and to delete, or fails with the conflicts.
    fn compare(&self, mount: &BindMount, compared: &mut Compared<'_, '_>) -> anyhow::Result<()> {
        let Compared { session, deployed, project, copies, content_edits, deletions, .. } =
            compared;
        let overwritten = self.resolutions.list_overwritten(mount);
        let skipped = self.resolutions.list_skipped(mount);
        let is_in =
            |parts: &[PathBuf], path: &Path| parts.iter().any(|part| path.starts_with(part));
        let mut edits = comparison::list_edits(project, deployed);
        edits.retain(|path| !is_in(&skipped, path));
        // A claim without a record needs all files, and a change of the mode or the owner is an edit in any case.
        let is_new_content = |path: &Path| {
            deployed.get(path).is_none_or(|entry| entry.digest != project[path].digest)
        };
        let is_fetched = |path: &Path| {
            is_new_content(path)
                && project[path].digest != digest::DIRECTORY
                && fetch::is_fetched(mount, path, &project[path].digest)
        };
        edits.retain(|path| deployed.is_empty() || is_in(&overwritten, path) || !is_fetched(path));
        let missing =
            comparison::list_missing(project, deployed, &self.resolutions.list_pruned(mount));
        let stored =
            session.read_digests(&comparison::list_needed(&[&edits[..], &missing].concat()))?;
        let comparison = comparison::compare(&edits, project, deployed, &stored, |path| {
            is_in(&overwritten, path)
        });
        ensure!(comparison.conflicts.is_empty(), describe_conflicts(mount, &comparison));
        *copies = comparison.copies;
        *content_edits = comparison.content_edits;
        *deletions = comparison::select_deletions(&missing, deployed, &stored);
        Ok(())
    }

    /// Returns whether it has changed any file. It adds the services that it leaves stopped to `stopped`.
    fn copy(
        &self,
        Edited { mount, listing, .. }: &Edited<'_>,
        mut compared: Compared<'_, '_>,
        stopped: &mut Vec<Object>,
    ) -> anyhow::Result<bool> {
        let has_changes = !(compared.copies.is_empty() && compared.deletions.is_empty());
        let mut unstable = BTreeSet::new();
        if has_changes {
            self.check_room(mount, &compared)?;
            stopped.extend(self.stop_users(mount, &mut compared)?);
        }
        if !compared.deletions.is_empty() {
            compared.session.remove(&compared.deletions)?;
            compared.deployed.retain(|path, _| !compared.deletions.contains(path));
            progress::note(format!(
                "deleted {} in claim {}",
                format_paths(mount, &compared.deletions),
                mount.claim
            ));
        }
        if !compared.copies.is_empty() {
            let copied = match compared.session.upload(&compared.copies, &compared.content_edits)? {
                0 => "the directories".to_owned(),
                1 => "1 file".to_owned(),
                count => format!("{count} files"),
            };
            let paths = format_paths(mount, &compared.copies);
            progress::note(format!(
                "copied {copied} of {} to claim {}: {paths}",
                mount.portable, mount.claim
            ));
            unstable = record_unstable(mount, &mut compared)?;
        }
        let Compared { session, mut history, deployed: mut record, project, .. } = compared;
        warn_of_deleted_files(mount, &session, &project, &mut record)?;
        record.extend(project);
        history.set_base(&name_checkout(&mount.path), record);
        session.write_history(&history)?;
        ensure!(
            unstable.is_empty(),
            "{} changed during the copy; stop the program that writes there, and deploy again",
            format_paths(mount, &unstable)
        );
        let claim: Claim = self.namespace.api.read_as(&self.namespace.path(CLAIM, &mount.claim))?;
        let summary = listing::summarize(listing, &claim.spec.volume_name.unwrap_or_default());
        self.namespace.patch(
            CLAIM,
            &mount.claim,
            &json!({"metadata": {"annotations": {names::LISTING: summary, names::LOCAL_PATH: mount.path.to_str()}}}),
        )?;
        Ok(has_changes)
    }

    /// Stops the deployed services that mount any of the copies, and returns them. If they have saved one of those files at
    /// their exit, they are started again.
    fn stop_users(
        &self,
        mount: &BindMount,
        compared: &mut Compared<'_, '_>,
    ) -> anyhow::Result<Vec<Object>> {
        let is_affected = |parts: &BTreeSet<PathBuf>| {
            parts.iter().any(|part| {
                compared.copies.union(&compared.deletions).any(|path| path.starts_with(part))
            })
        };
        let mut users: Vec<Object> = self.namespace.list_labelled(&WORKLOADS)?;
        users.retain(|user| {
            user.belongs_to(self.namespace.name)
                && mount.users.get(user.name()).is_some_and(is_affected)
        });
        if users.is_empty() {
            return Ok(users);
        }
        let active: Vec<&Object> = users
            .iter()
            .filter(|user| user.as_workload().is_some_and(lifecycle::is_active))
            .collect();
        for user in &active {
            progress::note(format!(
                "stopping {} to change its files; after an interruption, deploy again",
                user.name()
            ));
        }
        let stopped = lifecycle::stop(self.namespace, &users, None, self.timeout);
        if let Err(error) = stopped.and_then(|()| self.compare(mount, compared)) {
            for user in active {
                lifecycle::start(self.namespace, user, self.timeout)?;
            }
            return Err(error);
        }
        // A task that has finished runs again with the new files.
        for user in users.iter().filter_map(Object::as_workload).filter(|user| user.has_finished())
        {
            lifecycle::mark_stopped(self.namespace, user)?;
        }
        Ok(users)
    }

    /// A full volume would stop its application. This waits for an expansion that is under way.
    fn check_room(
        &self,
        mount: &BindMount,
        Compared { session, project, copies, .. }: &Compared<'_, '_>,
    ) -> anyhow::Result<()> {
        let needed: u64 = copies.iter().map(|path| project[path].stamp.size_bytes).sum();
        let read_size = |size: &Value| {
            size.as_str().and_then(|text| Quantity::parse(text).ok()).map(Quantity::value)
        };
        let mut free = 0;
        progress::until(EXPANSION_TIMEOUT, POLL_INTERVAL, || {
            let claim = self.namespace.api.read(&self.namespace.path(CLAIM, &mount.claim))?;
            let is_growing = read_size(&claim["status"]["capacity"]["storage"])
                < read_size(&claim["spec"]["resources"]["requests"]["storage"]);
            free = session.measure_free_bytes()?;
            Ok((needed <= free || !is_growing).then_some(()))
        })?;
        // Holes and blocks of zeros need no space.
        let fits_without_holes = || {
            if mount.is_file {
                fits(&mount.path, free)
            } else {
                fits_selected(&mount.path, copies.clone(), free)
            }
        };
        if needed > free && !fits_without_holes()? {
            bail!(
                "{} needs {} MiB more, but claim {} has {} MiB left; give the mount a larger `x-podium: {{size: SIZE}}`",
                mount.portable,
                needed.div_ceil(1 << 20),
                mount.claim,
                free >> 20
            );
        }
        Ok(())
    }
}

/// Returns the digests of the project's files. It reads only those whose stamps differ from the record.
fn read_project(mount: &BindMount, listing: &Listing, deployed: &Record) -> anyhow::Result<Record> {
    let mut project = Record::new();
    if listing.is_empty() {
        return Ok(project);
    }
    let root = mount.path.canonicalize()?;
    for (path, stamp) in listing {
        let digest = if let Some(entry) = deployed.get(path).filter(|entry| entry.stamp == *stamp) {
            Some(entry.digest.clone())
        } else {
            let full_path = join(&root, path);
            digest::of_path(&full_path).with_context(|| listing::describe_failure(&full_path))?
        };
        project.extend(digest.map(|digest| (path.clone(), Entry { stamp: *stamp, digest })));
    }
    Ok(project)
}

/// Names the files that have left the project since the last deployment, and that stay in the claim.
fn warn_of_deleted_files(
    mount: &BindMount,
    session: &Session<'_, '_>,
    project: &Record,
    record: &mut Record,
) -> anyhow::Result<()> {
    let mut deleted = Vec::new();
    for (path, entry) in record
        .iter_mut()
        .filter(|(path, entry)| entry.stamp.is_known() && !project.contains_key(*path))
    {
        entry.stamp.forget();
        deleted.push(path.as_path());
    }
    let all: BTreeSet<&Path> = deleted.iter().copied().collect();
    // A directory stands for its content, which is then not read.
    deleted.retain(|path| path.parent().is_none_or(|parent| !all.contains(parent)));
    let remaining: BTreeSet<PathBuf> =
        session.read_digests(&deleted)?.into_keys().map(Path::to_owned).collect();
    if !remaining.is_empty() {
        warn(&describe_missing(mount, &remaining));
    }
    Ok(())
}

/// Returns the copied files that have changed in the project meanwhile. It records the versions that have arrived, so that
/// the next deployment replaces them.
fn record_unstable(
    mount: &BindMount,
    Compared { session, project, copies, .. }: &mut Compared<'_, '_>,
) -> anyhow::Result<BTreeSet<PathBuf>> {
    let listing = listing::read(mount)?;
    let unstable: Vec<&Path> = copies
        .iter()
        .filter(|path| listing.get(*path) != Some(&project[*path].stamp))
        .map(PathBuf::as_path)
        .collect();
    for (path, digest) in session.read_digests(&unstable)? {
        project.insert(path.to_owned(), Entry { stamp: Stamp::unknown(0), digest });
    }
    Ok(unstable.into_iter().map(Path::to_owned).collect())
}

/// Joins without the slash that an empty `path` would add.
fn join(root: &Path, path: &Path) -> PathBuf {
    root.iter().chain(path).collect()
}

fn format_paths(mount: &BindMount, paths: &BTreeSet<PathBuf>) -> String {
    let shown = paths
        .iter()
        .take(PATHS_SHOWN)
        .map(|path| join(Path::new(&mount.portable), path).display().to_string());
    let hidden = paths.len().saturating_sub(PATHS_SHOWN);
    let more = (hidden > 0).then(|| format!("and {hidden} more"));
    shown.chain(more).collect::<Vec<_>>().join(", ")
}
