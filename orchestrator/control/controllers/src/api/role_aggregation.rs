//! ClusterRole aggregation controller: merges the rules of label-selected roles, for example to extend `view`, `edit`
//! and `admin` to a new kind.
//!
//! Aggregation may be nested. Each update triggers the next until a fixed point is reached.

use podium_types::k8s::api::rbac::v1::ClusterRole;
use podium_types::kinds::rbac::cluster_role::gather;
use podium_types::{Now, ObjectKey};
use serde_json::json;

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::Typed;
use crate::plan::Plan;

#[derive(Debug, Clone, Copy, Default)]
pub struct RoleAggregation;

impl Controller for RoleAggregation {
    fn name(&self) -> &'static str {
        "clusterrole-aggregation-controller"
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        if change.key.resource != ClusterRole::RESOURCE {
            return Vec::new();
        }
        // Enqueue all aggregated roles: they are few, and roles rarely change.
        let gathers = |role: &ClusterRole| role.aggregation_rule.is_some();
        let all = cache.all::<ClusterRole>().filter(|(_, role)| gathers(role));
        all.map(|(key, _)| (**key).clone()).collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let (Some(object), Some(role)) = (cache.object(key), cache.get::<ClusterRole>(key)) else {
            return Plan::nothing();
        };
        let roles: Vec<&ClusterRole> =
            cache.all::<ClusterRole>().map(|(_, role)| &**role).collect();
        let present = role.rules.as_deref().unwrap_or_default();
        match gather(role, roles.into_iter()) {
            Some(rules) if rules != present && !object.terminating() => {
                Plan::from_steps(vec![object.patch(None, json!({"rules": rules}))])
            }
            _ => Plan::nothing(),
        }
    }
}
