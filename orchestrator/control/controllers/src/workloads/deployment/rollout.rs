//! Rollout arithmetic (`maxSurge`, `maxUnavailable`, proportional scaling): computes each ReplicaSet's replicas from
//! [`ReplicaSets`] alone.

use podium_types::k8s::api::apps::v1::Deployment;
use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;

use super::replica_sets::{PlannedReplicaSet, ReplicaSets};
use crate::planted_bugs::{self, Bug};
use crate::selector::Labels;

/// Annotation with the Deployment's `spec.replicas` when the ReplicaSet was last scaled.
const DESIRED: &str = "deployment.kubernetes.io/desired-replicas";
/// Annotation with `spec.replicas + maxSurge` when the ReplicaSet was last scaled.
const MAX: &str = "deployment.kubernetes.io/max-replicas";

/// The bounds of a rollout, as numbers of pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Limits {
    /// `spec.replicas`.
    pub(super) desired: i32,
    /// `maxSurge`, in pods.
    pub(super) surge: i32,
    /// `maxUnavailable`, in pods.
    pub(super) unavailable: i32,
    /// Whether the strategy is `Recreate`.
    pub(super) recreate: bool,
}

impl Limits {
    /// Resolves percentages against `spec.replicas`, rounding the surge up and unavailability down. If both are zero,
    /// one pod may be unavailable so that the rollout can progress.
    pub(super) fn from_deployment(deployment: &Deployment) -> Self {
        let desired = deployment.spec.replicas.unwrap_or(1).max(0);
        let strategy = deployment.spec.strategy.as_ref();
        let recreate =
            strategy.is_some_and(|strategy| strategy.type_.as_deref() == Some("Recreate"));
        if recreate {
            return Self { desired, surge: 0, unavailable: 0, recreate };
        }
        let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
        let quarter = IntOrString::String("25%".to_owned());
        let surge = rolling.and_then(|rolling| rolling.max_surge.as_ref()).unwrap_or(&quarter);
        let surge = scaled_value(surge, desired, |n| n.saturating_add(99) / 100);
        let unavailable = rolling.and_then(|rolling| rolling.max_unavailable.as_ref());
        let unavailable = scaled_value(unavailable.unwrap_or(&quarter), desired, |n| n / 100);
        let unavailable = if surge == 0 && unavailable == 0 { 1 } else { unavailable };
        Self { desired, surge, unavailable: unavailable.min(desired), recreate }
    }

    /// The maximum number of pods.
    pub(super) fn max_pods(&self) -> i32 {
        self.desired.saturating_add(self.surge)
    }

    /// The minimum number of available pods.
    pub(super) fn min_available(&self) -> i32 {
        self.desired.saturating_sub(self.unavailable)
    }

    /// Records the Deployment's desired and maximum replicas in a ReplicaSet's annotations.
    pub(super) fn annotate(&self, annotations: &mut Labels) {
        annotations.insert(DESIRED.to_owned(), self.desired.to_string());
        annotations.insert(MAX.to_owned(), self.max_pods().to_string());
    }
}

/// Resolves a number or a percentage of `total`. `divide_by_100` chooses the rounding.
fn scaled_value(value: &IntOrString, total: i32, divide_by_100: impl Fn(i64) -> i64) -> i32 {
    let number = match value {
        IntOrString::Int(number) => i64::from(*number),
        IntOrString::String(text) => {
            let percent = text.strip_suffix('%').and_then(|text| text.parse::<i64>().ok());
            divide_by_100(percent.unwrap_or_default().saturating_mul(i64::from(total)))
        }
    };
    i32::try_from(number.max(0)).unwrap_or(i32::MAX)
}

/// Whether the Deployment was resized since its ReplicaSets were last scaled.
pub(super) fn was_resized(sets: &ReplicaSets, limits: &Limits) -> bool {
    let recorded_desired =
        |set: &PlannedReplicaSet| set.annotations.get(DESIRED)?.parse::<i32>().ok();
    let mut running = sets.all().filter(|set| set.replicas > 0);
    running.any(|set| {
        recorded_desired(set).is_some_and(|recorded_desired| recorded_desired != limits.desired)
    })
}

/// Applies the Deployment's size without advancing the rollout: entirely to a single active ReplicaSet, otherwise
/// proportionally.
pub(super) fn scale_in_proportion(sets: &mut ReplicaSets, limits: &Limits) {
    let running = sets.all().filter(|set| set.replicas > 0).count();
    if running <= 1 {
        scale_only_one(sets, limits);
        return;
    }
    if is_saturated(sets, limits) {
        sets.old.iter_mut().for_each(|set| set.replicas = 0);
        return;
    }
    if !limits.recreate {
        distribute(sets, limits);
    }
}

/// Scales the active ReplicaSet or, if there is none, the new or newest one.
fn scale_only_one(sets: &mut ReplicaSets, limits: &Limits) {
    let total_pods = sets.sum(PlannedReplicaSet::surge_usage);
    let newest_old = sets.old.last().map(|set| set.key.clone());
    let has_new = sets.new.is_some();
    let none_is_active = sets.all().all(|set| set.replicas == 0);
    let chosen = sets.all_mut().find(|set| {
        set.replicas > 0 || (none_is_active && (has_new || Some(&set.key) == newest_old.as_ref()))
    });
    if let Some(set) = chosen {
        let other_pods = total_pods.saturating_sub(set.surge_usage());
        // The surge limit restricts growth, but never shrinks the ReplicaSet.
        let max_replicas = limits.max_pods().saturating_sub(other_pods).max(set.replicas);
        set.replicas = limits.desired.min(max_replicas);
    }
}

/// Whether the new ReplicaSet alone satisfies the Deployment.
fn is_saturated(sets: &ReplicaSets, limits: &Limits) -> bool {
    sets.new.as_ref().is_some_and(|new| {
        let recorded_desired = new
            .annotations
            .get(DESIRED)
            .and_then(|recorded_desired| recorded_desired.parse::<i32>().ok());
        new.replicas == limits.desired
            && recorded_desired == Some(limits.desired)
            && new.pods.available == limits.desired
    })
}

/// Kubernetes' proportional scaling: scales each active ReplicaSet, largest first, by the ratio of the new to the old
/// maximum size. The rounding remainder goes to the first.
fn distribute(sets: &mut ReplicaSets, limits: &Limits) {
    let allowed = if limits.desired > 0 { limits.max_pods() } else { 0 };
    let wanted = sets.sum(|set| set.replicas);
    let to_add = if allowed > wanted {
        allowed.saturating_sub(sets.sum(PlannedReplicaSet::surge_usage)).max(0)
    } else {
        allowed.saturating_sub(wanted)
    };
    let mut running: Vec<&mut PlannedReplicaSet> =
        sets.all_mut().filter(|set| set.replicas > 0).collect();
    // Newer first when growing, older first when shrinking, among those of one size.
    running.sort_by_key(|set| {
        let created = set.before.as_ref().and_then(|set| set.metadata.creation_timestamp.clone());
        (created, set.key.clone())
    });
    if to_add > 0 {
        running.reverse();
    }
    running.sort_by_key(|set| std::cmp::Reverse(set.replicas));
    let mut added = 0_i32;
    for set in &mut running {
        let share = proportional_change(set, limits);
        let left = to_add.saturating_sub(added);
        let share = if to_add > 0 { share.clamp(0, left) } else { share.clamp(left, 0) };
        added = added.saturating_add(share);
        set.replicas = set.replicas.saturating_add(share);
    }
    if let Some(first) = running.first_mut() {
        first.replicas = first.replicas.saturating_add(to_add.saturating_sub(added)).max(0);
    }
}

/// Returns the change in replicas that keeps a ReplicaSet's proportion of the Deployment's maximum size.
fn proportional_change(set: &PlannedReplicaSet, limits: &Limits) -> i32 {
    if limits.desired == 0 {
        return set.replicas.saturating_neg();
    }
    let before = set.annotations.get(MAX).and_then(|max_pods| max_pods.parse::<i64>().ok());
    let before =
        before.filter(|before| *before > 0).unwrap_or_else(|| i64::from(limits.max_pods()));
    let scaled = i64::from(set.replicas).saturating_mul(limits.max_pods().into());
    // Rounded to the nearest.
    let size = scaled.saturating_add(before / 2).checked_div(before).unwrap_or_default();
    i32::try_from(size).unwrap_or(i32::MAX).saturating_sub(set.replicas)
}

/// Recreate strategy: scales the old ReplicaSets to zero, then scales up the new one. Old pods must be gone and old
/// desired replicas zero, since a ReplicaSet would otherwise replace deleted pods.
pub(super) fn recreate(sets: &mut ReplicaSets, limits: &Limits) {
    let old_ended = sets.old_pods() == 0 && sets.old.iter().all(|set| set.replicas == 0);
    sets.old.iter_mut().for_each(|set| set.replicas = 0);
    if let Some(new) = &mut sets.new
        && (old_ended || new.replicas > limits.desired)
    {
        new.replicas = limits.desired;
    }
}

/// Rolling update: one scale-up and one scale-down, each safe on its own.
pub(super) fn step_rolling_update(sets: &mut ReplicaSets, limits: &Limits) {
    let surge_budget = limits.max_pods().saturating_sub(sets.sum(PlannedReplicaSet::surge_usage));
    let Some(new) = &mut sets.new else { return };
    if new.replicas >= limits.desired || planted_bugs::active(Bug::ExceedSurge) {
        new.replicas = limits.desired;
    } else {
        // Scaling up to the existing pod count uses no surge budget.
        let excess_pods = new.pods.active.saturating_sub(new.replicas).max(0);
        let increase = surge_budget
            .max(0)
            .saturating_add(excess_pods)
            .min(limits.desired.saturating_sub(new.replicas));
        new.replicas = new.replicas.saturating_add(increase);
    }
    // The old replicas are added last: subtracting from a saturated sum would remove only a few of them with each
    // write.
    let new_above_minimum = new.available().saturating_sub(limits.min_available());
    let removable =
        sets.old.iter().map(|set| set.replicas).fold(new_above_minimum, i32::saturating_add);
    drop_unavailable(&mut sets.old, removable);
    drop_available(sets, limits);
}

/// Removes unavailable old pods first: that costs no availability, and they may be blocking the rollout.
fn drop_unavailable(old: &mut [PlannedReplicaSet], mut removable: i32) {
    for set in old {
        let drop = set.replicas.saturating_sub(set.available()).min(removable).max(0);
        set.replicas = set.replicas.saturating_sub(drop);
        removable = removable.saturating_sub(drop);
    }
}

fn drop_available(sets: &mut ReplicaSets, limits: &Limits) {
    let mut removable =
        sets.sum(PlannedReplicaSet::available).saturating_sub(limits.min_available());
    for set in &mut sets.old {
        let drop = set.replicas.min(removable).max(0);
        set.replicas = set.replicas.saturating_sub(drop);
        removable = removable.saturating_sub(drop);
    }
}
