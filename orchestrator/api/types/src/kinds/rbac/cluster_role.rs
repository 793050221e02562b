//! ClusterRole (RBAC): permissions that apply cluster-wide or in any namespace where the role is bound.
//!
//! A role with an `aggregationRule` collects the rules of the roles that match its label selectors ([`gather`]). This
//! lets the author of a new kind extend `view`, `edit` and `admin`.

use jiff::Timestamp;
use k8s_openapi::api::rbac::v1::ClusterRole;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector as Selector;
use serde_json::{Value, json};

use super::role;
use super::rule::{self, PolicyRule};
use crate::GroupResource;
use crate::names;
use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::selector::LabelSelector;
use crate::table::Column;
use crate::validation::{Path, Report, items, selector};

/// The API resource `clusterroles.rbac.authorization.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("rbac.authorization.k8s.io", "clusterroles");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        ..ResourceDefinition::new(RESOURCE, "ClusterRole", ClusterRoleRules)
    }
}

struct ClusterRoleRules;

impl Rules for ClusterRoleRules {
    fn name_errors(&self, name: &str) -> Vec<String> {
        names::path_segment(name)
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        rule::validate(report, object, false);
        let aggregation = &object["aggregationRule"];
        if aggregation.is_null() {
            return;
        }
        let path = Path::Root.child("aggregationRule");
        let path = path.child("clusterRoleSelectors");
        let selectors = items(aggregation, "clusterRoleSelectors");
        if selectors.is_empty() {
            let detail = "at least one clusterRoleSelector required if aggregationRule is non-nil";
            report.required(&path, detail);
        }
        for (index, selector) in selectors.iter().enumerate() {
            let errors_before = report.count();
            selector::validate_label_selector(report, &path.index(index), selector);
            if report.count() > errors_before {
                report.invalid(&path.index(index), Value::Null, "invalid label selector.");
            }
        }
    }

    fn columns(&self) -> Vec<Column> {
        role::columns()
    }

    fn cells(&self, object: &Value, _: Timestamp) -> Vec<Value> {
        role::cells(object)
    }
}

/// Computes an aggregated role's deduplicated rules, ordered by selector and then by role name. `roles` must be sorted
/// by name. Returns `None` for a role without aggregation.
pub fn gather<'a>(
    role: &ClusterRole,
    roles: impl Iterator<Item = &'a ClusterRole> + Clone,
) -> Option<Vec<PolicyRule>> {
    let selectors = role.aggregation_rule.as_ref()?.cluster_role_selectors.as_deref();
    let mut rules: Vec<PolicyRule> = Vec::new();
    for selector in selectors.unwrap_or_default() {
        let others = roles.clone().filter(|other| other.metadata.name != role.metadata.name);
        for rule in
            others.filter(|other| selects(selector, other)).flat_map(|other| &other.rules).flatten()
        {
            if !rules.contains(rule) {
                rules.push(rule.clone());
            }
        }
    }
    Some(rules)
}

fn selects(selector: &Selector, role: &ClusterRole) -> bool {
    // An invalid selector matches nothing. Validation rejects it anyway.
    let Ok(selector) = LabelSelector::from_object(&json!(selector)) else { return false };
    let labels = role.metadata.labels.as_ref();
    selector.matches_labels(|label| labels?.get(label).map(String::as_str))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn role(name: &str, label: &str, rules: &[&Value], aggregation: &Value) -> ClusterRole {
        let role = json!({
            "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
            "metadata": {"name": name, "labels": {"to": label}},
            "rules": rules, "aggregationRule": aggregation,
        });
        serde_json::from_value(role).expect("a role")
    }

    #[test]
    fn aggregated_role_contains_each_matching_rule_once() {
        let pods = json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]});
        let jobs = json!({"verbs": ["get"], "apiGroups": ["batch"], "resources": ["jobs"]});
        let all_paths = json!({"verbs": ["*"], "nonResourceURLs": ["*"]});
        let chosen = json!({"clusterRoleSelectors": [{"matchLabels": {"to": "view"}}]});
        let all = [
            role("a", "view", &[&pods], &Value::Null),
            role("b", "view", &[&pods, &jobs], &Value::Null),
            role("c", "edit", &[&all_paths], &Value::Null),
            role("view", "view", &[&all_paths], &chosen),
        ];
        let wanted: Vec<PolicyRule> = serde_json::from_value(json!([pods, jobs])).expect("rules");
        assert_eq!(gather(&all[3], all.iter()), Some(wanted));
        assert_eq!(gather(&all[0], all.iter()), None);
    }
}
