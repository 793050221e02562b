//! The release that each machine upgrades or rolls back to, which depends on its CPU architecture, and in a rollback
//! on the build that it ran.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::kinds::podium::cluster_upgrade::{
    ClusterUpgradeSpec, ClusterUpgradeStatus, OsSubstitute,
};
use podium_types::{OsImage, OsRelease};

use super::fleet::Member;

/// The number of machines that a message names.
const NAMES_MAX: usize = 3;

/// The target release of each machine.
#[derive(Debug, Clone)]
pub(super) enum Targets {
    All(OsRelease),
    ByArchitecture(BTreeMap<String, OsRelease>),
    /// The machines in `by_name` have their own builds of the `common` releases.
    Substituted {
        common: Box<Self>,
        by_name: BTreeMap<String, OsRelease>,
    },
}

impl Targets {
    /// The releases that the spec requests, if any.
    pub(super) fn from_spec(spec: &ClusterUpgradeSpec, members: &[Member<'_>]) -> Option<Self> {
        let common = match spec.architectures.is_empty() {
            true => Self::single(spec.release()?, members),
            false => Self::ByArchitecture(spec.releases_by_architecture()),
        };
        Some(common.substitute(&spec.substitutes, members))
    }

    /// The recorded rollback targets, if any.
    pub(super) fn recorded_for_rollback(
        status: &ClusterUpgradeStatus,
        members: &[Member<'_>],
    ) -> Option<Self> {
        let common = Self::common_for_rollback(status, members)?;
        Some(common.substitute(&status.before_substitutes, members))
    }

    fn common_for_rollback(status: &ClusterUpgradeStatus, members: &[Member<'_>]) -> Option<Self> {
        match status.before_by_architecture.is_empty() {
            true => status.before.clone().map(|release| Self::single(release, members)),
            false => Some(Self::ByArchitecture(status.before_by_architecture.clone())),
        }
    }

    /// Applies the substitutes that replace a machine's target. A machine that no longer has its own image, as after a
    /// reinstallation, keeps the common one.
    fn substitute(
        self,
        substitutes: &BTreeMap<String, OsSubstitute>,
        members: &[Member<'_>],
    ) -> Self {
        let find_own = |member: &Member<'_>| {
            let substitute = substitutes.get(member.name)?;
            let common = self.release_for(member)?;
            let image = OsImage { digest: substitute.digest.clone(), ..OsImage::default() };
            let own = OsRelease { version: common.version.clone(), image };
            let has_reported =
                member.status.is_some_and(|status| !status.running.digest.is_empty());
            let is_available = !has_reported || member.has_release(&own);
            let applies = common.image.digest == substitute.replaces && is_available;
            applies.then(|| (member.name.to_owned(), own))
        };
        let by_name = members.iter().filter_map(find_own).collect();
        Self::Substituted { common: Box::new(self), by_name }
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
            Self::Substituted { common, by_name } => {
                by_name.get(member.name).or_else(|| common.release_for(member))
            }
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
/// reached `targets`. `status.before_substitutes` has the machines that run another build of it. A recorded target does not change.
pub(super) fn add_rollback_targets(
    mut status: ClusterUpgradeStatus,
    members: &[Member<'_>],
    targets: &Targets,
) -> ClusterUpgradeStatus {
    let mut by_architecture = choose_rollback_targets(members, targets);
    if let Some(Targets::ByArchitecture(recorded)) = Targets::common_for_rollback(&status, members)
    {
        // A recorded target replaces the newly chosen one.
        by_architecture.extend(recorded);
    }
    status.before_by_architecture = by_architecture;
    if status.before.is_none() {
        status.before = most_common_release(members, |member| !targets.is_run_by(member));
    }
    let Some(common) = Targets::common_for_rollback(&status, members) else { return status };
    for member in members.iter().filter(|member| !targets.is_run_by(member)) {
        if let Some(substitute) = find_substitute(member, &common) {
            status.before_substitutes.entry(member.name.to_owned()).or_insert(substitute);
        }
    }
    status
}

/// Returns the build that a machine runs and has marked good, if it is another build of its `common` release. The
/// common build may lack this machine's drivers, and writing it would overwrite the image that is known to work.
fn find_substitute(member: &Member<'_>, common: &Targets) -> Option<OsSubstitute> {
    let release = common.release_for(member)?;
    let slot = &member.status?.running;
    let is_known_good = slot.blessed && !slot.digest.is_empty();
    let is_other_build = slot.version == release.version && slot.digest != release.image.digest;
    (is_known_good && is_other_build).then(|| OsSubstitute {
        digest: slot.digest.clone(),
        replaces: release.image.digest.clone(),
    })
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
