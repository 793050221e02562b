//! Conditions of a terminating namespace, which list the remaining content and finalizers.

use std::collections::BTreeMap;

use podium_types::Now;
use podium_types::k8s::api::core::v1::NamespaceCondition;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;

use crate::object::Object;

const CONTENT_FAILURE: &str = "NamespaceDeletionContentFailure";

/// The conditions of a namespace with this content. The first two are about errors that cannot happen here, and are
/// always false; clients look for them.
pub(super) fn conditions(
    before: Option<&[NamespaceCondition]>,
    content: &[&Object],
    now: Now,
) -> Vec<NamespaceCondition> {
    let mut conditions = before.unwrap_or_default().to_vec();
    let resources = count(content.iter().map(|object| object.key.resource.to_string()));
    let terminating = content.iter().filter(|object| object.terminating());
    let finalizers = terminating.flat_map(|object| object.metadata.finalizers.iter());
    let finalizers = count(finalizers.cloned());
    let discovered = ("ResourcesDiscovered", "All resources successfully discovered".to_owned());
    let parsed = ("ParsedGroupVersions", "All legacy kube types successfully parsed".to_owned());
    let deleted = ("ContentDeleted", content_deleted(content));
    set_condition(&mut conditions, "NamespaceDeletionDiscoveryFailure", false, discovered, now);
    set_condition(
        &mut conditions,
        "NamespaceDeletionGroupVersionParsingFailure",
        false,
        parsed,
        now,
    );
    // A reported failure to delete content stays until the deletion of every object has begun.
    if !has_failure(&conditions) || content.iter().all(|object| object.terminating()) {
        set_condition(&mut conditions, CONTENT_FAILURE, false, deleted, now);
    }
    let content_reason = if resources.is_empty() {
        ("ContentRemoved", "All content successfully removed".to_owned())
    } else {
        ("SomeResourcesRemain", describe_resources(&resources))
    };
    set_condition(
        &mut conditions,
        "NamespaceContentRemaining",
        !resources.is_empty(),
        content_reason,
        now,
    );
    let finalizers_reason = if finalizers.is_empty() {
        ("ContentHasNoFinalizers", "All content-preserving finalizers finished".to_owned())
    } else {
        ("SomeFinalizersRemain", describe_finalizers(&finalizers))
    };
    set_condition(
        &mut conditions,
        "NamespaceFinalizersRemaining",
        !finalizers.is_empty(),
        finalizers_reason,
        now,
    );
    conditions
}

/// Records the first rejected deletion. The condition stays until every object is terminating.
pub(super) fn record_failure(
    conditions: &mut Vec<NamespaceCondition>,
    refusal: &podium_types::EventRecord,
    now: Now,
) {
    if !has_failure(conditions) {
        set_condition(
            conditions,
            CONTENT_FAILURE,
            true,
            (&refusal.reason, format!("Failed to delete all resource types: {}", refusal.message)),
            now,
        );
    }
}

fn has_failure(conditions: &[NamespaceCondition]) -> bool {
    conditions
        .iter()
        .any(|condition| condition.type_ == CONTENT_FAILURE && condition.status == "True")
}

fn content_deleted(content: &[&Object]) -> String {
    let rest = if content.is_empty() { "" } else { ", may be waiting on finalization" };
    format!("All content successfully deleted{rest}")
}

fn count(names: impl Iterator<Item = String>) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    names.for_each(|name| *counts.entry(name).or_default() += 1);
    counts
}

fn describe_resources(resources: &BTreeMap<String, usize>) -> String {
    // Kubernetes writes `pods.` for the core group.
    let part = |(name, count): (&String, &usize)| {
        let dot = if name.contains('.') { "" } else { "." };
        format!("{name}{dot} has {count} resource instances")
    };
    let parts: Vec<String> = resources.iter().map(part).collect();
    format!("Some resources are remaining: {}", parts.join(", "))
}

fn describe_finalizers(finalizers: &BTreeMap<String, usize>) -> String {
    let part = |(name, count): (&String, &usize)| format!("{name} in {count} resource instances");
    let parts: Vec<String> = finalizers.iter().map(part).collect();
    format!("Some content in the namespace has finalizers remaining: {}", parts.join(", "))
}

/// Adds or replaces the condition of type `kind`. Its transition time changes only with its status.
fn set_condition(
    conditions: &mut Vec<NamespaceCondition>,
    kind: &str,
    is_true: bool,
    (reason, message): (&str, String),
    now: Now,
) {
    let status = if is_true { "True" } else { "False" };
    let mut condition = NamespaceCondition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message),
        last_transition_time: Some(Time(now.wall)),
    };
    match conditions.iter_mut().find(|existing| existing.type_ == kind) {
        Some(existing) => {
            if existing.status == condition.status {
                condition.last_transition_time = existing.last_transition_time.clone();
            }
            *existing = condition;
        }
        None => conditions.push(condition),
    }
}
