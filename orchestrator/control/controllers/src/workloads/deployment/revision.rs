//! Deployment revisions: matches a template to its ReplicaSet, and assigns ReplicaSet names and revision numbers.
//!
//! The revision increases with every template change. A rollback reuses the template's old ReplicaSet and gives it the
//! next revision; its earlier revisions stay in its history annotation.

use podium_types::k8s::api::apps::v1::{Deployment, ReplicaSet};
use podium_types::k8s::api::core::v1::PodTemplateSpec;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use podium_types::names::derived;
use podium_types::{ObjectKey, canonical};
use serde_json::{Value, json};

use super::replica_sets::{PlannedReplicaSet, ReplicaSets};
use crate::cache::Cache;
use crate::object::{Object, Typed};
use crate::selector::Labels;
use crate::workload::counts::Counts;
use crate::workload::ownership::reference_to;

/// The revision annotation of a ReplicaSet. A Deployment carries that of its new ReplicaSet.
pub(super) const REVISION: &str = "deployment.kubernetes.io/revision";
/// The revisions that a ReplicaSet had before, separated by commas.
const HISTORY: &str = "deployment.kubernetes.io/revision-history";
/// The label that keeps the pods of one template apart from those of another.
const HASH: &str = "pod-template-hash";
/// Deployment annotations that are not copied to ReplicaSets.
const NOT_COPIED: [&str; 7] = [
    super::rollback::KNOWN_GOOD,
    crate::workloads::reloader::SEEN,
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    HISTORY,
    "deployment.kubernetes.io/desired-replicas",
    "deployment.kubernetes.io/max-replicas",
];
/// The number of hash characters used, which is the maximum in Kubernetes.
const HASH_LENGTH: usize = 10;

/// Whether a ReplicaSet's template matches the Deployment's.
pub(super) fn matches(set: &ReplicaSet, deployment: &Deployment) -> bool {
    let wanted = &deployment.spec.template;
    set.spec.template.as_ref().is_some_and(|template| {
        template.spec == wanted.spec && bare_metadata(template) == bare_metadata(wanted)
    })
}

/// A template's metadata without the hash label, the creation timestamp and empty maps.
pub(super) fn bare_metadata(template: &PodTemplateSpec) -> ObjectMeta {
    let mut metadata = template.metadata.clone().unwrap_or_default();
    metadata.creation_timestamp = None;
    if let Some(labels) = &mut metadata.labels {
        labels.remove(HASH);
    }
    metadata.labels = metadata.labels.filter(|labels| !labels.is_empty());
    metadata.annotations = metadata.annotations.filter(|annotations| !annotations.is_empty());
    metadata
}

/// Gives the new ReplicaSet, if there is one, the Deployment's annotations and the highest revision.
pub(super) fn sync(deployment: &Deployment, sets: &mut ReplicaSets) {
    let next = highest(&sets.old).saturating_add(1);
    let Some(new) = &mut sets.new else { return };
    copy_annotations(deployment, &mut new.annotations);
    let current = number(&new.annotations);
    if current >= next {
        return;
    }
    if let Some(current) = new.annotations.insert(REVISION.to_owned(), next.to_string()) {
        let history = new.annotations.entry(HISTORY.to_owned()).or_default();
        if !history.is_empty() {
            history.push(',');
        }
        history.push_str(&current);
    }
}

/// Adds the missing ReplicaSet for the template, with zero replicas. A name collision increments the collision count,
/// which is returned if it changed.
pub(super) fn create(
    cache: &Cache,
    deployment: &Deployment,
    sets: &mut ReplicaSets,
) -> Option<i32> {
    let metadata = &deployment.metadata;
    let namespace = metadata.namespace.clone().unwrap_or_default();
    let base = metadata.name.as_deref().unwrap_or_default();
    let before = deployment.status.as_ref().and_then(|status| status.collision_count);
    let mut collisions = before.unwrap_or_default();
    let key = loop {
        let name = derived::join(base, '-', &hash(deployment, collisions), HASH_LENGTH);
        let key = ObjectKey::new(ReplicaSet::RESOURCE, namespace.clone(), name);
        if cache.object(&key).is_none() {
            break key;
        }
        // The count only salts the name. Saturating would try the same name for ever.
        collisions = collisions.checked_add(1).unwrap_or(0);
    };
    let mut annotations = Labels::new();
    copy_annotations(deployment, &mut annotations);
    annotations.insert(REVISION.to_owned(), highest(&sets.old).saturating_add(1).to_string());
    let pods = Counts::default();
    sets.new = Some(PlannedReplicaSet { key, before: None, replicas: 0, annotations, pods });
    (collisions != before.unwrap_or_default()).then_some(collisions)
}

/// The API object of a ReplicaSet that [`create`] added.
pub(super) fn object(
    owner: &Object,
    deployment: &Deployment,
    set: &PlannedReplicaSet,
    annotations: &Labels,
) -> Option<Value> {
    let (_, hash) = set.key.name.rsplit_once('-')?;
    let mut template = podium_types::to_value(&deployment.spec.template).ok()?;
    template["metadata"]["labels"][HASH] = json!(hash);
    let mut selector = podium_types::to_value(&deployment.spec.selector).ok()?;
    selector["matchLabels"][HASH] = json!(hash);
    Some(json!({
        "apiVersion": "apps/v1", "kind": "ReplicaSet",
        "metadata": {
            "name": set.key.name, "namespace": set.key.namespace,
            "labels": template["metadata"]["labels"], "annotations": annotations,
            "ownerReferences": [reference_to(owner)],
        },
        "spec": {
            "replicas": set.replicas, "selector": selector, "template": template,
            "minReadySeconds": deployment.spec.min_ready_seconds.unwrap_or_default(),
        },
    }))
}

/// Old ReplicaSets beyond `revisionHistoryLimit`, lowest revision first, with their UIDs. Excludes those with actual or
/// desired pods, and the target of an automatic rollback.
pub(super) fn list_expired(
    deployment: &Deployment,
    sets: &ReplicaSets,
) -> Vec<(ObjectKey, String)> {
    let keep = deployment.spec.revision_history_limit.unwrap_or(10);
    let keep = usize::try_from(keep).unwrap_or_default();
    let mut old: Vec<&PlannedReplicaSet> =
        sets.old.iter().filter(|set| !terminating(set)).collect();
    old.sort_by_key(|set| (number(&set.annotations), set.key.clone()));
    let excess = old.len().saturating_sub(keep);
    let rollback_target = super::rollback::find_target(deployment, sets);
    old.into_iter()
        .take(excess)
        .filter(|set| Some(&set.key) != rollback_target)
        .filter(|set| set.replicas == 0 && set.pods.active == 0)
        .filter_map(|set| Some((set.key.clone(), set.before.as_ref()?.metadata.uid.clone()?)))
        .collect()
}

fn terminating(set: &PlannedReplicaSet) -> bool {
    set.before.as_ref().is_some_and(|before| before.metadata.deletion_timestamp.is_some())
}

fn copy_annotations(deployment: &Deployment, annotations: &mut Labels) {
    for (key, value) in deployment.metadata.annotations.iter().flatten() {
        if !NOT_COPIED.contains(&key.as_str()) {
            annotations.insert(key.clone(), value.clone());
        }
    }
}

pub(super) fn number(annotations: &Labels) -> i64 {
    annotations.get(REVISION).and_then(|number| number.parse().ok()).unwrap_or_default()
}

fn highest(sets: &[PlannedReplicaSet]) -> i64 {
    sets.iter().map(|set| number(&set.annotations)).max().unwrap_or_default()
}

/// A hash of the template, different for each collision count.
fn hash(deployment: &Deployment, collisions: i32) -> String {
    let template = &deployment.spec.template;
    let template =
        PodTemplateSpec { metadata: Some(bare_metadata(template)), spec: template.spec.clone() };
    let template = podium_types::to_value(&template).unwrap_or_default();
    let template = String::from_utf8_lossy(&canonical::encode_value(&template)).into_owned();
    derived::digest(&[&template, &collisions.to_string()])
}
