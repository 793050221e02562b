//! The release that each machine upgrades or rolls back to, which depends on its CPU architecture.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::kinds::podium::cluster_upgrade::{ClusterUpgradeSpec, ClusterUpgradeStatus};
use podium_types::{OsImage, OsRelease};

use super::fleet::Member;

/// The number of machines that a message names.
const NAMES_MAX: usize = 3;

/// The target release of each machine.
#[derive(Debug, Clone)]
pub(super) enum Targets {
    All(OsRelease),
    ByArchitecture(BTreeMap<String, OsRelease>),
}

impl Targets {
    /// The releases that the spec requests, if any.
    pub(super) fn from_spec(spec: &ClusterUpgradeSpec, members: &[Member<'_>]) -> Option<Self> {
        match spec.architectures.is_empty() {
            true => spec.release().map(|release| Self::single(release, members)),
            false => Some(Self::ByArchitecture(spec.releases_by_architecture())),
        }
    }

    /// The recorded rollback targets, if any.
    pub(super) fn recorded_for_rollback(
        status: &ClusterUpgradeStatus,
        members: &[Member<'_>],
    ) -> Option<Self> {
        match status.before_by_architecture.is_empty() {
            true => status.before.clone().map(|release| Self::single(release, members)),
            false => Some(Self::ByArchitecture(status.before_by_architecture.clone())),
        }
    }

    /// In a mixed cluster, an image of unspecified architecture is only for that of the machines that have it.
    fn single(release: OsRelease, members: &[Member<'_>]) -> Self {
        if architectures(members).len() <= 1 {
            return Self::All(release);
        }
        let holder = members
            .iter()
            .filter(|member| member.has_release(&release))
            .find_map(|member| member.architecture);
        Self::ByArchitecture(
            holder.map(|architecture| (architecture.to_owned(), release)).into_iter().collect(),
        )
    }

    pub(super) fn release_for(&self, member: &Member<'_>) -> Option<&OsRelease> {
        match self {
            Self::All(release) => Some(release),
            Self::ByArchitecture(releases) => releases.get(member.architecture?),
        }
    }

    /// Whether the machine runs its target release.
    pub(super) fn is_run_by(&self, member: &Member<'_>) -> bool {
        self.release_for(member).is_some_and(|release| member.runs_release(release))
    }

    /// One message for each architecture that has machines but no image.
    pub(super) fn missing(&self, members: &[Member<'_>]) -> Vec<String> {
        let mut lacking = BTreeMap::<&str, Vec<&str>>::new();
        for member in members.iter().filter(|member| self.release_for(member).is_none()) {
            if let Some(architecture) = member.architecture {
                lacking.entry(architecture).or_default().push(member.name);
            }
        }
        let describe = |(architecture, mut names): (&str, Vec<&str>)| {
            if names.len() > NAMES_MAX {
                names.truncate(NAMES_MAX);
                names.push("...");
            }
            format!(
                "no image for {architecture} ({}): set one for each architecture in spec.architectures",
                names.join(", ")
            )
        };
        lacking.into_iter().map(describe).collect()
    }
}

fn architectures<'a>(members: &[Member<'a>]) -> BTreeSet<&'a str> {
    members.iter().filter_map(|member| member.architecture).collect()
}

/// Records the rollback targets that the status lacks: `status.before` for the cluster, and
/// `status.before_by_architecture` for a mixed one. Each is the most common release among the machines that have not
/// reached `targets`. A recorded target does not change.
pub(super) fn add_rollback_targets(
    mut status: ClusterUpgradeStatus,
    members: &[Member<'_>],
    targets: &Targets,
) -> ClusterUpgradeStatus {
    let mut by_architecture = choose_rollback_targets(members, targets);
    if let Some(Targets::ByArchitecture(recorded)) =
        Targets::recorded_for_rollback(&status, members)
    {
        // A recorded target replaces the newly chosen one.
        by_architecture.extend(recorded);
    }
    status.before_by_architecture = by_architecture;
    if status.before.is_none() {
        status.before = most_common_release(members, |member| !targets.is_run_by(member));
    }
    status
}

/// The rollback target of each architecture. Empty unless the cluster is mixed.
fn choose_rollback_targets(
    members: &[Member<'_>],
    targets: &Targets,
) -> BTreeMap<String, OsRelease> {
    let architectures = architectures(members);
    if architectures.len() <= 1 {
        return BTreeMap::new();
    }
    let releases = architectures.into_iter().filter_map(|architecture| {
        let release = most_common_release(members, |member| {
            member.architecture == Some(architecture) && !targets.is_run_by(member)
        })?;
        Some((architecture.to_owned(), release))
    });
    releases.collect()
}

/// The most common release that the selected machines run and have marked good.
pub(super) fn most_common_release(
    members: &[Member<'_>],
    is_selected: impl Fn(&Member<'_>) -> bool,
) -> Option<OsRelease> {
    let mut counts = BTreeMap::new();
    for member in members.iter().filter(|member| is_selected(member)) {
        let Some(slot) = member.status.map(|status| &status.running) else { continue };
        if slot.blessed && !slot.digest.is_empty() {
            *counts.entry((&slot.digest, &slot.version)).or_insert(0_usize) += 1;
        }
    }
    let ((digest, version), _) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    // An earlier request for this release has its image source and signer.
    let orders = members.iter().filter_map(|member| member.order);
    let image = orders.map(|order| &order.image).find(|image| image.digest == *digest);
    let digest_only = || OsImage { digest: digest.clone(), ..OsImage::default() };
    Some(OsRelease { version: version.clone(), image: image.cloned().unwrap_or_else(digest_only) })
}
