//! Pod creation and deletion for workload controllers, with the corresponding Events.

use std::time::Duration;

use podium_types::kind::resources;
use podium_types::names::derived;
use podium_types::{EventRecord, Now, ObjectKey, Severity, Step};
use serde_json::{Value, json};

use super::ownership::reference_to;
use crate::cache::Cache;
use crate::object::Object;
use crate::plan::{Plan, Verb};
use crate::pod::{Pod, remaining_delay};

/// Maximum pod creations or deletions per plan, so that one workload cannot monopolize the store. The rest follow once
/// these are observed.
pub(crate) const BURST: usize = 500;

/// Minimum interval for recreating a pod that its node rejects, to avoid a hot loop.
const RETRY: Duration = Duration::from_secs(10);

/// The maximum number of pods per plan for a template. Each pod is a copy of the template in the leader's memory, made
/// before any quota check.
pub(crate) fn max_pods_per_plan(template: &Value) -> usize {
    const PLAN_BYTES: usize = 1 << 20;
    (PLAN_BYTES / template.to_string().len()).clamp(1, BURST)
}

/// A workload and the controller name used in its Events.
#[derive(Clone, Copy)]
pub(crate) struct Workload<'a> {
    pub(crate) object: &'a Object,
    pub(crate) component: &'static str,
}

impl Workload<'_> {
    /// Generates unused pod names with the prefix `base`. `pods` is a hash of the current pods; the names repeat until
    /// it or the workload changes.
    pub(crate) fn fresh_names(
        self,
        cache: &Cache,
        base: &str,
        pods: u64,
    ) -> impl Iterator<Item = String> {
        let revision = self.object.revision.to_string();
        let pods = pods.to_string();
        let seed = derived::digest(&[self.object.uid(), &revision, &pods]);
        let is_free = move |name: &String| {
            cache
                .object(&ObjectKey::new(resources::PODS, &self.object.key.namespace, name))
                .is_none()
        };
        let names = (0_usize..).map(move |index| derived::digest(&[&seed, &index.to_string()]));
        names.map(move |digest| derived::join(base, '-', &digest, 5)).filter(is_free)
    }

    /// A hash that changes whenever the workload's set of pods does.
    pub(crate) fn fingerprint(self, cache: &Cache) -> u64 {
        let pod_groups = cache.pod_counts_of(&self.object.key.namespace, self.object.uid());
        pod_groups.fold(0, |sum, (_, group_counts)| sum.wrapping_add(group_counts.fingerprint))
    }

    /// Creates a pod from a JSON pod template.
    pub(crate) fn create(self, template: &Value, name: &str, plan: &mut Plan) {
        let ObjectKey { namespace, name: owner, .. } = &*self.object.key;
        let mut metadata = json!({
            "name": name, "namespace": namespace, "generateName": format!("{owner}-"),
            "ownerReferences": [reference_to(self.object)],
        });
        for field in ["labels", "annotations", "finalizers"] {
            if let Some(value) = template.get("metadata").and_then(|metadata| metadata.get(field)) {
                metadata[field] = value.clone();
            }
        }
        let spec = template.get("spec");
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
        let event = self.build_event("SuccessfulCreate", format!("Created pod: {name}"));
        plan.push_with_event(Step::Create { resource: resources::PODS, object: pod }, event);
    }

    /// Deletes one of the workload's pods.
    pub(crate) fn delete(self, pod: &Pod, plan: &mut Plan) {
        let event = self.build_event("SuccessfulDelete", format!("Deleted pod: {}", pod.key.name));
        plan.push_with_event(pod.delete(), event);
    }

    /// Deletes a pod that finished unexpectedly, so that it can be replaced.
    pub(crate) fn delete_finished(self, pod: &Pod, now: Now, plan: &mut Plan) {
        match remaining_delay(RETRY, pod.metadata.created, now) {
            _ if pod.terminating() => {}
            Some(rest) => plan.wake(rest),
            None => self.delete(pod, plan),
        }
    }

    /// The Event for a rejected pod creation or deletion.
    pub(crate) fn refused(self, verb: Verb, message: &str) -> Option<EventRecord> {
        let (reason, doing) = match verb {
            Verb::Create => ("FailedCreate", "creating"),
            Verb::Delete => ("FailedDelete", "deleting"),
            Verb::Update | Verb::Patch | Verb::Evict | Verb::Bind => return None,
        };
        let message = format!("Error {doing}: {message}");
        Some(self.object.build_event(self.component, Severity::Warning, reason, message))
    }

    /// Builds a Normal Event about the workload.
    pub(crate) fn build_event(self, reason: &str, message: String) -> EventRecord {
        self.object.build_event(self.component, Severity::Normal, reason, message)
    }
}
