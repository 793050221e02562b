//! Scheduler score plugins: rank the feasible nodes, higher being better.
//!
//! Each component ranges from 0 to `FULL`, fine enough that one small pod on a large node makes a difference. The pod's
//! profile sets the weights.

use super::candidates::Candidate;
use super::profile::Profile;
use super::{filter, node_affinity};
use crate::pod::Spec;
use podium_pod_lifecycle::resources::Resources;

pub(super) const FULL: i64 = 10_000;
/// The largest weight that a preferred affinity term can have.
const STRONGEST: i64 = 100;
/// The image locality score for [`LARGE_BYTES`] of cached images. It is low because a pull happens once, while a
/// placement lasts.
const IMAGES_WORTH: i64 = FULL / 10;
const LARGE_BYTES: i64 = 500 << 20;

/// The maximum topology spread score; see [`of_spread`].
pub(super) fn max_spread_score(profile: &Profile<'_>) -> i64 {
    profile.weights.spread.saturating_mul(FULL)
}

/// Scores taints, node affinity, free resources and image locality. Except with bin packing, the score only decreases
/// within a cycle.
#[allow(
    clippy::arithmetic_side_effects,
    reason = "validated weights times scores of at most `FULL`"
)]
pub(super) fn of_node(profile: &Profile<'_>, spec: &Spec, candidate: &Candidate<'_>) -> i64 {
    let Some(node) = &candidate.node_info.node else { return 0 };
    let taints = if candidate.node_info.is_schedulable {
        0
    } else {
        i64::try_from(filter::discouraging_taints(&spec.tolerations, node)).unwrap_or(FULL)
    };
    let preferred = node_affinity::preference(spec, node).clamp(-STRONGEST, STRONGEST);
    let free = free_fraction(candidate, &spec.resources.requests);
    let weights = &profile.weights;
    weights.taints * (FULL / (1 + taints))
        + weights.node_affinity * preferred * (FULL / STRONGEST)
        + weights.resources * if profile.is_bin_packing { FULL - free } else { free }
        + weights.images * images(spec, candidate)
}

/// The image locality score.
fn images(spec: &Spec, candidate: &Candidate<'_>) -> i64 {
    let cached_bytes =
        spec.containers.iter().map(|container| candidate.node_info.image_bytes(&container.image));
    IMAGES_WORTH.saturating_mul(cached_bytes.fold(0, i64::saturating_add).clamp(0, LARGE_BYTES))
        / LARGE_BYTES
}

/// The inter-pod affinity score, from a preference value in thousandths.
pub(super) fn of_pod_affinity(profile: &Profile<'_>, preference: i64) -> i64 {
    profile.weights.pod_affinity.saturating_mul(preference).saturating_mul(FULL / 1000)
}

/// Converts extender points to a node score. Ten points equal the maximum of one score plugin, as in Kubernetes.
pub(super) fn of_points(points: i64) -> i64 {
    points.saturating_mul(FULL / 10)
}

/// The topology spread score, from per-constraint scores between 0 and [`FULL`].
pub(super) fn of_spread(profile: &Profile<'_>, scores: impl ExactSizeIterator<Item = i64>) -> i64 {
    let count = i64::try_from(scores.len()).unwrap_or(1);
    profile
        .weights
        .spread
        .saturating_mul(scores.sum::<i64>().checked_div(count).unwrap_or_default())
}

/// The average fraction of CPU, memory and pod slots left free after the placement.
fn free_fraction(candidate: &Candidate<'_>, requests: &Resources) -> i64 {
    let share = |allocatable: i64, taken: i64, requested: i64| {
        let free = allocatable.saturating_sub(taken).saturating_sub(requested).max(0);
        FULL.saturating_mul(free).checked_div(allocatable.max(0)).unwrap_or_default()
    };
    let allocatable = &candidate.node_info.allocatable;
    let usage = candidate.usage();
    let taken = &usage.requests;
    let pods = i64::try_from(usage.pods).unwrap_or(i64::MAX);
    let cpu = share(allocatable.cpu_milli(), taken.cpu_milli(), requests.cpu_milli());
    let memory = share(allocatable.memory_bytes(), taken.memory_bytes(), requests.memory_bytes());
    cpu.saturating_add(memory).saturating_add(share(allocatable.pods(), pods, 1)) / 3
}
