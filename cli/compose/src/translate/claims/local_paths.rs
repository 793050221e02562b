//! The claims of bind mounts: of each local path that a service may write, or that is too large for Secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use podium_types::k8s::api::core::v1::PersistentVolumeClaim;

use super::{Claim, ClaimedPath, Claims, DATA, read_annotation};
use crate::error::{Error, ErrorKind, Location};
use crate::files::{FileInfo, FileKind, read_error};
use crate::translate::archive::{self, Packer};
use crate::translate::mounts::{Mount, Mounts, Source};
use crate::translate::{Context, names};

/// The size of a text file's claim. It has room for the file system and for a log or a list of certificates.
const TEXT_FILE_CLAIM_BYTES: u64 = 64 << 20;
const TEXT_FILE_BYTES_MAX: u64 = 4 << 20;
const BLOCK_BYTES: u64 = 4096;
/// What ext4 has for each inode, by default.
const BYTES_PER_INODE: u64 = 16 << 10;

/// A local path whose content is in a claim.
#[derive(Clone, Debug)]
pub struct BindMount {
    pub claim: String,
    /// The path of the directory or file in the claim.
    pub target: String,
    pub path: PathBuf,
    /// The path as the project names it.
    pub portable: String,
    pub is_file: bool,
    /// The paths below it that are not copied.
    pub skipped: Vec<PathBuf>,
    /// The Secrets with the parts of a tar archive, from which a node has filled the claim or will fill it.
    pub seed: Vec<String>,
    /// The parts that each workload mounts, as paths from `path`.
    pub users: BTreeMap<String, BTreeSet<PathBuf>>,
    pub location: Location,
}

impl BindMount {
    /// Returns the [`Self::target`] of a file or a directory.
    #[must_use]
    pub fn locate_in_claim(is_file: bool) -> String {
        if is_file { format!("{DATA}/{}", archive::FILE) } else { DATA.to_owned() }
    }
}

impl Claims {
    /// Keeps each existing PVC that was created for a local path and overlaps a mount, unless all such mounts are
    /// read-only and can be served from Secrets.
    pub(super) fn keep_local_path_claims(&mut self, context: &Context<'_>, mounts: &[&Mount]) {
        for existing in context.existing().iter().flat_map(|existing| &existing.claims) {
            let source = read_annotation(existing, names::SOURCE).unwrap_or_default();
            let Some((kind @ ("directory" | "file"), portable)) = source.split_once(' ') else {
                continue;
            };
            let root = context.project.resolve(portable);
            let overlapping = mounts.iter().find(|mount| {
                let Source::Local { path, storage, .. } = &mount.source else { return false };
                let needs_claim = || {
                    let content = find_content(context, &root, &mount.location);
                    content.is_none_or(|info| {
                        exceeds_secrets(context, &root, info, &[], &mount.location)
                    })
                };
                (path.starts_with(&root) || root.starts_with(path))
                    && (!mount.is_read_only
                        || storage.is_some()
                        || is_only_read(context, existing)
                        || needs_claim())
            });
            let (Some(mount), Some(name)) = (overlapping, &existing.metadata.name) else {
                continue;
            };
            self.add(context, name, source, &mount.location);
            self.claimed_paths.push(ClaimedPath {
                path: root,
                portable: portable.to_owned(),
                is_file: kind == "file",
                claim: name.clone(),
            });
        }
    }

    /// Adds a PVC for each local path that needs one, and applies the mounts' `x-podium`.
    pub(super) fn add_local_path_claims(&mut self, context: &Context<'_>, mounts: &[&Mount]) {
        let mut sorted = mounts.to_vec();
        // A directory precedes what is in it. Whether a read-only one is too large depends on the writable ones in it.
        sorted.sort_by_key(|mount| match &mount.source {
            Source::Local { path, storage, .. } => {
                Some((mount.is_read_only && storage.is_none(), path.clone()))
            }
            _ => None,
        });
        let first_new = self.claimed_paths.len();
        for mount in &sorted {
            if self.needs_own_claim(context, mount) {
                self.add_local_path_claim(context, mount);
            }
        }
        for index in first_new..self.claimed_paths.len() {
            self.prepare_new_claim(context, index);
        }
        for mount in &sorted {
            let Source::Local { path, storage: Some(request), .. } = &mount.source else {
                continue;
            };
            let root = self.claimed_paths.iter().find(|root| root.path == *path);
            if let Some(claim) = root.and_then(|root| self.claims.get_mut(&root.claim)) {
                claim.configure(context, request);
            }
        }
    }

    pub(in crate::translate) fn list_bind_mounts(
        &self,
        context: &Context<'_>,
        mounts: &Mounts<'_>,
    ) -> Vec<BindMount> {
        let describe = |root: &ClaimedPath| {
            let mut users: BTreeMap<String, BTreeSet<PathBuf>> = BTreeMap::new();
            for (service, mount) in mounts
                .iter()
                .flat_map(|(service, mounts)| mounts.iter().map(move |mount| (service, mount)))
            {
                let Source::Local { path, .. } = &mount.source else { continue };
                let part = if root.path.starts_with(path) {
                    Ok(Path::new(""))
                } else {
                    path.strip_prefix(&root.path)
                };
                let uses_claim =
                    self.list_claim_mounts(mount).iter().any(|used| used.claim.name == root.claim);
                if let (Ok(part), true) = (part, uses_claim) {
                    users.entry(names::service(service)).or_default().insert(part.to_owned());
                }
            }
            let claim = &self.claims[&root.claim];
            BindMount {
                claim: root.claim.clone(),
                target: BindMount::locate_in_claim(root.is_file),
                path: root.path.clone(),
                portable: root.portable.clone(),
                is_file: root.is_file,
                skipped: self.list_skipped(context, &root.path),
                seed: claim.seed.clone(),
                users,
                location: claim.location.clone(),
            }
        };
        self.claimed_paths.iter().map(describe).collect()
    }

    /// Lists the paths below `path` that have claims of their own, and the project's Git repository.
    fn list_skipped(&self, context: &Context<'_>, path: &Path) -> Vec<PathBuf> {
        let claimed = self.claimed_paths.iter().map(|root| root.path.clone());
        let all = claimed.chain([context.project.directory.join(".git")]);
        all.filter(|other| other != path && other.starts_with(path)).collect()
    }

    fn needs_own_claim(&self, context: &Context<'_>, mount: &Mount) -> bool {
        let Source::Local { path, storage, .. } = &mount.source else { return false };
        match self.find_claimed_path(path) {
            Some(root) if root.path == *path || storage.is_none() => false,
            Some(root) => {
                let is_new = self.claims[&root.claim].is_new;
                if !is_new {
                    let message = format!(
                        "this path is part of {}, whose claim exists; move `x-podium` to the mount of that",
                        root.portable
                    );
                    context.report.fail(mount.location.error(ErrorKind::Incompatible(message)));
                }
                is_new
            }
            None if storage.is_some() => true,
            None if mount.is_read_only => {
                let skipped = self.list_skipped(context, path);
                let content = find_content(context, path, &mount.location)
                    .filter(|_| context.existing().is_some());
                content.is_some_and(|info| {
                    exceeds_secrets(context, path, info, &skipped, &mount.location)
                })
            }
            // 0.4.0 mounted these read-only. A claim would tie services to one machine that have run anywhere.
            None if context.existing().is_none_or(|existing| existing.is_from_first_release) => {
                !is_text_file(context, path, 16 << 20)
            }
            None => true,
        }
    }

    fn add_local_path_claim(&mut self, context: &Context<'_>, mount: &Mount) {
        let Source::Local { path, portable, must_exist, .. } = &mount.source else { return };
        let location = &mount.location;
        let is_missing = matches!(context.files.info(path), Ok(None));
        if *must_exist && is_missing {
            context.report.fail(read_error(location, path)(std::io::ErrorKind::NotFound.into()));
        }
        let content = find_content(context, path, location);
        let is_file = content.is_some_and(|info| info.kind != FileKind::Directory);
        // `.` and `..` give no usable name.
        let base_name = portable.rsplit('/').next().filter(|last| !last.ends_with('.'));
        let name = names::hashed(base_name.unwrap_or("project"), portable.as_bytes());
        self.add(
            context,
            &name,
            &format!("{} {portable}", if is_file { "file" } else { "directory" }),
            location,
        );
        let warning = match content {
            Some(_) if is_text_file(context, path, TEXT_FILE_BYTES_MAX) && !mount.is_read_only => Some(format!(
                "{portable} is writable, so it gets the claim {name}, which ties the service to a machine; mount it with `:ro` if the service only reads it"
            )),
            Some(_) if !path.starts_with(&context.project.directory) => Some(format!(
                "{portable} is copied to the claim {name}. Other programs on this computer do not see what the service writes, and their files arrive only with a deployment"
            )),
            Some(_) => None,
            // The user may expect a path outside the project to be one on the machines.
            None if !portable.starts_with('.') => Some(format!("{portable} becomes the new, empty claim {name}, not a path on the machines")),
            None => is_missing.then(|| format!("{portable} does not exist, so it becomes an empty directory in the new claim {name}")),
        };
        warning.inspect(|message| context.report.warn(location, message));
        self.claimed_paths.push(ClaimedPath {
            path: path.clone(),
            portable: portable.clone(),
            is_file,
            claim: name,
        });
    }

    /// Makes a new claim large enough for its path. Its content is put into Secrets if the deployment cannot copy it: when
    /// only manifests are printed, or when the namespace forbids the root user, who alone can keep the files' owners.
    fn prepare_new_claim(&mut self, context: &Context<'_>, index: usize) {
        let path = &self.claimed_paths[index].path;
        let skipped = self.list_skipped(context, path);
        let Some(claim) =
            self.claims.get_mut(&self.claimed_paths[index].claim).filter(|claim| claim.is_new)
        else {
            return;
        };
        let location = claim.location.clone();
        let Some(info) = find_content(context, path, &location) else { return };
        if is_text_file(context, path, TEXT_FILE_BYTES_MAX) {
            claim.set_size(TEXT_FILE_CLAIM_BYTES.min(context.settings.volume_size_bytes));
        } else if let Some(bytes) =
            context.report.check(measure(context, path, &skipped, &location))
        {
            // A third more leaves room for the file system and for growth.
            let needed = (bytes + bytes / 3).next_multiple_of(TEXT_FILE_CLAIM_BYTES);
            if bytes > context.settings.volume_size_bytes / 2 {
                claim.set_size(
                    context.settings.volume_size_bytes.max(needed + TEXT_FILE_CLAIM_BYTES),
                );
            }
        }
        let needs_seed = context.existing().is_none()
            || (context.settings.is_restricted
                && !exceeds_secrets(context, path, info, &skipped, &location));
        if needs_seed {
            claim.seed_from(context, path, info, &skipped);
        }
    }
}

impl Claim {
    fn seed_from(
        &mut self,
        context: &Context<'_>,
        path: &Path,
        info: FileInfo,
        skipped: &[PathBuf],
    ) {
        if let Some(packed) =
            context.report.check(pack(context, path, info, skipped, &self.location))
        {
            self.set_seed(archive::split(context, &self.name, &packed));
        }
    }
}

fn pack(
    context: &Context<'_>,
    path: &Path,
    info: FileInfo,
    skipped: &[PathBuf],
    location: &Location,
) -> Result<Vec<u8>, Error> {
    let hidden: Vec<&Path> = skipped.iter().map(PathBuf::as_path).collect();
    Packer { files: context.files, location, hidden: &hidden, keeps_owners: true }.pack(path, info)
}

fn exceeds_secrets(
    context: &Context<'_>,
    path: &Path,
    info: FileInfo,
    skipped: &[PathBuf],
    location: &Location,
) -> bool {
    pack(context, path, info, skipped, location)
        .is_err_and(|error| matches!(error.kind, ErrorKind::TooLarge { .. }))
}

/// Whether the deployed services mount a claim, and none writes to it. Its path was then too large for Secrets, and keeps
/// the claim if it shrinks.
fn is_only_read(context: &Context<'_>, claim: &PersistentVolumeClaim) -> bool {
    let volume = names::unique(claim.metadata.name.as_deref().unwrap_or_default());
    let specs = context
        .existing()
        .into_iter()
        .flat_map(|existing| existing.templates.values())
        .flat_map(|template| &template.spec);
    let mounts = specs
        .flat_map(|spec| &spec.containers)
        .flat_map(|container| container.volume_mounts.iter().flatten());
    let mut mounts = mounts.filter(|mount| mount.name == volume).peekable();
    mounts.peek().is_some() && mounts.all(|mount| mount.read_only == Some(true))
}

/// Estimates the size of a file system that has the blocks and the inodes for a tree.
fn measure(
    context: &Context<'_>,
    root: &Path,
    skipped: &[PathBuf],
    location: &Location,
) -> Result<u64, Error> {
    let (mut bytes, mut count) = (0, 0);
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        count += 1;
        let is_link =
            context.files.read_link(&path).map_err(read_error(location, &path))?.is_some();
        if (is_link && path != root) || skipped.contains(&path) {
            continue;
        }
        let Some(info) = context.files.info(&path).map_err(read_error(location, &path))? else {
            continue;
        };
        bytes += info.size_bytes.next_multiple_of(BLOCK_BYTES);
        if info.kind == FileKind::Directory {
            pending.extend(context.files.list(&path).map_err(read_error(location, &path))?);
        }
    }
    Ok(bytes.max(count * BYTES_PER_INODE))
}

/// Describes a local path, unless it is missing or an empty directory.
fn find_content(context: &Context<'_>, path: &Path, location: &Location) -> Option<FileInfo> {
    let info =
        context.report.check(context.files.info(path).map_err(read_error(location, path)))??;
    let is_empty = info.kind == FileKind::Directory
        && context.files.list(path).is_ok_and(|entries| entries.is_empty());
    (!is_empty).then_some(info)
}

/// Whether a path is a file with text. An empty or binary file may become a large database.
fn is_text_file(context: &Context<'_>, path: &Path, bytes_max: u64) -> bool {
    let is_small_file =
        |info: FileInfo| info.kind == FileKind::File && info.size_bytes <= bytes_max;
    context.files.info(path).is_ok_and(|info| info.is_some_and(is_small_file))
        && context.files.read(path).is_ok_and(|content| {
            !content.contains(&0) && !matches!(content.trim_ascii(), b"" | b"{}" | b"[]")
        })
}
