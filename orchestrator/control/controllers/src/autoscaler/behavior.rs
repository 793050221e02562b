//! How fast replicas follow what is wanted: `spec.behavior`.

use std::collections::VecDeque;
use std::time::Duration;

use podium_types::Quantity;
use podium_types::k8s::api::autoscaling::v2::{
    HPAScalingRules, HorizontalPodAutoscalerSpec as Spec,
};

use super::ConditionReason;
use crate::planted_bugs::{self, Bug};

/// No window and no period may be longer.
const MEMORY: Duration = Duration::from_secs(3600);

/// The rounds of one autoscaler, the latest first.
#[derive(Default)]
pub(super) struct History(VecDeque<ScaleSample>);

struct ScaleSample {
    at: Duration,
    /// The replicas that it found.
    present: i32,
    wanted: i32,
}

impl History {
    /// Notes what is wanted. Gives how many there shall be for now, and what limits that.
    pub(super) fn pace(
        &mut self,
        spec: &Spec,
        present: i32,
        wanted: i32,
        now: Duration,
    ) -> (i32, Option<ConditionReason>) {
        if self.0.is_empty() {
            self.0.push_front(ScaleSample { at: now, present, wanted: present });
        }
        self.0.retain(|round| now.saturating_sub(round.at) < MEMORY);
        self.0.push_front(ScaleSample { at: now, present, wanted });
        let lately = |way: Direction| self.within(way.window(spec), now).map(|round| round.wanted);
        let always_wanted = lately(Direction::Up).fold(wanted, i32::min);
        let ever_wanted = lately(Direction::Down).fold(wanted, i32::max);
        let steady = present.clamp(always_wanted, ever_wanted);
        let reach = |way| self.reach(spec, way, now).unwrap_or(present);
        let paced =
            steady.clamp(reach(Direction::Down).min(present), reach(Direction::Up).max(present));
        let bounded = paced.max(spec.min_replicas.unwrap_or(1)).min(spec.max_replicas);
        let limits = [
            (bounded < paced, "TooManyReplicas", "maxReplicas"),
            (bounded > paced, "TooFewReplicas", "minReplicas"),
            (paced < steady, "ScaleUpLimit", "behavior.scaleUp"),
            (paced > steady, "ScaleDownLimit", "behavior.scaleDown"),
        ];
        let limit = limits.into_iter().find(|(holds, ..)| *holds).map(|(_, reason, field)| {
            (reason, format!("the load asks for {steady} replicas, and {field} allows {bounded}"))
        });
        (bounded, limit)
    }

    fn within(&self, seconds: i32, now: Duration) -> impl Iterator<Item = &ScaleSample> {
        let span = Duration::from_secs(seconds.unsigned_abs().into());
        self.0.iter().take_while(move |round| now.saturating_sub(round.at) < span)
    }

    /// How far the policies let the replicas go; `None` for not at all.
    #[allow(clippy::arithmetic_side_effects, reason = "products of two `i32` fit in `i64`")]
    fn reach(&self, spec: &Spec, way: Direction, now: Duration) -> Option<i32> {
        let sign = if way == Direction::Up { 1 } else { -1 };
        let ends = way.policies(spec).into_iter().filter_map(|(unit, amount, period)| {
            let (start, amount) =
                (i64::from(self.within(period, now).last()?.present), i64::from(amount));
            let step = if unit == "Pods" { amount } else { (start * amount + 99) / 100 };
            Some((start + sign * step).max(0))
        });
        let end = match way.rules(spec).and_then(|rules| rules.select_policy.as_deref()) {
            Some("Disabled") => None,
            Some("Min") => ends.min_by_key(|end| sign * end),
            _ => ends.max_by_key(|end| sign * end),
        };
        end.map(|end| i32::try_from(end).unwrap_or(i32::MAX))
    }
}

/// Each has its rules. Where the user gives none, they are Kubernetes'.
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

    /// By which share of its target a metric may be off.
    pub(super) fn tolerance(self, spec: &Spec) -> f64 {
        let given = self.rules(spec).and_then(|it| Quantity::parse(&it.tolerance.as_ref()?.0).ok());
        given.map_or(0.1, |share| share.milli_value() as f64 / 1000.0)
    }

    /// For how many seconds a change must have been wanted.
    fn window(self, spec: &Spec) -> i32 {
        if planted_bugs::active(Bug::ShrinkAtOnce) {
            return 0;
        }
        let given = self.rules(spec).and_then(|rules| rules.stabilization_window_seconds);
        given.unwrap_or(if self == Self::Up { 0 } else { 300 })
    }

    /// Unit, amount, and in how many seconds.
    pub(super) fn policies(self, spec: &Spec) -> Vec<(&str, i32, i32)> {
        match self.rules(spec).and_then(|rules| rules.policies.as_ref()) {
            Some(given) => {
                given.iter().map(|it| (&*it.type_, it.value, it.period_seconds)).collect()
            }
            None => vec![("Pods", 4, 15), ("Percent", 100, 15)],
        }
    }
}
