//! Refuses changes after which services would lose sight of their data.

use podium_types::k8s::api::core::v1::{PersistentVolumeClaim, PodTemplateSpec};
use podium_types::storage::{PROVISIONER, SELECTED_NODE};
use podium_types::volume_driver::{self, DataLocation};

use super::records::read_targets;
use super::{Claims, find_existing, name_anonymous, read_annotation};
use crate::error::ErrorKind;
use crate::translate::mounts::{Mount, Mounts, Source};
use crate::translate::{Context, names};

impl Claims {
    /// No pod can mount local volumes that are on two machines.
    pub(super) fn check_groups(&self, context: &Context<'_>) {
        for group in &self.groups {
            let mut placed =
                group.iter().filter_map(|name| Some((name, find_node(context, name)?)));
            let Some((first, first_node)) = placed.next() else { continue };
            let Some((second, _)) = placed.find(|(_, node)| *node != first_node) else { continue };
            let kind = ErrorKind::SeparateMachines { first: first.clone(), second: second.clone() };
            context.report.fail(self.claims[second].location.error(kind));
        }
    }

    /// Reports a mount whose data is in an existing PVC that the project no longer uses, so that it would now get the
    /// project's files or a temporary volume.
    pub(super) fn check_abandoned(&self, context: &Context<'_>, mounts: &[&Mount]) {
        if context.settings.allows_empty_volumes {
            return;
        }
        for existing in context.settings.existing.iter().flat_map(|existing| &existing.claims) {
            let Some(name) = &existing.metadata.name else { continue };
            let Some(origin) = read_annotation(existing, names::SOURCE) else { continue };
            if self.claims.contains_key(name) || existing.metadata.deletion_timestamp.is_some() {
                continue;
            }
            let Some(mount) =
                mounts.iter().find(|mount| has_source_of_claim(context, mount, name, origin))
            else {
                continue;
            };
            let kind = ErrorKind::Abandoned { target: mount.target.clone(), claim: name.clone() };
            context.report.fail(mount.location.error(kind));
        }
    }
}

/// Warns of each path of a machine that a service gets for the first time, and refuses one that takes the place of a claim.
pub(super) fn check_machine_paths(context: &Context<'_>, mounts: &Mounts<'_>) {
    let Some(existing) = context.existing() else { return };
    for (service, mount) in
        mounts.iter().flat_map(|(service, mounts)| mounts.iter().map(move |mount| (service, mount)))
    {
        let Source::Host { path, is_data: true, .. } = &mount.source else { continue };
        let deployed = existing
            .templates
            .get(&names::service(service))
            .and_then(|template| template.spec.as_ref());
        let mut volumes = deployed.into_iter().flat_map(|spec| spec.volumes.iter().flatten());
        if volumes
            .any(|volume| volume.host_path.as_ref().is_some_and(|source| source.path == *path))
        {
            continue;
        }
        let had_target = |claim: &&PersistentVolumeClaim| {
            let is_mounted_by_other = existing.templates.iter().any(|(name, template)| {
                *name != names::service(service) && mounts_claim(template, claim)
            });
            let is_own = deployed.is_some()
                && mounts_claim(&existing.templates[&names::service(service)], claim);
            (is_own || !is_mounted_by_other)
                && read_targets(context, claim)
                    .values()
                    .any(|targets| targets.contains(&mount.target))
        };
        match existing.claims.iter().find(had_target).and_then(|claim| claim.metadata.name.as_ref())
        {
            Some(claim) if !context.settings.allows_empty_volumes => {
                let message = format!(
                    "{} has its data in claim {claim}, and {path} of the machine does not get it. Stop the service, and fetch the data with the command `cp`. Then deploy with --empty-volumes, and copy it back",
                    mount.target
                );
                context.report.reject_difference(&mount.location, message);
            }
            Some(_) | None => {
                let message = format!(
                    "{path} is a path of the machine: it starts empty unless it exists there, and backups leave it out"
                );
                context.report.warn(&mount.location, message);
            }
        }
    }
}

fn mounts_claim(template: &PodTemplateSpec, claim: &PersistentVolumeClaim) -> bool {
    let volumes = template.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes
        .filter_map(|volume| volume.persistent_volume_claim.as_ref())
        .any(|source| Some(&source.claim_name) == claim.metadata.name.as_ref())
}

fn find_node<'a>(context: &Context<'a>, claim: &str) -> Option<&'a str> {
    let claim = find_existing(context, claim)?;
    let driver = volume_driver::named(read_annotation(claim, PROVISIONER)?)?;
    if driver.location != DataLocation::OneMachine {
        return None;
    }
    read_annotation(claim, SELECTED_NODE)
}

/// Whether a mount names the source for which a claim was created.
fn has_source_of_claim(context: &Context<'_>, mount: &Mount, claim: &str, origin: &str) -> bool {
    match (&mount.source, origin.split_once(' ')) {
        (Source::Anonymous { service, .. }, _) => name_anonymous(service, &mount.target) == claim,
        (Source::Local { path, .. }, Some(("directory" | "file", portable))) => {
            let root = context.project.resolve(portable);
            path.starts_with(&root) || root.starts_with(path)
        }
        _ => false,
    }
}
