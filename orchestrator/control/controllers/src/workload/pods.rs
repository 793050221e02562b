//! Pods of a workload: made from a template, deleted, and what users are told of it.

use std::time::Duration;

use podium_types::kind::resources;
use podium_types::names::derived;
use podium_types::{EventRecord, Now, ObjectKey, Severity, Step};
use serde_json::{Value, json};

use super::ownership::reference_to;
use crate::cache::Cache;
use crate::object::Object;
use crate::plan::{Plan, Verb};
use crate::pod::{Pod, rest_of};

/// The most pods that one plan creates or deletes. The rest follows when these are seen, so that one workload cannot keep the store from
/// all others.
pub(crate) const BURST: usize = 500;

/// A pod that its node refuses is offered to it so often, and not as fast as both can write.
const RETRY: Duration = Duration::from_secs(10);

/// How many pods of a template one plan makes at most. Each is a copy of it in the leader's memory, before any quota is asked.
pub(crate) fn burst_of(template: &Value) -> usize {
    const PLAN_BYTES: usize = 1 << 20;
    (PLAN_BYTES / template.to_string().len()).clamp(1, BURST)
}

/// A workload, and the controller that speaks for it.
#[derive(Clone, Copy)]
pub(crate) struct Workload<'a> {
    pub(crate) object: &'a Object,
    pub(crate) component: &'static str,
}

impl Workload<'_> {
    /// Names for new pods that begin with `base`. No pod has them, and the same shortage gives the same ones: `pods` is a number that is
    /// another whenever the workload has other pods.
    pub(crate) fn fresh_names(
        self,
        world: &Cache,
        base: &str,
        pods: u64,
    ) -> impl Iterator<Item = String> {
        let (revision, pods) = (self.object.revision.to_string(), pods.to_string());
        let shortage = derived::digest(&[self.object.uid(), &revision, &pods]);
        let is_free = move |name: &String| {
            world
                .object(&ObjectKey::new(resources::PODS, &self.object.key.namespace, name))
                .is_none()
        };
        let names = (0_usize..).map(move |index| derived::digest(&[&shortage, &index.to_string()]));
        names.map(move |digest| derived::join(base, '-', &digest, 5)).filter(is_free)
    }

    /// A number that is another whenever the workload has other pods.
    pub(crate) fn fingerprint(self, world: &Cache) -> u64 {
        let tallies = world.tallies_of(&self.object.key.namespace, self.object.uid());
        tallies.fold(0, |sum, (_, tally)| sum.wrapping_add(tally.fingerprint))
    }

    /// Makes a pod from a template, given as the API has it.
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
        let notice = self.notice("SuccessfulCreate", format!("Created pod: {name}"));
        plan.push_told(Step::Create { resource: resources::PODS, object: pod }, notice);
    }

    /// Deletes a pod.
    pub(crate) fn delete(self, pod: &Pod, plan: &mut Plan) {
        let notice = self.notice("SuccessfulDelete", format!("Deleted pod: {}", pod.key.name));
        plan.push_told(pod.delete(), notice);
    }

    /// Deletes a pod that has finished and should not have, so that another can take its place.
    pub(crate) fn clear_away(self, pod: &Pod, now: Now, plan: &mut Plan) {
        match rest_of(RETRY, pod.metadata.created, now) {
            _ if pod.terminating() => {}
            Some(rest) => plan.wake(rest),
            None => self.delete(pod, plan),
        }
    }

    /// What to tell when the API refused to make or to delete a pod.
    pub(crate) fn refused(self, verb: Verb, message: &str) -> Option<EventRecord> {
        let (reason, doing) = match verb {
            Verb::Create => ("FailedCreate", "creating"),
            Verb::Delete => ("FailedDelete", "deleting"),
            Verb::Update | Verb::Patch | Verb::Evict | Verb::Bind => return None,
        };
        let message = format!("Error {doing}: {message}");
        Some(self.object.notice(self.component, Severity::Warning, reason, message))
    }

    /// Something to tell about the workload.
    pub(crate) fn notice(self, reason: &str, message: String) -> EventRecord {
        self.object.notice(self.component, Severity::Normal, reason, message)
    }
}
