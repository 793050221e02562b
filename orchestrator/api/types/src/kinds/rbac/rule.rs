//! RBAC PolicyRule matching, coverage comparison and validation.
//!
//! `*` matches all verbs, groups, resources or paths. `*/scale` matches that subresource of every resource, and
//! `/healthz/*` matches every path with that prefix.

use std::collections::BTreeMap;

pub use k8s_openapi::api::rbac::v1::PolicyRule;
use serde_json::Value;

use crate::validation::{Path, Report, items};

const ALL: &str = "*";

/// The attributes of a resource request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResourceAccess<'a> {
    /// The verb, such as `get`.
    pub verb: &'a str,
    /// The API group; empty for core.
    pub group: &'a str,
    /// The resource, such as `pods`.
    pub resource: &'a str,
    /// The subresource, such as `log`. Empty for the main resource.
    pub subresource: &'a str,
    /// The object's name; empty for collection requests.
    pub name: &'a str,
}

/// Whether a rule allows a resource request.
#[must_use]
pub fn allows(rule: &PolicyRule, request: ResourceAccess<'_>) -> bool {
    let names = listed(&rule.resource_names);
    has_or_all(&rule.verbs, request.verb)
        && has_or_all(listed(&rule.api_groups), request.group)
        && listed(&rule.resources).iter().any(|pattern| matches_resource(pattern, &request))
        && (names.is_empty() || has(names, request.name))
}

/// Whether an entry of a rule's `resources`, such as `pods`, `pods/log` or `*/scale`, matches a request.
fn matches_resource(pattern: &str, request: &ResourceAccess<'_>) -> bool {
    if pattern == ALL {
        return true;
    }
    if request.subresource.is_empty() {
        return pattern == request.resource;
    }
    pattern.split_once('/').is_some_and(|(resource, subresource)| {
        subresource == request.subresource && (resource == request.resource || resource == ALL)
    })
}

/// Whether a rule allows a non-resource request.
#[must_use]
pub fn allows_path(rule: &PolicyRule, verb: &str, path: &str) -> bool {
    has_or_all(&rule.verbs, verb)
        && listed(&rule.non_resource_urls).iter().any(|pattern| includes_path(pattern, path))
}

/// Returns the permissions in `requested` that `held` does not cover, compacted into few rules.
#[must_use]
pub fn missing(held: &[PolicyRule], requested: &[PolicyRule]) -> Vec<PolicyRule> {
    let atoms = requested.iter().flat_map(atoms);
    let missing = atoms.filter(|atom| !held.iter().any(|rule| covers(rule, atom)));
    let mut verbs_by_target = BTreeMap::<_, Vec<String>>::new();
    for atom in missing {
        let [verb] = atom.verbs.as_slice() else { continue };
        let target = [atom.api_groups, atom.resources, atom.resource_names, atom.non_resource_urls];
        let target_verbs = verbs_by_target.entry(target).or_default();
        if !target_verbs.contains(verb) {
            target_verbs.push(verb.clone());
        }
    }
    let rules = verbs_by_target.into_iter().map(|(target, verbs)| {
        let [api_groups, resources, resource_names, non_resource_urls] = target;
        PolicyRule { verbs, api_groups, resources, resource_names, non_resource_urls }
    });
    rules.collect()
}

/// A rule in one line, as Kubernetes writes it: `{APIGroups:[""], Resources:["pods"], Verbs:["get" "list"]}`.
#[must_use]
pub fn print(rule: &PolicyRule) -> String {
    let parts = [
        ("APIGroups", listed(&rule.api_groups)),
        ("Resources", listed(&rule.resources)),
        ("NonResourceURLs", listed(&rule.non_resource_urls)),
        ("ResourceNames", listed(&rule.resource_names)),
        ("Verbs", rule.verbs.as_slice()),
    ];
    let parts = parts.into_iter().filter(|(_, list)| !list.is_empty());
    let parts: Vec<String> = parts.map(|(part, list)| format!("{part}:{}", quoted(list))).collect();
    format!("{{{}}}", parts.join(", "))
}

/// Formats a string list as Go does: `["a" "b"]`.
#[must_use]
pub fn quoted(texts: &[String]) -> String {
    let texts: Vec<String> = texts.iter().map(|text| format!("{text:?}")).collect();
    format!("[{}]", texts.join(" "))
}

/// Returns an optional list of a rule as a slice.
#[must_use]
pub fn listed(part: &Option<Vec<String>>) -> &[String] {
    part.as_deref().unwrap_or_default()
}

fn has(list: &[String], value: &str) -> bool {
    list.iter().any(|entry| entry == value)
}

fn has_or_all(list: &[String], value: &str) -> bool {
    list.iter().any(|entry| entry == value || entry == ALL)
}

fn includes_path(pattern: &str, path: &str) -> bool {
    pattern == path || pattern.ends_with(ALL) && path.starts_with(pattern.trim_end_matches(ALL))
}

/// An upper bound on the memory that [`missing`] needs for this rule, which grows with the product of its list lengths.
#[must_use]
pub fn bytes_to_compare(rule: &PolicyRule) -> usize {
    let parts = [&rule.api_groups, &rule.resources, &rule.resource_names, &rule.non_resource_urls];
    let mut atoms = 1_usize;
    let mut atom_bytes = 2 * size_of::<PolicyRule>();
    for part in parts.into_iter().map(listed).chain([rule.verbs.as_slice()]) {
        atoms = atoms.saturating_mul(part.len().max(1));
        atom_bytes += part.iter().map(String::len).max().unwrap_or_default();
    }
    atoms.saturating_mul(atom_bytes)
}

/// Splits a rule into minimal rules (atoms), each with one verb and one target.
fn atoms(rule: &PolicyRule) -> Vec<PolicyRule> {
    let single = |text: &String| Some(vec![text.clone()]);
    let mut atoms = Vec::new();
    for verb in &rule.verbs {
        let verbs = vec![verb.clone()];
        for url in listed(&rule.non_resource_urls) {
            let verbs = verbs.clone();
            let non_resource_urls = single(url);
            atoms.push(PolicyRule { verbs, non_resource_urls, ..PolicyRule::default() });
        }
        for group in listed(&rule.api_groups) {
            for resource in listed(&rule.resources) {
                let api_groups = single(group);
                let resources = single(resource);
                let atom = PolicyRule {
                    verbs: verbs.clone(),
                    api_groups,
                    resources,
                    ..PolicyRule::default()
                };
                match listed(&rule.resource_names) {
                    [] => atoms.push(atom),
                    names => {
                        atoms.extend(names.iter().map(|name| PolicyRule {
                            resource_names: single(name),
                            ..atom.clone()
                        }));
                    }
                }
            }
        }
    }
    atoms
}

/// Whether a rule allows everything that `atom`, a rule with one verb and one target, allows.
fn covers(rule: &PolicyRule, atom: &PolicyRule) -> bool {
    let resources = listed(&rule.resources);
    let urls = listed(&rule.non_resource_urls);
    let covers_resource = |resource: &String| {
        let wildcard = resource.split_once('/').map(|(_, subresource)| format!("*/{subresource}"));
        has_or_all(resources, resource)
            || wildcard.is_some_and(|wildcard| has(resources, &wildcard))
    };
    // An empty list of names stands for all objects.
    let names = listed(&rule.resource_names);
    let atom_names = listed(&atom.resource_names);
    let covers_names = names.is_empty()
        || (!atom_names.is_empty() && atom_names.iter().all(|name| has(names, name)));
    atom.verbs.iter().all(|verb| has_or_all(&rule.verbs, verb))
        && listed(&atom.api_groups).iter().all(|group| has_or_all(listed(&rule.api_groups), group))
        && listed(&atom.resources).iter().all(covers_resource)
        && covers_names
        && listed(&atom.non_resource_urls)
            .iter()
            .all(|url| urls.iter().any(|pattern| includes_path(pattern, url)))
}

/// Validates a role's rules. A namespaced role cannot have non-resource URLs.
pub(super) fn validate(report: &mut Report, role: &Value, in_namespace: bool) {
    let list = Path::Root.child("rules");
    for (index, rule) in items(role, "rules").iter().enumerate() {
        let path = list.index(index);
        if items(rule, "verbs").is_empty() {
            report.required(&path.child("verbs"), "verbs must contain at least one value");
        }
        let is_empty = |part: &str| items(rule, part).is_empty();
        if is_empty("nonResourceURLs") {
            if is_empty("apiGroups") {
                let detail = "resource rules must supply at least one api group";
                report.required(&path.child("apiGroups"), detail);
            }
            if is_empty("resources") {
                let detail = "resource rules must supply at least one resource";
                report.required(&path.child("resources"), detail);
            }
            continue;
        }
        let urls = &rule["nonResourceURLs"];
        let path = path.child("nonResourceURLs");
        if in_namespace {
            let detail = "namespaced rules cannot apply to non-resource URLs";
            report.invalid(&path, urls.clone(), detail);
        }
        if !["apiGroups", "resources", "resourceNames"].into_iter().all(is_empty) {
            let detail = "rules cannot apply to both regular resources and non-resource URLs";
            report.invalid(&path, urls.clone(), detail);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn rules(rules: Value) -> Vec<PolicyRule> {
        serde_json::from_value(rules).expect("rules")
    }

    fn on<'a>(
        verb: &'a str,
        resource: &'a str,
        subresource: &'a str,
        name: &'a str,
    ) -> ResourceAccess<'a> {
        ResourceAccess { verb, group: "", resource, subresource, name }
    }

    #[test]
    fn rule_does_not_allow_unlisted_subresources() {
        let rule = &rules(
            json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["pods", "pods/log", "*/scale"]}]),
        )[0];
        assert!(
            allows(rule, on("get", "pods", "", "")) && allows(rule, on("get", "pods", "log", "p"))
        );
        assert!(allows(rule, on("get", "replicationcontrollers", "scale", "r")));
        for (verb, resource, part) in [
            ("list", "pods", ""),
            ("get", "pods", "exec"),
            ("get", "nodes", "log"),
            ("get", "replicationcontrollers", ""),
        ] {
            assert!(!allows(rule, on(verb, resource, part, "")), "{verb} {resource}/{part}");
        }
        assert!(!allows(
            rule,
            ResourceAccess { group: "metrics.k8s.io", ..on("get", "pods", "", "") }
        ));
        let named = &rules(
            json!([{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "resourceNames": ["a"]}]),
        )[0];
        assert!(allows(named, on("get", "pods", "exec", "a")));
        assert!(
            !allows(named, on("get", "pods", "", "b"))
                && !allows(named, on("list", "pods", "", ""))
        );
    }

    #[test]
    fn trailing_wildcard_matches_path_prefix() {
        let rule =
            &rules(json!([{"verbs": ["get"], "nonResourceURLs": ["/version", "/apis/*"]}]))[0];
        assert!(allows_path(rule, "get", "/version") && allows_path(rule, "get", "/apis/apps/v1"));
        for path in ["/apis", "/version/", "/metrics"] {
            assert!(!allows_path(rule, "get", path), "{path}");
        }
        assert!(!allows_path(rule, "post", "/version"));
    }

    #[test]
    fn missing_permissions_are_compacted() {
        let held = rules(json!([
            {"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods"]},
            {"verbs": ["*"], "apiGroups": ["apps"], "resources": ["*/scale"]},
            {"verbs": ["get"], "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["a"]},
            {"verbs": ["get"], "nonResourceURLs": ["/apis/*"]},
        ]));
        let missing_of =
            |wanted| -> Vec<String> { missing(&held, &rules(wanted)).iter().map(print).collect() };
        for covered in [
            json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["pods"], "resourceNames": ["p"]}]),
            json!([{"verbs": ["patch"], "apiGroups": ["apps"], "resources": ["deployments/scale"]}]),
            json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["a"]}]),
            json!([{"verbs": ["get"], "nonResourceURLs": ["/apis/apps"]}]),
        ] {
            assert_eq!(missing_of(covered), Vec::<String>::new());
        }
        assert_eq!(
            missing_of(json!([
                {"verbs": ["get", "watch", "delete"], "apiGroups": [""], "resources": ["pods"]},
                {"verbs": ["get"], "apiGroups": [""], "resources": ["secrets"]},
                {"verbs": ["get"], "nonResourceURLs": ["*"]},
            ])),
            [
                r#"{NonResourceURLs:["*"], Verbs:["get"]}"#,
                r#"{APIGroups:[""], Resources:["pods"], Verbs:["watch" "delete"]}"#,
                r#"{APIGroups:[""], Resources:["secrets"], Verbs:["get"]}"#,
            ]
        );
    }
}
