//! Validation of pod-level resources (KEP-2837) and huge pages.

use serde_json::{Value, json};

use crate::requirements::RequirementKind::{Limits, Requests};
use crate::requirements::{HUGE_PAGES, huge_page_bytes};
use crate::validation::resources::is_standard_for_quota;
use crate::validation::{Path, Report, items};

/// Validates `spec.resources` against the containers, and the huge pages of both.
pub(super) fn validate(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let resources_path = path.child("resources");
    let pod_limits = Limits.of_container(spec);
    for list in ["initContainers", "containers"] {
        let path = path.child(list);
        for (index, container) in items(spec, list).iter().enumerate() {
            let path = path.index(index);
            let path = path.child("resources");
            validate_huge_pages(report, &path, container);
            for (name, limit) in Limits.of_container(container) {
                if let Some(max) = pod_limits.get(&name).filter(|max| limit > **max) {
                    let detail = format!("must be less than or equal to pod limits of {max}");
                    report.invalid(&path.child("limits").key(&name), limit.to_string(), &detail);
                }
            }
        }
    }
    if let Some(overhead) = spec.get("overhead") {
        validate_huge_pages(
            report.ratcheted(),
            &path.child("overhead"),
            &json!({"resources": {"limits": overhead}}),
        );
    }
    if spec["resources"].is_null() {
        return;
    }
    if !items(&spec["resources"], "claims").is_empty() {
        report.forbidden(
            &resources_path.child("claims"),
            "claims may not be set for Resources at pod-level",
        );
    }
    validate_huge_pages(report, &resources_path, spec);
    for kind in [Limits, Requests] {
        let path = resources_path.child(kind.as_str());
        let sums = kind.of_containers(spec);
        for (name, amount) in kind.of_container(spec) {
            let is_reserved = kind == Requests || name.starts_with(HUGE_PAGES);
            let is_standard = name.contains('/') || is_standard_for_quota(&name);
            let detail = if !is_standard {
                "must be a standard resource type or fully qualified".to_owned()
            } else if name != "cpu" && name != "memory" && !name.starts_with(HUGE_PAGES) {
                let supported = ["cpu", HUGE_PAGES, "memory"];
                report.not_supported(&path.key(&name), &json!(name), &supported);
                continue;
            } else if amount.is_negative() {
                "must be greater than or equal to 0".to_owned()
            } else if let Some(limit) = pod_limits.get(&name).filter(|limit| amount > **limit) {
                format!("must be less than or equal to {name} limit of {limit}")
            } else if let Some(sum) = sums.get(&name).filter(|sum| is_reserved && amount < **sum) {
                format!(
                    "must be greater than or equal to aggregate container {} of {sum}",
                    kind.as_str()
                )
            } else {
                continue;
            };
            report.invalid(&path.key(&name), amount.to_string(), &detail);
        }
    }
}

/// Checks that huge page amounts are whole pages and are not overcommitted. `owner` is a container or a pod spec.
fn validate_huge_pages(report: &mut Report, path: &Path<'_>, owner: &Value) {
    let limits = Limits.of_container(owner);
    let requests = Requests.of_container(owner);
    let names = || limits.keys().chain(requests.keys());
    if names().any(|name| name.starts_with(HUGE_PAGES))
        && !names().any(|name| name == "cpu" || name == "memory")
    {
        report.forbidden(path, "HugePages require cpu or memory");
    }
    for (name, limit) in limits.iter().filter(|(name, _)| name.starts_with(HUGE_PAGES)) {
        if huge_page_bytes(name).and_then(|size| limit.value().checked_rem(size)) != Some(0) {
            let detail = format!("{limit} is not positive integer multiple of {name}");
            report.invalid(&path.child("limits").key(name), limit.to_string(), &detail);
        }
    }
    for (name, request) in requests.iter().filter(|(name, _)| name.starts_with(HUGE_PAGES)) {
        match limits.get(name) {
            None => report.required(
                &path.child("limits"),
                "Limit must be set for non overcommitable resources",
            ),
            // A larger request is reported as for any resource.
            Some(limit) if request < limit => {
                let detail = format!("must be equal to {name} limit of {limit}");
                report.invalid(&path.child("requests"), request.to_string(), &detail);
            }
            Some(_) => {}
        }
    }
}
