//! Annotations by which a workload asks for what Kubernetes does not do. Each is `true` or `false`.

use serde_json::Value;

use crate::validation::{Path, Report};

/// Its pods are replaced when a ConfigMap or a Secret changes that they use.
pub const ROLL_ON_CHANGE: &str = "podium.dev/roll-on-change";
/// A Deployment goes back to what has served when a new version misses its deadline.
pub const ROLL_BACK: &str = "podium.dev/roll-back";
/// Unless this is false, a Deployment's pods are spread again over machines that have come back.
pub const REBALANCE: &str = "podium.dev/rebalance";

/// Checks those that a kind has, and refuses the others: who relies on one must not find out in the night that it did nothing.
pub(crate) fn validate(report: &mut Report, object: &Value, own: &[&str]) {
    let path = Path::Root.child("metadata");
    let path = path.child("annotations");
    for switch in [ROLL_ON_CHANGE, ROLL_BACK, REBALANCE] {
        match object["metadata"]["annotations"].get(switch) {
            Some(value) if own.contains(&switch) => {
                report.one_of(&path.key(switch), value, &["false", "true"]);
            }
            Some(_) => report.forbidden(&path.key(switch), "only Deployments have this"),
            None => {}
        }
    }
}
