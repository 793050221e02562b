//! What the scheduler has tried, counted in pods.

use std::time::Duration;

use podium_controllers::driver::{Call, CallResult};
use podium_controllers::scheduler;
use podium_types::{Step, object};

/// What has come of one pass of the scheduler.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SchedulingAttempts {
    /// Pods that are bound.
    pub scheduled: usize,
    /// Pods that were told that there is no node for them, or another reason than before.
    pub unschedulable: usize,
    /// Pods for which a node was found, and that are not known to be bound to it.
    pub failed: usize,
    /// From the beginning of its plan until all was written.
    pub time: Duration,
}

/// A pass whose calls are under way.
pub(crate) struct SchedulingCycle {
    /// For each call: how many pods it binds.
    binds: Vec<usize>,
    unschedulable: usize,
}

impl SchedulingCycle {
    /// `None` if these are the calls of another controller.
    pub(crate) fn of(controller: &str, calls: &[Call]) -> Option<Self> {
        let binds = |call: &Call| if let Step::Bind { pods } = &call.step { pods.len() } else { 0 };
        let refuses = |call: &&Call| {
            let Step::Patch { patch, .. } = &call.step else { return false };
            let conditions = object::list_at(patch, &["status", "conditions"]);
            conditions.iter().any(|it| it["reason"] == "Unschedulable")
        };
        (controller == scheduler::NAME).then(|| Self {
            binds: calls.iter().map(binds).collect(),
            unschedulable: calls.iter().filter(refuses).count(),
        })
    }

    pub(crate) fn ended(self, results: &[CallResult], time: Duration) -> SchedulingAttempts {
        let bound = |(pods, result): (&usize, &CallResult)| match result {
            CallResult::Done { .. } => *pods,
            CallResult::Partly { refused, .. } => pods.saturating_sub(refused.len()),
            CallResult::Refused { .. }
            | CallResult::Skipped
            | CallResult::Unknown
            | CallResult::Panicked(_) => 0,
        };
        let scheduled = self.binds.iter().zip(results).map(bound).sum();
        let failed = self.binds.iter().sum::<usize>() - scheduled;
        SchedulingAttempts { scheduled, unschedulable: self.unschedulable, failed, time }
    }
}

#[cfg(test)]
mod tests {
    use podium_types::ObjectKey;
    use podium_types::step::Binding;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_counts_by_what_has_come_of_it() {
        let pod = scheduler::Scheduler::key();
        let binding = Binding { pod: pod.clone(), uid: String::new(), node: "n1".to_owned() };
        let told = |key: &ObjectKey, reason| {
            let patch = json!({"status": {"conditions": [{"reason": reason}]}});
            Step::Patch { key: key.clone(), subresource: Some("status"), patch }
        };
        let bind = Step::Bind { pods: vec![binding; 3] };
        let steps = [told(&pod, "Unschedulable"), told(&pod, "SchedulingGated"), bind];
        let calls = steps.map(|step| Call { step, after: None });
        assert!(SchedulingCycle::of("job", &calls).is_none());
        let done = CallResult::Done { revision: 1 };
        let results = [done.clone(), done, CallResult::Partly { revision: 2, refused: [1].into() }];
        let (pass, time) =
            (SchedulingCycle::of(scheduler::NAME, &calls).expect("a pass"), Duration::ZERO);
        let expected = SchedulingAttempts { scheduled: 2, unschedulable: 1, failed: 1, time };
        assert_eq!(pass.ended(&results, time), expected);
    }
}
