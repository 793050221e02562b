//! How good a node that fits is for a pod: the larger the better.
//!
//! Each part is from 0 to `FULL`, fine enough that one small pod on a large node makes a difference. How much each
//! counts, the pod's profile says.

use super::candidates::Candidate;
use super::profile::Profile;
use super::{filter, node_affinity};
use crate::pod::Spec;
use podium_pod_lifecycle::resources::Resources;

pub(super) const FULL: i64 = 10_000;
/// The largest weight of one preference of a pod.
const STRONGEST: i64 = 100;
/// What images of [`LARGE_BYTES`] are worth: a pod starts once, and lives with its neighbours for long.
const IMAGES_WORTH: i64 = FULL / 10;
const LARGE_BYTES: i64 = 500 << 20;

/// What the best place is worth; see [`of_place`].
pub(super) fn best_place(profile: &Profile<'_>) -> i64 {
    profile.weights.spread.saturating_mul(FULL)
}

/// What a node is worth by itself: taints, preferences, room and images. Unless the pod packs, this only falls within one pass.
#[allow(
    clippy::arithmetic_side_effects,
    reason = "validated weights times scores of at most `FULL`"
)]
pub(super) fn of_node(profile: &Profile<'_>, spec: &Spec, candidate: &Candidate<'_>) -> i64 {
    let Some(node) = &candidate.book.node else { return 0 };
    let taints = if candidate.book.open {
        0
    } else {
        i64::try_from(filter::discouraging_taints(&spec.tolerations, node)).unwrap_or(FULL)
    };
    let preferred = node_affinity::preference(spec, node).clamp(-STRONGEST, STRONGEST);
    let room = room(candidate, &spec.needs.requests);
    let weights = &profile.weights;
    weights.taints * (FULL / (1 + taints))
        + weights.node_affinity * preferred * (FULL / STRONGEST)
        + weights.resources * if profile.packs { FULL - room } else { room }
        + weights.images * images(spec, candidate)
}

/// What it is worth that a pod need not fetch its images.
fn images(spec: &Spec, candidate: &Candidate<'_>) -> i64 {
    let there =
        spec.containers.iter().map(|container| candidate.book.image_bytes(&container.image));
    IMAGES_WORTH.saturating_mul(there.fold(0, i64::saturating_add).clamp(0, LARGE_BYTES))
        / LARGE_BYTES
}

/// What its company is worth, by the pod's liking of it in thousandths of all its preferences.
pub(super) fn of_company(profile: &Profile<'_>, liking: i64) -> i64 {
    profile.weights.pod_affinity.saturating_mul(liking).saturating_mul(FULL / 1000)
}

/// What the points of extenders are worth: ten are as much as any other part, as in Kubernetes.
pub(super) fn of_points(points: i64) -> i64 {
    points.saturating_mul(FULL / 10)
}

/// What its place is worth, by the marks that each spread gives it, from 0 to [`FULL`].
pub(super) fn of_place(profile: &Profile<'_>, marks: impl ExactSizeIterator<Item = i64>) -> i64 {
    let count = i64::try_from(marks.len()).unwrap_or(1);
    profile.weights.spread.saturating_mul(marks.sum::<i64>().checked_div(count).unwrap_or_default())
}

/// The share of processors, memory and pods that would be free, on average.
fn room(candidate: &Candidate<'_>, requests: &Resources) -> i64 {
    let share = |all: i64, taken: i64, more: i64| {
        let free = all.saturating_sub(taken).saturating_sub(more).max(0);
        FULL.saturating_mul(free).checked_div(all.max(0)).unwrap_or_default()
    };
    let (all, usage) = (&candidate.book.allocatable, candidate.usage());
    let taken = &usage.requests;
    let pods = i64::try_from(usage.pods).unwrap_or(i64::MAX);
    let cpu = share(all.cpu_milli(), taken.cpu_milli(), requests.cpu_milli());
    let memory = share(all.memory_bytes(), taken.memory_bytes(), requests.memory_bytes());
    cpu.saturating_add(memory).saturating_add(share(all.pods(), pods, 1)) / 3
}
