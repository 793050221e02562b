//! Refuses changes after which services would lose sight of their data.

use podium_types::storage::{PROVISIONER, SELECTED_NODE};
use podium_types::volume_driver::{self, DataLocation};

use super::{Claims, find_existing, name_anonymous, read_annotation};
use crate::error::ErrorKind;
use crate::translate::mounts::{Mount, Source};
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
