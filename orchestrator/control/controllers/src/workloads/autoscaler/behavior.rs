//! HPA scaling behavior (`spec.behavior`): stabilization windows and rate-limiting policies.

use std::collections::VecDeque;
use std::time::Duration;

use podium_types::Quantity;
use podium_types::k8s::api::autoscaling::v2::{
    HPAScalingRules, HorizontalPodAutoscalerSpec as Spec,
};

use super::ConditionReason;
use crate::planted_bugs::{self, Bug};

/// The maximum stabilization window or policy period.
const MAX_HISTORY: Duration = Duration::from_secs(3600);

/// The recommendation history of one HPA, newest first.
#[derive(Default)]
pub(super) struct History(VecDeque<ScaleSample>);

struct ScaleSample {
    at: Duration,
    /// The replica count observed in this round.
    current: i32,
    desired: i32,
}

impl History {
    /// Records the desired replica count. Returns the count to apply now and the limit that applied, if any.
    pub(super) fn apply_behavior(
        &mut self,
        spec: &Spec,
        current: i32,
        desired: i32,
        now: Duration,
    ) -> (i32, Option<ConditionReason>) {
        if self.0.is_empty() {
            self.0.push_front(ScaleSample { at: now, current, desired: current });
        }
        self.0.retain(|round| now.saturating_sub(round.at) < MAX_HISTORY);
        self.0.push_front(ScaleSample { at: now, current, desired });
        // Scale up only to the lowest recommendation in its window, and down only to the highest in its own.
        let in_window = |direction: Direction| {
            self.within(direction.window(spec), now).map(|round| round.desired)
        };
        let lowest = in_window(Direction::Up).fold(desired, i32::min);
        let highest = in_window(Direction::Down).fold(desired, i32::max);
        let stabilized = current.clamp(lowest, highest);
        let policy_limit = |direction| self.policy_limit(spec, direction, now).unwrap_or(current);
        let rate_limited = stabilized.clamp(
            policy_limit(Direction::Down).min(current),
            policy_limit(Direction::Up).max(current),
        );
        let bounded = rate_limited.max(spec.min_replicas.unwrap_or(1)).min(spec.max_replicas);
        // Whether each limit applies, its condition reason, and the field that sets it.
        let limits = [
            (bounded < rate_limited, "TooManyReplicas", "maxReplicas"),
            (bounded > rate_limited, "TooFewReplicas", "minReplicas"),
            (rate_limited < stabilized, "ScaleUpLimit", "behavior.scaleUp"),
            (rate_limited > stabilized, "ScaleDownLimit", "behavior.scaleDown"),
        ];
        let limit = limits.into_iter().find(|(applies, ..)| *applies).map(|(_, reason, field)| {
            (
                reason,
                format!("the metrics call for {stabilized} replicas, but {field} allows {bounded}"),
            )
        });
        (bounded, limit)
    }

    fn within(&self, seconds: i32, now: Duration) -> impl Iterator<Item = &ScaleSample> {
        let span = Duration::from_secs(seconds.unsigned_abs().into());
        self.0.iter().take_while(move |round| now.saturating_sub(round.at) < span)
    }

    /// Returns the furthest replica count that the policies allow, or `None` if they allow no scaling.
    #[allow(clippy::arithmetic_side_effects, reason = "products of two `i32` fit in `i64`")]
    fn policy_limit(&self, spec: &Spec, direction: Direction, now: Duration) -> Option<i32> {
        let sign = if direction == Direction::Up { 1 } else { -1 };
        let limits = direction.policies(spec).into_iter().filter_map(|(unit, amount, period)| {
            let start = i64::from(self.within(period, now).last()?.current);
            let amount = i64::from(amount);
            let step = if unit == "Pods" { amount } else { (start * amount + 99) / 100 };
            Some((start + sign * step).max(0))
        });
        let limit = match direction.rules(spec).and_then(|rules| rules.select_policy.as_deref()) {
            Some("Disabled") => None,
            Some("Min") => limits.min_by_key(|limit| sign * limit),
            _ => limits.max_by_key(|limit| sign * limit),
        };
        limit.map(|limit| i32::try_from(limit).unwrap_or(i32::MAX))
    }
}

/// A scaling direction. Each has its own rules, which default to those of Kubernetes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Up,
    Down,
}

impl Direction {
    fn rules(self, spec: &Spec) -> Option<&HPAScalingRules> {
        let behavior = spec.behavior.as_ref()?;
        if self == Self::Up { behavior.scale_up.as_ref() } else { behavior.scale_down.as_ref() }
    }

    /// The fraction by which a metric may deviate from its target.
    pub(super) fn tolerance(self, spec: &Spec) -> f64 {
        let configured =
            self.rules(spec).and_then(|rules| Quantity::parse(&rules.tolerance.as_ref()?.0).ok());
        configured.map_or(0.1, |share| share.milli_value() as f64 / 1000.0)
    }

    /// The stabilization window, in seconds.
    fn window(self, spec: &Spec) -> i32 {
        if planted_bugs::active(Bug::ShrinkAtOnce) {
            return 0;
        }
        let configured = self.rules(spec).and_then(|rules| rules.stabilization_window_seconds);
        configured.unwrap_or(if self == Self::Up { 0 } else { 300 })
    }

    /// The scaling policies as `(type, value, period in seconds)`.
    pub(super) fn policies(self, spec: &Spec) -> Vec<(&str, i32, i32)> {
        match self.rules(spec).and_then(|rules| rules.policies.as_ref()) {
            Some(configured) => configured
                .iter()
                .map(|policy| (&*policy.type_, policy.value, policy.period_seconds))
                .collect(),
            None => vec![("Pods", 4, 15), ("Percent", 100, 15)],
        }
    }
}
