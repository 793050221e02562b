//! Validation of in-place pod resize (KEP-1287).

use std::collections::BTreeSet;

use serde_json::Value;

use crate::qos;
use crate::requirements::{RequirementKind, amounts};
use crate::validation::{Path, Report, items, text};

const RESIZABLE: [&str; 2] = ["cpu", "memory"];

/// Validates the `resizePolicy` of a container in a pod with this spec.
pub(super) fn policy(report: &mut Report, path: &Path<'_>, container: &Value, spec: &Value) {
    let list = path.child("resizePolicy");
    let mut named = BTreeSet::new();
    for (index, policy) in items(container, "resizePolicy").iter().enumerate() {
        let (name, restart) = (text(policy, "resourceName"), text(policy, "restartPolicy"));
        if !named.insert(name) {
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
pub(in super::super) fn update(report: &mut Report, new: &Value, old: &Value) {
    let path = Path::Root.child("spec");
    if runs_on_older_node(old) {
        report.forbidden(&path, "the pod's node runs a version that cannot resize it");
    }
    let (new, old) = (&new["spec"], &old["spec"]);
    if [RequirementKind::Limits, RequirementKind::Requests]
        .iter()
        .any(|it| it.of_container(new) != it.of_container(old))
    {
        report.forbidden(&path.child("resources"), "pod-level resources cannot be resized");
    }
    for list in ["containers", "initContainers"] {
        let (path, new, old) = (path.child(list), items(new, list), items(old, list));
        if !new.iter().map(|it| &it["name"]).eq(old.iter().map(|it| &it["name"])) {
            report.forbidden(&path, "a resize may not add, remove, rename or reorder containers");
            return;
        }
        for (index, (new, old)) in new.iter().zip(old).enumerate() {
            let is_long_running = list == "containers" || old["restartPolicy"] == "Always";
            container(report, &path.index(index).child("resources"), new, old, is_long_running);
        }
    }
    let (class, before) = (qos::class_of(new), qos::class_of(old));
    if class != before {
        let detail = format!("a resize may not change the pod's QoS class, which is {before}");
        report.invalid(&path, class.as_str(), &detail);
    }
}

fn container(
    report: &mut Report,
    path: &Path<'_>,
    new: &Value,
    old: &Value,
    is_long_running: bool,
) {
    for bound in [RequirementKind::Limits, RequirementKind::Requests] {
        let (new, old) = (bound.of_container(new), bound.of_container(old));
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
            report.forbidden(&path.child(bound.as_str()).key(name), detail);
        }
    }
}

/// Detects a node without resize support by its missing allocatedResources. Such a node would report the new size but keep the old one.
fn runs_on_older_node(pod: &Value) -> bool {
    items(&pod["status"], "containerStatuses").iter().any(|status| {
        status["allocatedResources"].is_null()
            && !amounts(&status["resources"]["requests"]).is_empty()
    })
}
