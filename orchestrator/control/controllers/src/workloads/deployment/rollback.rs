//! Opt-in automatic rollback of a Deployment whose release crashes or exceeds its progress deadline.
//!
//! [`monitor`] judges a release. When it passes, the controller copies the ConfigMaps that it uses and marks its
//! ReplicaSet as known-good. When it fails, the controller restores the last known-good pod template. If a ConfigMap
//! has changed since then, the restored template references the copy instead. The user's ConfigMaps are never modified,
//! and Secrets are never copied. If the rollback also fails, there is no further rollback.
//!
//! Copies are owned by the Deployment, immutable, named by content hash, and deleted with the last ReplicaSet that
//! needs them.

mod monitor;

use std::collections::{BTreeMap, BTreeSet};

use podium_types::feature_annotations::ROLL_BACK;
use podium_types::k8s::api::apps::v1::{Deployment, ReplicaSet};
use podium_types::kind::resources::CONFIG_MAPS;
use podium_types::names::derived;
use podium_types::{EventRecord, Now, ObjectKey, Propagation, References, Severity, Step};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::replica_sets::{PlannedReplicaSet, ReplicaSets};
use super::revision;
use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::{Object, Typed, Values};
use crate::plan::{Plan, Report, Verb};
use crate::pod::Pod;
use crate::workload::annotation;
use crate::workload::ownership::{Owner, reference_to};

use monitor::{Failure, Verdict};

const COMPONENT: &str = "deployment-fallback";
/// The ReplicaSet annotation that marks a known-good release. It holds [`LastGoodRevision`] as JSON.
pub(super) const KNOWN_GOOD: &str = "podium.dev/served";
/// The label on the ConfigMap copies that are kept for a rollback.
const COPY: &str = "podium.dev/copy-for-fallback";

/// The automatic rollback controller.
#[derive(Debug, Clone, Copy, Default)]
pub struct RollbackController;

#[derive(Serialize, Deserialize)]
struct LastGoodRevision {
    /// The Deployment revision that was found good.
    revision: i64,
    /// Maps each ConfigMap's name to the name of its copy.
    copies: BTreeMap<String, String>,
}

impl LastGoodRevision {
    fn from_replica_set(set: &PlannedReplicaSet) -> Option<Self> {
        serde_json::from_str(set.annotations.get(KNOWN_GOOD)?).ok()
    }
}

impl Controller for RollbackController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        if change.key.resource == Pod::RESOURCE {
            return find_deployment_of_pod(cache, change).into_iter().collect();
        }
        if ![Deployment::RESOURCE, ReplicaSet::RESOURCE, CONFIG_MAPS].contains(&change.key.resource)
        {
            return Vec::new();
        }
        let owner =
            change.versions().find_map(|object| cache.by_uid(&object.metadata.controller()?.uid));
        let enabled = change
            .after
            .iter()
            .chain(owner)
            .filter(|object| read_enabled_deployment(object).is_some());
        enabled.map(|object| (*object.key).clone()).collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        cache.object(key).and_then(|object| plan(cache, object, now)).unwrap_or_default()
    }

    fn refused(
        &self,
        cache: &Cache,
        key: &ObjectKey,
        verb: Verb,
        message: &str,
    ) -> Option<EventRecord> {
        if verb != Verb::Create {
            return None;
        }
        let message = format!(
            "Failed to copy a ConfigMap, so this revision cannot be a rollback target: {message}"
        );
        let object = cache.object(key)?;
        Some(object.build_event(COMPONENT, Severity::Warning, "FailedCopy", message))
    }
}

/// Returns the ReplicaSet that a rollback would restore. It is kept regardless of `revisionHistoryLimit`.
pub(super) fn find_target<'a>(
    deployment: &Deployment,
    sets: &'a ReplicaSets,
) -> Option<&'a ObjectKey> {
    let (set, _) = find_last_good(sets)?;
    is_enabled(deployment).then_some(&set.key)
}

fn find_last_good(sets: &ReplicaSets) -> Option<(&PlannedReplicaSet, LastGoodRevision)> {
    let marked = sets.all().filter_map(|set| Some((set, LastGoodRevision::from_replica_set(set)?)));
    marked.max_by_key(|(_, last_good)| last_good.revision)
}

fn is_enabled(deployment: &Deployment) -> bool {
    annotation(&deployment.metadata, ROLL_BACK) == Some("true")
}

/// Returns the Deployment in an object if it has opted in, and is neither paused nor terminating.
fn read_enabled_deployment(object: &Object) -> Option<&Deployment> {
    if object.terminating() {
        return None;
    }
    let deployment = Deployment::from_view(&object.view)?;
    (is_enabled(deployment) && deployment.spec.paused != Some(true)).then_some(&**deployment)
}

/// Returns the Deployment whose verdict may depend on this change of a pod.
fn find_deployment_of_pod(cache: &Cache, change: &Change) -> Option<ObjectKey> {
    let before = change.before::<Pod>().map(|pod| (pod.phase, &pod.history));
    let after = change.after::<Pod>().map(|pod| (pod.phase, &pod.history));
    if before == after && !change.affects_replica_counts() {
        return None;
    }
    let set = change.versions().find_map(|pod| cache.by_uid(&pod.metadata.controller()?.uid))?;
    let owner = cache.by_uid(&set.metadata.controller()?.uid)?;
    read_enabled_deployment(owner)?;
    Some((*owner.key).clone())
}

/// Judges a Deployment's newest ReplicaSet, and then marks it as known-good, rolls it back, or waits.
fn plan(cache: &Cache, object: &Object, now: Now) -> Option<Plan> {
    let deployment = read_enabled_deployment(object)?;
    if deployment.status.as_ref()?.observed_generation != object.metadata.generation {
        return None;
    }
    let owned = Owner { object, selector: &deployment.spec.selector }.objects::<ReplicaSet>(cache);
    let sets = ReplicaSets::new(cache, deployment, &owned.objects, now);
    let sync = RollbackSync { cache, object, deployment };
    let new = sets.new.as_ref()?;
    if LastGoodRevision::from_replica_set(new)
        .is_some_and(|last_good| last_good.revision == revision::number(&new.annotations))
    {
        return Some(sync.prune_copies(&sets));
    }
    match monitor::judge(cache, deployment, &sets, now)? {
        Verdict::Good => sync.mark_known_good(new),
        Verdict::Failed(failure) => sync.roll_back(&sets, &failure),
        Verdict::Pending(wake_after) => Some(Plan { wake_after, ..Plan::nothing() }),
    }
}

struct RollbackSync<'a> {
    cache: &'a Cache,
    object: &'a Object,
    deployment: &'a Deployment,
}

impl RollbackSync<'_> {
    /// Creates the ConfigMap copies and, once they exist, marks the ReplicaSet known-good.
    fn mark_known_good(&self, set: &PlannedReplicaSet) -> Option<Plan> {
        if let Some(name) = self.find_untested_config_map(set) {
            let message = format!(
                "ConfigMap {name} has changed since the pods started, so this revision is no rollback target until one is replaced"
            );
            let event =
                self.object.build_event(COMPONENT, Severity::Warning, "UntestedConfig", message);
            return Some(Plan {
                reports: vec![Report { event, after_step: None }],
                ..Plan::nothing()
            });
        }
        let mut last_good = LastGoodRevision {
            revision: revision::number(&set.annotations),
            copies: BTreeMap::new(),
        };
        let mut plan = Plan::nothing();
        for original in config_maps(set) {
            let Some((name, values)) = self.copy_of(&original) else { continue };
            if self.config_map(&name).is_none() {
                let mut object = values.fields();
                object["apiVersion"] = json!("v1");
                object["kind"] = json!("ConfigMap");
                object["immutable"] = json!(true);
                object["metadata"] = json!({
                    "name": name, "namespace": set.key.namespace, "labels": {COPY: "true"},
                    "ownerReferences": [reference_to(self.object)],
                });
                plan.push(Step::Create { resource: CONFIG_MAPS, object });
            }
            last_good.copies.insert(original, name);
        }
        if plan.is_empty() {
            let uid = &set.before.as_ref()?.metadata.uid;
            let patch = json!({"metadata": {"uid": uid, "annotations": {KNOWN_GOOD: json!(last_good).to_string()}}});
            plan.push(Step::Patch { key: set.key.clone(), subresource: None, patch });
        }
        Some(plan)
    }

    /// Finds a ConfigMap with whose current contents no pod has started.
    fn find_untested_config_map(&self, set: &PlannedReplicaSet) -> Option<String> {
        let uid = set.before.as_ref()?.metadata.uid.as_deref()?;
        let pod_groups = self.cache.pod_counts_of(&set.key.namespace, uid);
        let pods =
            pod_groups.flat_map(|(_, group_counts)| group_counts.pods()).filter(|pod| pod.active());
        let starts = pods.map(|pod| pod.history.restarted_at.unwrap_or(pod.metadata.created));
        let last_start = starts.max()?;
        config_maps(set).into_iter().find(|name| {
            let Some(config_map) = self.config_map(name) else { return false };
            let written_at = config_map.view.values().and_then(Values::find_write_time);
            // A pod waits for a ConfigMap that is created after it.
            written_at > Some(last_start.max(config_map.metadata.created))
        })
    }

    /// Restores the pod template of the last known-good ReplicaSet, with the copies of the ConfigMaps that have changed
    /// since. `None` if there is no such ReplicaSet, or the template is that one already.
    fn roll_back(&self, sets: &ReplicaSets, failure: &Failure) -> Option<Plan> {
        let (set, last_good) = find_last_good(sets)?;
        let good_template = set.before.as_ref()?.spec.template.as_ref()?;
        let mut template =
            json!({"metadata": revision::bare_metadata(good_template), "spec": good_template.spec});
        for (original, copy) in &last_good.copies {
            let has_changed = self.copy_of(original).is_none_or(|(name, _)| name != *copy);
            if has_changed && self.config_map(copy).is_some() {
                References::rename_config_map(&mut template["spec"], original, copy);
            }
        }
        let mut object = json!(self.deployment);
        if object["spec"]["template"] == template {
            return None;
        }
        object["spec"]["template"] = template;
        podium_types::object::set_metadata(&mut object, "managedFields", None);
        let message = format!("{failure}: rolling back to revision {}", last_good.revision);
        let mut plan = Plan::nothing();
        plan.push_with_event(
            Step::Update { key: (*self.object.key).clone(), subresource: None, object },
            self.object.build_event(COMPONENT, Severity::Warning, "RolledBack", message),
        );
        Some(plan)
    }

    /// Deletes unreferenced ConfigMap copies.
    fn prune_copies(&self, sets: &ReplicaSets) -> Plan {
        let kept = sets
            .all()
            .filter_map(LastGoodRevision::from_replica_set)
            .flat_map(|last_good| last_good.copies.into_values());
        let needed: BTreeSet<String> = sets.all().flat_map(config_maps).chain(kept).collect();
        let copies = self
            .cache
            .dependents(self.object.uid())
            .filter(|object| is_copy(object) && !object.terminating());
        let spare = copies.filter(|copy| !needed.contains(&copy.key.name));
        Plan::from_steps(spare.map(|copy| copy.delete(Propagation::Background)).collect())
    }

    /// Returns the name and content that a copy of this ConfigMap would have if it were made now.
    fn copy_of(&self, name: &str) -> Option<(String, &Values)> {
        let content =
            self.config_map(name).filter(|config_map| !is_copy(config_map))?.view.values()?;
        let digest = derived::digest(&[self.object.uid(), name, content.digest()]);
        Some((derived::join(name, '-', &digest, 10), content))
    }

    fn config_map(&self, name: &str) -> Option<&Object> {
        self.cache.object(&ObjectKey::new(CONFIG_MAPS, &self.object.key.namespace, name))
    }
}

fn is_copy(object: &Object) -> bool {
    object.key.resource == CONFIG_MAPS && object.metadata.labels.contains_key(COPY)
}

fn config_maps(set: &PlannedReplicaSet) -> BTreeSet<String> {
    let template = set.before.as_ref().and_then(|set| set.spec.template.as_ref());
    References::from_pod_spec(&json!(template.map(|template| &template.spec))).config_maps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deployment_rollback_format_matches_its_fixtures() {
        podium_formats::Format::new("deployment-rollback", 1)
            .json::<LastGoodRevision>("annotation")
            .check();
    }
}
