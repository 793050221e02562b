//! Reports the RBAC permissions that users, groups and workloads lose.

use std::collections::{BTreeMap, BTreeSet};

use podium_api::authentication::service_account::account_name;
use podium_api::{Status, User};
use podium_types::ObjectKey;
use podium_types::kind::resources::{
    CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, NAMESPACES, ROLE_BINDINGS, ROLES,
};
use podium_types::kinds::rbac::rule::{self, PolicyRule, listed};
use podium_types::object::{self, items, text};
use serde_json::Value;

use super::{ChangedWorkload, Comparison, State, find_template, join_names};
use crate::findings::Findings;
use crate::report::workload_of;

const PERMISSION_LOST: &str = "PermissionLost";
/// Larger rules are compared as a whole, and not permission by permission.
const COMPARED_BYTES_MAX: usize = 8 << 20;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Account { namespace: String, name: String },
    Group(String),
    User(String),
}

pub(super) fn report(
    comparison: &Comparison<'_>,
    workloads: &[ChangedWorkload],
    findings: &mut Findings,
) -> Result<(), Status> {
    for (subject, namespace) in list_affected_subjects(comparison) {
        comparison.simulation.check_limits()?;
        let user = subject.to_user();
        let Some(lost) = describe_lost(comparison, [&user, &user], &namespace) else { continue };
        let message = format!("may no longer {lost}");
        let name = subject.describe();
        match &subject {
            Subject::Account { namespace, name: account } => {
                let users = list_workloads_of(comparison, namespace, account);
                if users.is_empty() {
                    findings.list_loss(PERMISSION_LOST, name, message);
                } else {
                    let message = format!("{message}, and is used by {}", join_names(users));
                    findings.block_loss(PERMISSION_LOST, name, message);
                }
            }
            _ if describe_lost(comparison, [comparison.user; 2], &namespace).is_some()
                && subject.includes(comparison.user) =>
            {
                findings.block_loss(
                    PERMISSION_LOST,
                    name,
                    format!("{message}, which includes you"),
                );
            }
            _ => findings.warn(PERMISSION_LOST, name, message),
        }
    }
    for workload in workloads.iter().filter(|workload| workload.was_running()) {
        report_changed_account(comparison, workload, findings);
    }
    Ok(())
}

fn report_changed_account(
    comparison: &Comparison<'_>,
    workload: &ChangedWorkload,
    findings: &mut Findings,
) {
    let namespace = &workload.key.namespace;
    let [old, new] = [&workload.before, &workload.after].map(|it| find_account(find_template(it)));
    let Some(old) = old.filter(|old| Some(*old) != new) else { return };
    // No binding names the empty account, so it has what every account has.
    let users = [old, new.unwrap_or_default()].map(|name| {
        Subject::Account { namespace: namespace.clone(), name: name.to_owned() }.to_user()
    });
    if let Some(lost) = describe_lost(comparison, users.each_ref(), namespace) {
        let message = format!("no longer uses ServiceAccount {old}, so it may no longer {lost}");
        findings.block_loss(PERMISSION_LOST, workload.name.clone(), message);
    }
}

/// Returns the ServiceAccount of a pod or template, unless it opts out of the token.
fn find_account(pod: &Value) -> Option<&str> {
    let spec = &pod["spec"];
    let name = spec["serviceAccountName"].as_str().unwrap_or("default");
    (spec["automountServiceAccountToken"] != false).then_some(name)
}

/// Lists the subjects of the bindings that have changed, or whose role has, each with the binding's namespace.
fn list_affected_subjects(comparison: &Comparison<'_>) -> BTreeSet<(Subject, String)> {
    let resources = [CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, ROLE_BINDINGS, ROLES];
    let changed = &comparison.simulation.changed_keys;
    let mut subjects = BTreeSet::new();
    if !changed.iter().any(|key| resources.contains(&key.resource)) {
        return subjects;
    }
    for resource in [CLUSTER_ROLE_BINDINGS, ROLE_BINDINGS] {
        for binding in comparison.before.list(&resource) {
            let key = object::key_of(resource.clone(), &binding);
            let is_changed = changed.contains(&key) || changed.contains(&find_role(&binding));
            let namespace = ObjectKey::new(NAMESPACES, "", &key.namespace);
            let is_namespace_gone = !key.namespace.is_empty() && !comparison.after.has(&namespace);
            if is_changed && !is_namespace_gone && comparison.is_in_scope(&key.namespace) {
                let named = items(&binding, "subjects").iter();
                let named = named.filter_map(|subject| Subject::read(subject, &key.namespace));
                subjects.extend(named.map(|subject| (subject, key.namespace.clone())));
            }
        }
    }
    subjects
}

fn find_role(binding: &Value) -> ObjectKey {
    let name = text(&binding["roleRef"], "name");
    match text(&binding["roleRef"], "kind") {
        "Role" => ObjectKey::new(ROLES, object::namespace(binding), name),
        _ => ObjectKey::new(CLUSTER_ROLES, "", name),
    }
}

/// Describes what the first user could do in a namespace before the change, and the second cannot after it.
fn describe_lost(
    comparison: &Comparison<'_>,
    [old_user, new_user]: [&User; 2],
    namespace: &str,
) -> Option<String> {
    let read = |state: &State<'_>, user| state.roles.rules_of(user, namespace, &state.view).0;
    let held = read(&comparison.after, new_user);
    let mut lost = read(&comparison.before, old_user);
    lost.retain(|rule| !held.contains(rule));
    if lost.iter().map(rule::bytes_to_compare).fold(0, usize::saturating_add) <= COMPARED_BYTES_MAX
    {
        lost = rule::missing(&held, &lost);
    }
    let place = if namespace.is_empty() { String::new() } else { format!(" in {namespace}") };
    (!lost.is_empty()).then(|| join_names(lost.iter().map(describe_rule)) + &place)
}

fn describe_rule(rule: &PolicyRule) -> String {
    let targets = [listed(&rule.resources), listed(&rule.non_resource_urls)].concat();
    let words = [rule.verbs.join("/"), targets.join("/"), listed(&rule.resource_names).join("/")];
    words.join(" ").trim_end().to_owned()
}

/// Lists the workloads that run with an account's token after the change.
fn list_workloads_of(comparison: &Comparison<'_>, namespace: &str, account: &str) -> Vec<String> {
    let after = &comparison.after;
    let mut pods = BTreeMap::new();
    if comparison.is_in_scope(namespace) {
        let all = after.cache.pod_counts(namespace).flat_map(|(_, group)| group.pods());
        for pod in all.filter(|pod| pod.active()) {
            pods.entry(workload_of(after.cache, &pod.key)).or_insert(&pod.key);
        }
    }
    pods.retain(|_, key| after.get(key).is_some_and(|pod| find_account(&pod) == Some(account)));
    pods.into_keys().collect()
}

impl Subject {
    fn read(subject: &Value, binding_namespace: &str) -> Option<Self> {
        let name = text(subject, "name").to_owned();
        match text(subject, "kind") {
            "ServiceAccount" => {
                let namespace = subject["namespace"].as_str().filter(|it| !it.is_empty());
                let namespace = namespace.unwrap_or(binding_namespace).to_owned();
                Some(Self::Account { namespace, name })
            }
            "Group" => Some(Self::Group(name)),
            "User" => Some(Self::User(name)),
            _ => None,
        }
    }

    fn to_user(&self) -> User {
        let everyone = "system:authenticated".to_owned();
        match self {
            Self::Account { namespace, name } => {
                let accounts = "system:serviceaccounts".to_owned();
                let groups = vec![format!("{accounts}:{namespace}"), accounts, everyone];
                User::with_groups(account_name(namespace, name), groups)
            }
            Self::Group(name) => User::with_groups("", vec![name.clone(), everyone]),
            Self::User(name) => User::with_groups(name, vec![everyone]),
        }
    }

    fn includes(&self, user: &User) -> bool {
        match self {
            Self::Group(name) => user.is_in_group(name),
            Self::Account { .. } | Self::User(_) => self.to_user().name == user.name,
        }
    }

    fn describe(&self) -> String {
        match self {
            Self::Account { namespace, name } => format!("ServiceAccount {namespace}/{name}"),
            Self::Group(name) => format!("Group {name}"),
            Self::User(name) => format!("User {name}"),
        }
    }
}
