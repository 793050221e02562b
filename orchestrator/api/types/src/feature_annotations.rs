//! Annotations that switch Podium-specific workload features on or off: restart when a ConfigMap or Secret changes,
//! automatic rollback, and pod rebalancing. Each value is `true` or `false`, except that of [`ROLL_BACK_MONITOR`].

use std::time::Duration;

use serde_json::Value;

use crate::time;
use crate::validation::{Path, Report};

/// Annotation that makes a workload replace its pods when a ConfigMap or Secret that they use changes.
pub const ROLL_ON_CHANGE: &str = "podium.dev/roll-on-change";
/// Annotation that makes a Deployment roll back to its last working version when a release crashes or exceeds its
/// deadline.
pub const ROLL_BACK: &str = "podium.dev/roll-back";
/// Annotation with the time for which the pods of a release must stay ready before [`ROLL_BACK`] accepts it.
pub const ROLL_BACK_MONITOR: &str = "podium.dev/roll-back-monitor";
/// Annotation that controls whether a Deployment's pods are rebalanced onto machines that have recovered. On unless set
/// to false.
pub const REBALANCE: &str = "podium.dev/rebalance";

/// With a longer period, routine restarts such as those of a reboot would roll releases back.
const MONITOR_MAX: Duration = Duration::from_hours(24);

/// Parses a value of [`ROLL_BACK_MONITOR`].
#[must_use]
pub fn parse_monitor_period(text: &str) -> Option<Duration> {
    time::parse_period(text).filter(|period| *period <= MONITOR_MAX)
}

/// Validates the feature annotations that a kind supports (`supported`) and rejects the other feature annotations, so
/// that none is silently ignored.
pub(crate) fn validate(report: &mut Report, object: &Value, supported: &[&str]) {
    let path = Path::Root.child("metadata");
    let path = path.child("annotations");
    for annotation in [ROLL_ON_CHANGE, ROLL_BACK, ROLL_BACK_MONITOR, REBALANCE] {
        match object["metadata"]["annotations"].get(annotation) {
            Some(value) if supported.contains(&annotation) && annotation == ROLL_BACK_MONITOR => {
                let period = value.as_str().unwrap_or_default();
                if parse_monitor_period(period).is_none() {
                    let detail = "must be a duration from 0s to 24h, such as 30s or 5m";
                    report.invalid(&path.key(annotation), period, detail);
                }
            }
            Some(value) if supported.contains(&annotation) => {
                report.one_of(&path.key(annotation), value, &["false", "true"]);
            }
            Some(_) => report.forbidden(
                &path.key(annotation),
                "this annotation is only supported on Deployments",
            ),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kind::resources;
    use crate::{GroupResource, kinds, validation};

    fn is_accepted(resource: &GroupResource, period: &str) -> bool {
        let definition = &kinds::stored(resource).expect("a built-in kind").definition;
        let object = json!({"metadata": {"annotations": {ROLL_BACK_MONITOR: period}}});
        let causes = validation::create(definition, &object);
        !causes.iter().any(|cause| cause.field.contains(ROLL_BACK_MONITOR))
    }

    #[test]
    fn monitor_period_is_a_bounded_duration_on_deployments() {
        for period in ["0s", "500ms", "1m30s", "24h"] {
            assert!(is_accepted(&resources::DEPLOYMENTS, period), "{period}");
        }
        for period in ["", "30", "true", "-5s", "25h"] {
            assert!(!is_accepted(&resources::DEPLOYMENTS, period), "{period}");
        }
        assert!(!is_accepted(&resources::STATEFUL_SETS, "30s"));
    }
}
