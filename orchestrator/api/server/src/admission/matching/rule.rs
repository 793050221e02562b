//! Admission match rule: a set of operations on a set of resources.

use podium_types::Resource;
use serde::Deserialize;
use serde_json::Value;

use crate::admission::Operation;

/// A `RuleWithOperations`. Policy rules may also list resource names.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Rule {
    operations: Vec<String>,
    api_groups: Vec<String>,
    api_versions: Vec<String>,
    resources: Vec<String>,
    resource_names: Vec<String>,
    scope: String,
}

impl Rule {
    /// Parses a list of rules. Unreadable rules match every request, so that no webhook or policy is bypassed.
    pub(super) fn parse_all(rules: &Value) -> Vec<Self> {
        match Option::<Vec<Self>>::deserialize(rules) {
            Ok(rules) => rules.unwrap_or_default(),
            Err(error) => {
                tracing::error!(%error, "cannot read admission rules; they match every request");
                let wildcard = vec!["*".to_owned()];
                vec![Self {
                    operations: wildcard.clone(),
                    api_groups: wildcard.clone(),
                    api_versions: wildcard,
                    resources: vec!["*/*".to_owned()],
                    ..Self::default()
                }]
            }
        }
    }

    /// Matches the operation and resource, ignoring group and version. `*` matches all resources but no subresources;
    /// `pods/*` matches pods and their subresources.
    pub(super) fn is_for(
        &self,
        operation: Operation,
        resource: &Resource,
        subresource: &str,
    ) -> bool {
        let is_listed = |pattern: &String| {
            let (plural, subresource_pattern) = pattern.split_once('/').unwrap_or((pattern, ""));
            fits(plural, &resource.names.resource) && fits(subresource_pattern, subresource)
        };
        let other_scope = if resource.namespaced() { "Cluster" } else { "Namespaced" };
        has(&self.operations, operation.as_str())
            && self.scope != other_scope
            && self.resources.iter().any(is_listed)
    }

    pub(super) fn is_for_version(&self, resource: &Resource) -> bool {
        has(&self.api_groups, &resource.names.group)
            && has(&self.api_versions, &resource.kind.version)
    }

    pub(super) fn is_for_name(&self, name: &str) -> bool {
        self.resource_names.is_empty() || self.resource_names.iter().any(|listed| listed == name)
    }
}

fn fits(pattern: &str, text: &str) -> bool {
    pattern == "*" || pattern == text
}

fn has(patterns: &[String], text: &str) -> bool {
    patterns.iter().any(|pattern| fits(pattern, text))
}

#[cfg(test)]
mod tests {
    use podium_types::kinds::{self, resources};
    use serde_json::json;

    use super::*;

    #[test]
    fn wildcard_matches_all_resources_but_no_subresources() {
        for (named, scope, expected) in [
            ("*", "*", [true, false, true, false]),
            ("*/*", "*", [true, true, true, true]),
            ("*/status", "*", [false, true, false, true]),
            ("pods", "*", [true, false, false, false]),
            ("pods/*", "*", [true, true, false, false]),
            ("pods/exec", "*", [false, false, false, false]),
            ("*/*", "Cluster", [false, false, true, true]),
            ("*/*", "Namespaced", [true, true, false, false]),
        ] {
            let rule = json!([{"operations": ["UPDATE"], "resources": [named], "scope": scope}]);
            let rule = &Rule::parse_all(&rule)[0];
            let is_for = |operation, resource, subresource| {
                rule.is_for(operation, kinds::stored(&resource).expect("served"), subresource)
            };
            let (pods, spaces) = (resources::PODS, resources::NAMESPACES);
            let asked =
                [(pods.clone(), ""), (pods, "status"), (spaces.clone(), ""), (spaces, "status")];
            let found = asked
                .map(|(resource, subresource)| is_for(Operation::Update, resource, subresource));
            assert_eq!(found, expected, "{named} in {scope}");
            assert!(!is_for(Operation::Create, resources::PODS, ""));
        }
    }
}
