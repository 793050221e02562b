//! Annotations that switch Podium-specific workload features on or off: restart when a ConfigMap or Secret changes, automatic rollback, and
//! pod rebalancing. Each value is `true` or `false`.

use serde_json::Value;

use crate::validation::{Path, Report};

/// Replaces a workload's pods when a ConfigMap or Secret that they use changes.
pub const ROLL_ON_CHANGE: &str = "podium.dev/roll-on-change";
/// Rolls a Deployment back to its last working version when a rollout exceeds its deadline.
pub const ROLL_BACK: &str = "podium.dev/roll-back";
/// Unless set to false, rebalances a Deployment's pods onto machines that have recovered.
pub const REBALANCE: &str = "podium.dev/rebalance";

/// Validates the annotations that a kind supports and rejects the others, so that none is silently ignored.
pub(crate) fn validate(report: &mut Report, object: &Value, own: &[&str]) {
    let path = Path::Root.child("metadata");
    let path = path.child("annotations");
    for annotation in [ROLL_ON_CHANGE, ROLL_BACK, REBALANCE] {
        match object["metadata"]["annotations"].get(annotation) {
            Some(value) if own.contains(&annotation) => {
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
