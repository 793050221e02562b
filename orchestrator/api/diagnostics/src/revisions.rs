//! Describes what has changed in a workload since its last healthy revision.
//!
//! The last healthy revision is the newest earlier one that still has a ready pod or that automatic rollback has
//! marked. Otherwise, it is taken to be the previous one.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use podium_remedy::remedy;
use podium_types::config_reference::list_references;
use podium_types::object;
use podium_types::time::print_time;
use podium_views::{ControllerRevision, decode_lossy};
use serde_json::Value;

use crate::config;
use crate::namespace::{NamespaceView, list_owned};
use crate::objects::{Workload, decode_template_spec, find_template};
use crate::trouble::{ObjectRef, quote};

const REVISION: &str = "deployment.kubernetes.io/revision";
/// Automatic rollback sets this annotation on a ReplicaSet that has proved to work.
const SERVED: &str = "podium.dev/served";
const CHANGES_MAX: usize = 8;
/// Fields that the controllers write into a revision's template.
const IGNORED_FIELDS: [&str; 3] = ["pod-template-hash", "$patch", "creationTimestamp"];

struct Revision {
    number: i64,
    template: Value,
    created: Option<Timestamp>,
    is_known_healthy: bool,
}

/// Returns the revision number of a Deployment's ReplicaSet.
pub(crate) fn read_set_revision(set: &Value) -> Option<i64> {
    object::annotation(set, REVISION)?.parse().ok()
}

/// Describes how the pod template, and the ConfigMaps and Secrets that it uses, differ from the last healthy revision.
pub(crate) fn list_changes(
    view: &NamespaceView<'_>,
    subject: &ObjectRef,
    workload: &Workload,
) -> Vec<String> {
    let mut revisions = read_revisions(view, subject, workload);
    revisions.sort_by_key(|revision| revision.number);
    let latest = revisions.pop();
    let healthy = revisions.iter().rfind(|revision| revision.is_known_healthy).or(revisions.last());
    let mut changes = Vec::new();
    if let Some((healthy, latest)) = healthy.zip(latest) {
        let mut differences = Vec::new();
        compare("", &healthy.template, &latest.template, &mut differences);
        let number = healthy.number;
        changes.extend(
            differences
                .iter()
                .map(|difference| quote(&format!("since revision {number}, {difference}"))),
        );
    }
    let healthy_since = healthy.map_or(workload.creation_timestamp(), |revision| revision.created);
    changes.extend(list_config_changes(view, workload, healthy_since));
    if changes.len() > CHANGES_MAX {
        let omitted = changes.split_off(CHANGES_MAX).len();
        changes.push(remedy!(
            "and {omitted} more; `kubectl rollout history {workload_kind}/{name} -n {namespace}` shows the revisions",
            omitted,
            workload_kind = subject.kind.to_lowercase(),
            name = subject.name,
            namespace = view.name
        ).into());
    }
    changes
}

fn read_revisions(
    view: &NamespaceView<'_>,
    subject: &ObjectRef,
    workload: &Workload,
) -> Vec<Revision> {
    if subject.kind == "Deployment" {
        let sets = list_owned(view.replica_sets(), &subject.kind, &subject.name).iter();
        let sets = sets.map_while(|set| view.parse_within_budget(set));
        return sets.filter_map(|set| read_replica_set(&set)).collect();
    }
    let revisions = list_owned(view.revisions(), &subject.kind, &subject.name).iter();
    let revisions = revisions.map_while(|revision| view.parse_within_budget(revision));
    revisions.filter_map(|revision| read_controller_revision(&revision, workload)).collect()
}

fn read_replica_set(set: &Workload) -> Option<Revision> {
    Some(Revision {
        number: read_set_revision(&set.json)?,
        template: find_template(&set.json).clone(),
        created: set.creation_timestamp(),
        is_known_healthy: set.status.ready_replicas > 0
            || set.metadata.annotation(SERVED).is_some(),
    })
}

fn read_controller_revision(stored: &Value, workload: &Workload) -> Option<Revision> {
    let ControllerRevision { revision, data } = decode_lossy(stored);
    Some(Revision {
        number: revision?,
        template: find_template(&data).clone(),
        created: object::creation_timestamp(stored),
        is_known_healthy: workload.status.current_revision == object::name(stored),
    })
}

/// Describes the workload's ConfigMaps and Secrets that have changed after `since`.
fn list_config_changes(
    view: &NamespaceView<'_>,
    workload: &Workload,
    since: Option<Timestamp>,
) -> BTreeSet<String> {
    let Some(spec) = decode_template_spec(&workload.json) else {
        return BTreeSet::new();
    };
    let changes = list_references(&spec).into_iter().filter_map(|reference| {
        let time = config::find_change_time(view, reference).filter(|time| Some(*time) > since)?;
        Some(format!(
            "{} {} was changed at {}",
            reference.kind.as_str(),
            reference.name,
            print_time(time)
        ))
    });
    changes.collect()
}

/// Adds a sentence for each field that differs. Lists of named items are compared item by item.
fn compare(path: &str, old: &Value, new: &Value, differences: &mut Vec<String>) {
    if old == new {
        return;
    }
    if let Some((old_parts, new_parts)) = split(old).zip(split(new)) {
        let names: BTreeSet<&String> = old_parts.keys().chain(new_parts.keys()).collect();
        for name in names {
            let [old, new] = [&old_parts, &new_parts]
                .map(|parts| parts.get(name).copied().unwrap_or(&Value::Null));
            compare(&format!("{path}{name}"), old, new, differences);
        }
        return;
    }
    let path = path.trim_start_matches(".spec").trim_start_matches('.');
    differences.push(match (old, new) {
        (Value::Null, _) => format!("{path} was added: {new}"),
        (_, Value::Null) => format!("{path} was removed: {old}"),
        _ => format!("{path} has changed from {old} to {new}"),
    });
}

/// Returns the parts of an object, or of a list whose items have distinct names, by their path suffix.
fn split(value: &Value) -> Option<BTreeMap<String, &Value>> {
    match value {
        Value::Object(fields) => {
            let fields = fields.iter().filter(|(name, _)| !IGNORED_FIELDS.contains(&name.as_str()));
            Some(fields.map(|(name, field)| (format!(".{name}"), field)).collect())
        }
        Value::Array(items) => {
            let named = items
                .iter()
                .filter_map(|item| Some((format!("[{}]", item["name"].as_str()?), item)));
            let named: BTreeMap<_, _> = named.collect();
            (named.len() == items.len()).then_some(named)
        }
        _ => None,
    }
}
