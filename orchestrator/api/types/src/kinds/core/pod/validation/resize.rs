//! Validation of in-place pod resize (KEP-1287).

use std::collections::BTreeSet;

use serde_json::Value;

use crate::qos;
use crate::requirements::{RequirementKind, amounts};
use crate::validation::{Path, Report, items, text};

const RESIZABLE: [&str; 2] = ["cpu", "memory"];

/// Validates the `resizePolicy` of a container in a pod with this spec.
pub(super) fn validate_policy(
    report: &mut Report,
    path: &Path<'_>,
    container: &Value,
    spec: &Value,
) {
    let list = path.child("resizePolicy");
    let mut seen_names = BTreeSet::new();
    for (index, policy) in items(container, "resizePolicy").iter().enumerate() {
        let name = text(policy, "resourceName");
        let restart = text(policy, "restartPolicy");
        if !seen_names.insert(name) {
            report.duplicate(&list.index(index), name);
        }
        report.required_one_of(&list, &name.into(), &RESIZABLE);
        report.required_one_of(&list, &restart.into(), &["NotRequired", "RestartContainer"]);
        if restart != "NotRequired" && spec["restartPolicy"] == "Never" {
            report.invalid(&list, restart, "must be NotRequired in a pod that never restarts");
        }
    }
}

/// Validates an update through `pods/resize`.
pub(in super::super) fn validate_update(report: &mut Report, new: &Value, old: &Value) {
    let path = Path::Root.child("spec");
    if runs_on_older_node(old) {
        report.forbidden(&path, "the pod's node runs a version that cannot resize it");
    }
    let new = &new["spec"];
    let old = &old["spec"];
    if [RequirementKind::Limits, RequirementKind::Requests]
        .iter()
        .any(|kind| kind.of_container(new) != kind.of_container(old))
    {
        report.forbidden(&path.child("resources"), "pod-level resources cannot be resized");
    }
    for list in ["containers", "initContainers"] {
        let path = path.child(list);
        let new = items(new, list);
        let old = items(old, list);
        if !new
            .iter()
            .map(|container| &container["name"])
            .eq(old.iter().map(|container| &container["name"]))
        {
            report.forbidden(&path, "a resize may not add, remove, rename or reorder containers");
            return;
        }
        for (index, (new, old)) in new.iter().zip(old).enumerate() {
            let is_long_running = list == "containers" || old["restartPolicy"] == "Always";
            validate_container(
                report,
                &path.index(index).child("resources"),
                new,
                old,
                is_long_running,
            );
        }
    }
    let class = qos::class_of(new);
    let old_class = qos::class_of(old);
    if class != old_class {
        let detail = format!("a resize may not change the pod's QoS class, which is {old_class}");
        report.invalid(&path, class.as_str(), &detail);
    }
}

/// Checks that a resize changes only CPU and memory, removes neither, and affects no ordinary init container.
fn validate_container(
    report: &mut Report,
    path: &Path<'_>,
    new: &Value,
    old: &Value,
    is_long_running: bool,
) {
    for kind in [RequirementKind::Limits, RequirementKind::Requests] {
        let new = kind.of_container(new);
        let old = kind.of_container(old);
        let names: BTreeSet<&String> = new.keys().chain(old.keys()).collect();
        for name in names.into_iter().filter(|name| new.get(*name) != old.get(*name)) {
            let detail = if !is_long_running {
                "init containers cannot be resized unless they are sidecars"
            } else if !RESIZABLE.contains(&name.as_str()) {
                "only cpu and memory can be resized"
            } else if !new.contains_key(name) {
                "may be changed, but not removed"
            } else {
                continue;
            };
            report.forbidden(&path.child(kind.as_str()).key(name), detail);
        }
    }
}

/// Detects a node without resize support by its missing allocatedResources. Such a node would report the new size but
/// keep the old one.
fn runs_on_older_node(pod: &Value) -> bool {
    items(&pod["status"], "containerStatuses").iter().any(|status| {
        status["allocatedResources"].is_null()
            && !amounts(&status["resources"]["requests"]).is_empty()
    })
}
