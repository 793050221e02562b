//! Records where the directories of each claim are mounted, and refuses to put an unused directory where data was.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::records::{Targets, read_targets};
use super::{Claims, DATA, find_existing, read_annotation};
use crate::error::{ErrorKind, Location};
use crate::translate::mounts::Mount;
use crate::translate::{Context, archive, names};

/// A directory of a claim at a path of a container.
struct MountedDirectory {
    claim: String,
    directory: String,
    target: String,
}

impl Claims {
    /// Annotates each PVC with the container paths at which its directories are mounted. Reports a directory that is
    /// mounted for the first time where an earlier deployment had data that no service uses any more.
    pub(super) fn record_targets(&mut self, context: &Context<'_>, mounts: &[&Mount]) {
        let mut targets: BTreeMap<String, Targets> = BTreeMap::new();
        let mut own_mounts = Vec::new();
        for mount in mounts {
            for claim_mount in self.list_claim_mounts(mount) {
                let mounted = MountedDirectory {
                    claim: claim_mount.claim.name.clone(),
                    directory: claim_mount.sub_path.unwrap_or_default(),
                    target: claim_mount.target,
                };
                let of_claim = targets.entry(mounted.claim.clone()).or_default();
                of_claim
                    .entry(mounted.directory.clone())
                    .or_default()
                    .insert(mounted.target.clone());
                let is_external = claim_mount.claim.object.is_none();
                if !is_external {
                    own_mounts.push((mounted, &mount.location));
                }
            }
        }
        if !context.settings.allows_empty_volumes {
            let dropped = list_dropped(context, &targets);
            for (mounted, location) in &own_mounts {
                let was_mounted = find_existing(context, &mounted.claim).is_some_and(|claim| {
                    read_targets(context, claim).contains_key(&mounted.directory)
                });
                if !was_mounted {
                    check_first_use(context, mounted, location, &dropped);
                }
            }
        }
        // A claim that nothing mounts keeps its record.
        for (name, claim) in &mut self.claims {
            if let Some(of_claim) = targets.get(name) {
                claim.annotate(names::TARGETS, serde_json::json!(of_claim).to_string());
            }
        }
    }
}

impl MountedDirectory {
    /// Returns the path in the claim that a path of the container stands for, if that is within the mount.
    fn resolve(&self, path: &str) -> Option<PathBuf> {
        let below = Path::new(path).strip_prefix(&self.target).ok()?;
        Some(Path::new(&self.directory).join(below))
    }

    /// Returns the path at which this mount shows other data than an earlier one did.
    fn find_hidden_path<'a>(&'a self, earlier: &'a Self) -> Option<&'a str> {
        let deeper = std::cmp::max_by_key(&self.target, &earlier.target, |target| target.len());
        let path_now = self.resolve(deeper)?;
        let path_before = earlier.resolve(deeper)?;
        (self.claim != earlier.claim || path_now != path_before).then_some(deeper)
    }
}

/// Lists the mounts that earlier deployments recorded on existing PVCs, for the directories that no service will use
/// any more. `targets` has the project's mounts by PVC.
fn list_dropped(
    context: &Context<'_>,
    targets: &BTreeMap<String, Targets>,
) -> Vec<MountedDirectory> {
    let mut dropped = Vec::new();
    for claim in context.settings.existing.iter().flat_map(|existing| &existing.claims) {
        let Some(name) = &claim.metadata.name else { continue };
        if is_used_by_inactive_service(context, name) {
            continue;
        }
        for (directory, earlier_targets) in read_targets(context, claim) {
            if targets.get(name).is_some_and(|of_claim| of_claim.contains_key(&directory)) {
                continue;
            }
            for target in earlier_targets {
                dropped.push(MountedDirectory {
                    claim: name.clone(),
                    directory: directory.clone(),
                    target,
                });
            }
        }
    }
    dropped
}

/// Whether a running service of another profile has the claim.
fn is_used_by_inactive_service(context: &Context<'_>, claim: &str) -> bool {
    let Some(existing) = &context.settings.existing else { return false };
    let inactive = context.project.inactive_services.iter();
    let pods = inactive
        .filter_map(|service| existing.templates.get(&names::service(service))?.spec.as_ref());
    let volumes = pods.flat_map(|pod| pod.volumes.iter().flatten());
    volumes
        .filter_map(|volume| volume.persistent_volume_claim.as_ref())
        .any(|source| source.claim_name == claim)
}

/// Reports an error if the newly mounted directory `mounted` takes the container path of one of `dropped`, the earlier
/// mounts whose data is no longer used. The error says whether the whole volume was renamed or the directory has moved.
fn check_first_use(
    context: &Context<'_>,
    mounted: &MountedDirectory,
    location: &Location,
    dropped: &[MountedDirectory],
) {
    for earlier in dropped {
        let Some(target) = mounted.find_hidden_path(earlier) else { continue };
        let target = target.to_owned();
        let claim = earlier.claim.clone();
        let is_whole_claim =
            earlier.directory == DATA || earlier.directory == format!("{DATA}/{}", archive::FILE);
        let kind = if is_whole_claim && claim != mounted.claim {
            let source =
                find_existing(context, &claim).and_then(|old| read_annotation(old, names::SOURCE));
            ErrorKind::Renamed { target, claim, origin: source.unwrap_or_default().to_owned() }
        } else {
            ErrorKind::Moved { target, claim, directory: earlier.directory.clone() }
        };
        context.report.fail(location.error(kind));
    }
}
