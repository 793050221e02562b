//! Registry of Pod Security checks, and helpers that format violations in Kubernetes' wording.

use podium_types::object;
use serde_json::Value;

use super::level::{Level, Standard, Version};
use super::{baseline, restricted};

/// A pod or pod template.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pod<'a> {
    object: &'a Value,
    pub(super) spec: &'a Value,
}

/// The result of a failed check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Violation {
    pub(super) reason: String,
    pub(super) detail: String,
}

/// A non-empty list of violations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Violations(Vec<Violation>);

/// One Pod Security check. `minor` is the Kubernetes minor version of the standard, such as 36 for `v1.36`.
type CheckFn = fn(pod: &Pod<'_>, minor: u32) -> Option<Violation>;

struct Check {
    level: Level,
    /// The Kubernetes minor version that introduced the check.
    since: u32,
    /// The Kubernetes minor version from which a `restricted` check replaces this check.
    until_restricted: Option<u32>,
    find: CheckFn,
}

/// All checks, in reporting order.
const CHECKS: [Check; 19] = [
    always(baseline::app_armor),
    replaced(22, baseline::capabilities),
    always(baseline::host_namespaces),
    replaced(0, baseline::host_path_volumes),
    always(baseline::host_ports),
    Check { since: 34, ..always(baseline::probe_hosts) },
    always(baseline::privileged),
    replaced(35, baseline::proc_mount),
    always(baseline::se_linux),
    replaced(19, baseline::seccomp),
    always(baseline::sysctls),
    always(baseline::windows_host_process),
    strict(8, restricted::privilege_escalation),
    strict(22, restricted::capabilities),
    strict(35, restricted::proc_mount),
    strict(0, restricted::volumes),
    strict(0, restricted::run_as_non_root),
    strict(23, restricted::run_as_user),
    strict(19, restricted::seccomp),
];

const fn always(find: CheckFn) -> Check {
    Check { level: Level::Baseline, since: 0, until_restricted: None, find }
}

const fn replaced(since: u32, find: CheckFn) -> Check {
    Check { until_restricted: Some(since), ..always(find) }
}

const fn strict(since: u32, find: CheckFn) -> Check {
    Check { level: Level::Restricted, since, ..always(find) }
}

/// Returns the pod's violations of a standard, if any.
pub(super) fn find(pod: &Pod<'_>, standard: Standard) -> Option<Violations> {
    let minor = match standard.version {
        Version::Minor(minor) => minor,
        Version::Latest => u32::MAX,
    };
    let applies = |check: &&Check| {
        let is_replaced = standard.level == Level::Restricted
            && check.until_restricted.is_some_and(|since| minor >= since);
        check.level <= standard.level && minor >= check.since && !is_replaced
    };
    let violations: Vec<Violation> =
        CHECKS.iter().filter(applies).filter_map(|check| (check.find)(pod, minor)).collect();
    (!violations.is_empty()).then_some(Violations(violations))
}

impl Violations {
    /// Formats the violations with details:
    /// `host namespaces (hostNetwork=true), privileged (container "a" must not …)`.
    pub(super) fn in_detail(&self) -> String {
        self.print(|violation| match violation.detail.as_str() {
            "" => violation.reason.clone(),
            detail => format!("{} ({detail})", violation.reason),
        })
    }

    /// Formats the violations without details: `host namespaces, privileged`.
    pub(super) fn in_short(&self) -> String {
        self.print(|violation| violation.reason.clone())
    }

    fn print(&self, format_violation: impl Fn(&Violation) -> String) -> String {
        self.0.iter().map(format_violation).collect::<Vec<_>>().join(", ")
    }
}

impl<'a> Pod<'a> {
    pub(super) fn from_object(whole: &'a Value) -> Self {
        Self { object: whole, spec: object::at(whole, &["spec"]) }
    }

    pub(super) fn name(&self) -> &'a str {
        object::name(self.object)
    }

    pub(super) fn annotations(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        object::annotations(self.object)
    }

    /// Returns init, regular and ephemeral containers, in that order.
    pub(super) fn containers(&self) -> impl Iterator<Item = &'a Value> + use<'a> {
        let spec = self.spec;
        let lists = ["initContainers", "containers", "ephemeralContainers"];
        lists.into_iter().flat_map(move |list| object::list_at(spec, &[list]))
    }

    /// Returns the names of the containers that match the predicate.
    pub(super) fn containers_that(&self, predicate: impl Fn(&Value) -> bool) -> Vec<&'a str> {
        let matching = self.containers().filter(|container| predicate(container));
        matching.map(|container| object::str_at(container, &["name"]).unwrap_or_default()).collect()
    }

    /// Returns true if the pod runs in its own user namespace.
    pub(super) fn has_user_namespace(&self) -> bool {
        self.spec.get("hostUsers") == Some(&Value::Bool(false))
    }

    pub(super) fn is_windows(&self) -> bool {
        object::str_at(self.spec, &["os", "name"]) == Some("windows")
    }
}

/// Returns the `securityContext` field at `path`. `owner` is a pod spec or a container.
pub(super) fn context<'a>(owner: &'a Value, path: &[&str]) -> &'a Value {
    object::at(object::at(owner, &["securityContext"]), path)
}

pub(super) fn violation(reason: impl Into<String>, detail: impl Into<String>) -> Violation {
    Violation { reason: reason.into(), detail: detail.into() }
}

/// Formats a quoted, comma-separated list: `"a", "b"`.
pub(super) fn quoted<Text: AsRef<str>>(texts: impl IntoIterator<Item = Text>) -> String {
    let texts: Vec<String> =
        texts.into_iter().map(|text| format!("\"{}\"", text.as_ref())).collect();
    texts.join(", ")
}

/// Formats a singular or plural noun followed by names: `containers "a", "b"`.
pub(super) fn counted(one: &str, several: &str, names: &[&str]) -> String {
    format!("{} {}", plural(one, several, names.len()), quoted(names))
}

pub(super) fn plural<'a>(one: &'a str, several: &'a str, count: usize) -> &'a str {
    if count == 1 { one } else { several }
}

pub(super) fn containers(names: &[&str]) -> String {
    counted("container", "containers", names)
}

/// Describes where a field is set, such as `pod and container "a"`. `None` if it is set nowhere.
pub(super) fn describe_setters(is_on_pod: bool, names: &[&str]) -> Option<String> {
    match (is_on_pod, names) {
        (false, []) => None,
        (true, []) => Some("pod".to_owned()),
        (false, names) => Some(containers(names)),
        (true, names) => Some(format!("pod and {}", containers(names))),
    }
}

/// Returns the type in the security context field `profile` of a pod spec or container, if it is set and not in
/// `allowed`.
pub(super) fn find_forbidden_profile<'a>(
    owner: &'a Value,
    profile: &str,
    allowed: &[&str],
) -> Option<&'a str> {
    let profile = context(owner, &[profile]);
    let profile_type = object::str_at(profile, &["type"]).unwrap_or_default();
    (!profile.is_null() && !allowed.contains(&profile_type)).then_some(profile_type)
}
