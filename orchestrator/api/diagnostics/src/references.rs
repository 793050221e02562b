//! Checks of objects that act on others: HorizontalPodAutoscalers and role bindings.

use podium_remedy::remedy;
use podium_types::GroupResource;
use podium_types::kind::resources::{
    CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, HORIZONTAL_POD_AUTOSCALERS, INGRESSES, ROLE_BINDINGS,
    ROLES, SERVICE_ACCOUNTS,
};
use podium_types::object;
use podium_views::{Reference, Role, RoleBinding};
use serde_json::Value;

use crate::Reason;
use crate::namespace::NamespaceView;
use crate::objects::{Autoscaler, Workload, decode_template_spec, into_view};
use crate::trouble::{Finding, Severity, Trouble, quote};

/// New pods have no metrics for this long.
const METRICS_GRACE_SECONDS: i64 = 45;

type Check = fn(&NamespaceView<'_>, Value) -> Option<Finding>;
static KINDS: [(&str, GroupResource, Check); 2] = [
    ("HorizontalPodAutoscaler", HORIZONTAL_POD_AUTOSCALERS, check_autoscaler),
    ("RoleBinding", ROLE_BINDINGS, check_binding),
];

/// Diagnoses the autoscalers and role bindings of a namespace, including the healthy ones.
pub(crate) fn diagnose_all(view: &NamespaceView<'_>) -> Vec<Trouble> {
    let mut troubles = Vec::new();
    for (kind, resource, check) in &KINDS {
        // The role `view` may not read RoleBindings.
        if *resource == ROLE_BINDINGS && !view.cache.context.has_cluster_access {
            continue;
        }
        for object in view.cache.objects(resource, Some(view.name)) {
            let subject = view.object_ref(kind, object::name(&object));
            let trouble = match check(view, object) {
                _ if view.is_over_budget() => return troubles,
                Some(finding) => {
                    let verb = if finding.severity == Severity::Waiting { "may" } else { "does" };
                    finding
                        .into_trouble(&subject, &format!("{subject} {verb} not work as intended"))
                }
                None => subject.report_healthy("has no known problem"),
            };
            troubles.push(trouble);
        }
    }
    troubles.extend(check_cluster_bindings(view));
    troubles
}

/// A ServiceAccount that a ClusterRoleBinding names, and that does not exist.
pub(crate) struct UnboundSubject {
    binding: String,
    namespace: String,
    name: String,
    /// The namespaces in which the binding names an account of this name.
    bound_in: Vec<String>,
}

/// Finds the ServiceAccounts for which a ClusterRoleBinding was meant, but which it names with another namespace.
fn check_cluster_bindings(view: &NamespaceView<'_>) -> Vec<Trouble> {
    if !view.cache.context.has_cluster_access {
        return Vec::new();
    }
    let subjects = view.cache.unbound_subjects.get_or_init(|| list_unbound_subjects(view));
    let mut troubles = std::collections::BTreeMap::new();
    for UnboundSubject { binding, namespace, name, bound_in } in subjects {
        if bound_in.iter().any(|bound| bound == view.name) || !is_account_in_use(view, name) {
            continue;
        }
        let subject = view.object_ref("ServiceAccount", name);
        let because = format!(
            "ClusterRoleBinding {} names it in namespace {}, where it does not exist",
            quote(binding),
            quote(namespace)
        );
        let next = remedy!("Set the subject's namespace to {namespace}", namespace = view.name);
        let finding = Finding::new(Reason::BindingBroken, because, next);
        troubles.insert(
            name,
            finding.into_trouble(&subject, &format!("{subject} may lack its permissions")),
        );
    }
    troubles.into_values().collect()
}

/// Lists the ServiceAccounts that ClusterRoleBindings name, and that do not exist.
fn list_unbound_subjects(view: &NamespaceView<'_>) -> Vec<UnboundSubject> {
    let mut unbound = Vec::new();
    for binding in view.cache.objects(&CLUSTER_ROLE_BINDINGS, None).map(into_view::<RoleBinding>) {
        for account in binding.service_accounts() {
            let namespace = account.namespace.as_deref().unwrap_or_default();
            if view.cache.get(SERVICE_ACCOUNTS, namespace, &account.name).is_some() {
                continue;
            }
            let same_name = binding.service_accounts().filter(|other| other.name == account.name);
            unbound.push(UnboundSubject {
                binding: binding.metadata.name.clone(),
                namespace: namespace.to_owned(),
                name: account.name.clone(),
                bound_in: same_name.filter_map(|other| other.namespace.clone()).collect(),
            });
        }
    }
    unbound
}

/// Every namespace has the account `default`, so its name says nothing about the intent of a binding.
fn is_account_in_use(view: &NamespaceView<'_>, name: &str) -> bool {
    name != "default"
        && view.cache.get(SERVICE_ACCOUNTS, view.name, name).is_some()
        && view.pods().values().flatten().any(|pod| pod.spec.service_account_name == name)
}

/// Reports a HorizontalPodAutoscaler that cannot find its target or its metrics.
fn check_autoscaler(view: &NamespaceView<'_>, autoscaler: Value) -> Option<Finding> {
    let conditions = Autoscaler::from(autoscaler).view.status.conditions;
    let advice = [
        ("AbleToScale", "Correct scaleTargetRef"),
        (
            "ScalingActive",
            "Give every container a request for the resource, or check the metric's source",
        ),
    ];
    advice.into_iter().find_map(|(kind, next)| {
        let condition = conditions.get(kind);
        if !condition.is_false() || condition.reason == "ScalingDisabled" {
            return None;
        }
        let since = condition.transition_time();
        let finding = Finding::new(Reason::CannotScale, quote(&condition.message), next);
        Some(
            finding
                .with_severity(view.cache.severity_after_grace(METRICS_GRACE_SECONDS, since))
                .since(since),
        )
    })
}

/// Returns the most severe problem of a RoleBinding's role and subjects.
fn check_binding(view: &NamespaceView<'_>, binding: Value) -> Option<Finding> {
    let binding = into_view::<RoleBinding>(binding);
    let Reference { kind, name, .. } = &binding.role_ref;
    let role = if kind == "Role" {
        view.get(ROLES, name)
    } else {
        view.get_cluster_scoped(CLUSTER_ROLES, name)
    };
    let Some(role) = role.map(into_view::<Role>) else {
        return Some(Finding::new(
            Reason::BindingBroken,
            format!("there is no {kind} {}", quote(name)),
            "Create it, or recreate the binding with the right roleRef",
        ));
    };
    let missing_accounts =
        binding.service_accounts().filter_map(|account| check_account(view, account));
    missing_accounts
        .chain(check_api_groups(&role))
        .chain(check_unused_account(view, &binding))
        .min_by_key(Finding::rank)
}

/// Reports a ServiceAccount in a RoleBinding that does not exist.
fn check_account(view: &NamespaceView<'_>, account: &Reference) -> Option<Finding> {
    let namespace = account.namespace.as_deref().unwrap_or(view.name);
    let name = &account.name;
    if view.cache.get(SERVICE_ACCOUNTS, namespace, name).is_some() {
        return None;
    }
    let finding = Finding::new(
        Reason::BindingBroken,
        format!("there is no ServiceAccount {} in namespace {}", quote(name), quote(namespace)),
        "Correct the subject's name and namespace",
    );
    // Charts often bind the accounts of optional components. An account of that name that is in use here was meant.
    let severity =
        if is_account_in_use(view, name) { Severity::Warning } else { Severity::Waiting };
    Some(finding.with_severity(severity))
}

/// Reports a binding for an account that no pod uses, while a workload's account has no binding. People and CI systems
/// use accounts too, so this may be intended.
fn check_unused_account(view: &NamespaceView<'_>, binding: &RoleBinding) -> Option<Finding> {
    let [subject] = binding.subjects.as_slice() else { return None };
    let name = subject.name.as_str();
    let is_local = subject.namespace.as_deref().is_none_or(|namespace| namespace == view.name);
    let mut pods = view.pods().values().flatten();
    if subject.kind != "ServiceAccount"
        || !is_local
        || pods.clone().any(|pod| pod.spec.service_account_name == name)
    {
        return None;
    }
    let unbound =
        pods.find(|pod| pod.is_active() && !is_bound(view, pod.spec.service_account_name))?;
    let (kind, workload) = unbound.workload().unwrap_or(("Pod", unbound.name()));
    let because = format!(
        "no pod uses its ServiceAccount {}, and no RoleBinding names the account {} of {}",
        quote(name),
        unbound.spec.service_account_name,
        view.object_ref(kind, workload)
    );
    let next = "If the role is meant for those pods, correct their serviceAccountName or the binding's subject";
    Some(Finding::new(Reason::BindingBroken, because, next).with_severity(Severity::Waiting))
}

/// Whether a RoleBinding of the namespace names this account.
fn is_bound(view: &NamespaceView<'_>, account: &str) -> bool {
    let bound = view.bound_accounts.get_or_init(|| {
        let bindings = view.cache.objects(&ROLE_BINDINGS, Some(view.name));
        let subjects = bindings.flat_map(|binding| into_view::<RoleBinding>(binding).subjects);
        subjects.map(|subject| subject.name).collect()
    });
    bound.contains(account)
}

/// Reports a workload that has an account of its own with a role, but no token with which to use it.
pub(crate) fn find_unmounted_token(
    view: &NamespaceView<'_>,
    workload: &Workload,
) -> Option<Finding> {
    let spec = decode_template_spec(&workload.json)?;
    let name = spec.service_account_name.as_deref().filter(|name| *name != "default")?;
    let account = view.get(SERVICE_ACCOUNTS, name)?;
    let is_mounted = spec.automount_service_account_token;
    let is_mounted = is_mounted.or(account["automountServiceAccountToken"].as_bool());
    let may_project_token = spec.volumes.iter().flatten().any(|volume| volume.projected.is_some());
    if is_mounted != Some(false) || may_project_token || !is_bound(view, name) {
        return None;
    }
    let because = format!(
        "its ServiceAccount {} has a role, but automountServiceAccountToken is false, so it cannot call the API",
        quote(name)
    );
    let next = "If it uses the API, set automountServiceAccountToken to true in the pod template";
    Some(Finding::new(Reason::Misconfigured, because, next))
}

/// Finds a workload or Ingress resource that a role names only under other API groups than its own.
fn check_api_groups(role: &Role) -> Option<Finding> {
    let workloads = crate::workload::KINDS.into_iter().map(|(_, resource)| resource);
    let GroupResource { group, resource } =
        workloads.chain([INGRESSES]).find(|resource| has_wrong_group(role, resource))?;
    let because = format!(
        "role {} names {resource}, but not their API group {group:?}",
        quote(&role.metadata.name)
    );
    let finding = Finding::new(Reason::BindingBroken, because, "Correct the rule's apiGroups");
    Some(finding.with_severity(Severity::Waiting))
}

/// Whether a role grants a resource in the core group or in `extensions`, and not in its real group.
fn has_wrong_group(role: &Role, GroupResource { group, resource }: &GroupResource) -> bool {
    let rules = role.rules.iter().filter(|rule| rule.resources.iter().any(|name| name == resource));
    let granted: Vec<&str> = rules.flat_map(|rule| &rule.api_groups).map(String::as_str).collect();
    (granted.contains(&"") || granted.contains(&"extensions"))
        && !granted.contains(&&**group)
        && !granted.contains(&"*")
}
