//! StatefulSet PVCs (`volumeClaimTemplates`): one per template and ordinal, named `TEMPLATE-NAME-ORDINAL` so that a
//! recreated pod finds its data.
//!
//! PVCs are never deleted directly. `persistentVolumeClaimRetentionPolicy` determines the owner, and the garbage
//! collector does the rest: the set for `whenDeleted: Delete`, the departing pod for `whenScaled: Delete`. The owner is
//! written before the pod is deleted.

use std::ops::Range;

use podium_types::k8s::api::apps::v1::{StatefulSet, StatefulSetSpec};
use podium_types::{ObjectKey, Step, object};
use serde_json::{Value, json};

use crate::cache::{Cache, Change};
use crate::object::{Object, OwnerReference, Typed};
use crate::plan::Plan;
use crate::pod::Pod;
use crate::volumes::storage::{Claim, claim_from, claim_key};
use crate::workload::ownership::{reference_to, replace_references};
use crate::workload::pods::{BURST, Workload};

/// The PVCs of one StatefulSet.
pub(super) struct Claims<'a> {
    cache: &'a Cache,
    workload: Workload<'a>,
    spec: &'a StatefulSetSpec,
    templates: Vec<Value>,
}

/// The StatefulSets that a changed PVC may belong to.
pub(super) fn list_affected(cache: &Cache, change: &Change) -> Vec<ObjectKey> {
    if change.key.resource != Claim::RESOURCE {
        return Vec::new();
    }
    // The name is TEMPLATE-NAME-ORDINAL, and the first two parts may contain dashes.
    let Some((stem, _ordinal)) = change.key.name.rsplit_once('-') else { return Vec::new() };
    let names = stem.match_indices('-').map(|(at, _)| &stem[at + 1..]);
    let keys = names.map(|name| ObjectKey::new(StatefulSet::RESOURCE, &change.key.namespace, name));
    keys.filter(|key| cache.object(key).is_some()).collect()
}

impl<'a> Claims<'a> {
    pub(super) fn new(cache: &'a Cache, workload: Workload<'a>, spec: &'a StatefulSetSpec) -> Self {
        let templates =
            spec.volume_claim_templates.iter().flatten().map(|template| json!(template)).collect();
        Self { cache, workload, spec, templates }
    }

    /// Each template with the key of its PVC for an ordinal.
    fn list_claims(&self, ordinal: usize) -> impl Iterator<Item = (&Value, ObjectKey)> {
        let ObjectKey { namespace, name, .. } = &*self.workload.object.key;
        let key = move |template: &Value| {
            claim_key(namespace, &format!("{}-{name}-{ordinal}", object::name(template)))
        };
        self.templates.iter().map(move |template| (template, key(template)))
    }

    /// Creates an ordinal's missing PVCs. Returns whether all are usable; a PVC pending deletion is waited for.
    pub(super) fn ensure_claims(&self, ordinal: usize, plan: &mut Plan) -> bool {
        let mut are_usable = true;
        for (template, key) in self.list_claims(ordinal) {
            if let Some(claim) = self.cache.object(&key) {
                are_usable &= !self.is_pending_deletion(claim);
                continue;
            }
            let mut claim = claim_from(template, &key.namespace, &key.name);
            for (label, value) in self.spec.selector.match_labels.iter().flatten() {
                object::set_label(&mut claim, label, Some(value));
            }
            if let Some(owner) = self.owner(None) {
                claim["metadata"]["ownerReferences"] = json!([owner]);
            }
            let event = self
                .workload
                .build_event("SuccessfulCreate", format!("Created claim: {}", key.name));
            plan.push_with_event(Step::Create { resource: Claim::RESOURCE, object: claim }, event);
            are_usable = false;
        }
        are_usable
    }

    /// Adds an ordinal's PVC volumes to a pod template, replacing volumes of the same names.
    pub(super) fn mount(&self, ordinal: usize, template: &mut Value) {
        if self.templates.is_empty() {
            return;
        }
        let claimed = self.list_claims(ordinal).map(|(claim_template, key)| {
            json!({"name": object::name(claim_template), "persistentVolumeClaim": {"claimName": key.name}})
        });
        let other_volumes = object::list_at(template, &["spec", "volumes"]).iter();
        let other_volumes = other_volumes.filter(|volume| {
            self.templates
                .iter()
                .all(|claim_template| volume["name"] != object::name(claim_template))
        });
        let volumes: Value = claimed.chain(other_volumes.cloned()).collect();
        template["spec"]["volumes"] = volumes;
    }

    /// The steps that set PVC owners according to the retention policy. `pods` are the set's pods by ordinal.
    pub(super) fn reconcile_owners<'p>(
        &self,
        desired: &Range<usize>,
        pods: impl Iterator<Item = (usize, &'p Pod)>,
    ) -> Vec<Step> {
        if self.templates.is_empty() {
            return Vec::new();
        }
        let updates = pods.flat_map(|(ordinal, pod)| {
            let scaled_down_pod =
                if desired.contains(&ordinal) { None } else { self.cache.object(&pod.key) };
            let claims = self.list_claims(ordinal).filter_map(|(_, key)| self.cache.object(&key));
            claims.filter_map(move |claim| {
                self.set_owner(claim, &pod.metadata.uid, self.owner(scaled_down_pod))
            })
        });
        let steps: Vec<Step> = updates.take(BURST).collect();
        if !steps.is_empty() || self.owner(None).is_some() {
            return steps;
        }
        // Also release the PVCs of ordinals that no longer have a pod.
        let owned = self.cache.dependents(self.workload.object.uid());
        let owned = owned.filter(|object| object.key.resource == Claim::RESOURCE);
        owned.filter_map(|claim| self.set_owner(claim, "", None)).take(BURST).collect()
    }

    /// The desired owner of a PVC. `leaving` is its pod, if that is being scaled away.
    fn owner(&self, leaving: Option<&Object>) -> Option<OwnerReference> {
        let policy = self.spec.persistent_volume_claim_retention_policy.as_ref()?;
        let deletes = |when: &Option<String>| when.as_deref() == Some("Delete");
        match leaving {
            Some(pod) if deletes(&policy.when_scaled) => Some(reference_to(pod)),
            _ if deletes(&policy.when_deleted) => Some(reference_to(self.workload.object)),
            _ => None,
        }
    }

    /// The step that replaces a PVC's owner references to the StatefulSet and the pod with `owner`. If the PVC has
    /// another controller, those references are only removed.
    fn set_owner(
        &self,
        claim: &Object,
        pod_uid: &str,
        owner: Option<OwnerReference>,
    ) -> Option<Step> {
        let is_set_or_pod = |reference: &OwnerReference| {
            [self.workload.object.uid(), pod_uid].contains(&&*reference.uid)
        };
        let before = &claim.metadata.owners;
        let has_other_controller =
            claim.metadata.controller().is_some_and(|reference| !is_set_or_pod(reference));
        let owner = if has_other_controller { None } else { owner };
        if claim.terminating()
            || before.iter().filter(|reference| is_set_or_pod(reference)).eq(&owner)
        {
            return None;
        }
        let after = before
            .iter()
            .filter(|reference| !is_set_or_pod(reference))
            .cloned()
            .chain(owner)
            .collect();
        Some(replace_references(&claim.key, claim.revision, &claim.metadata, after))
    }

    /// Whether a PVC is terminating, or about to be collected because its owning pod or set is gone.
    fn is_pending_deletion(&self, claim: &Object) -> bool {
        let is_gone = |owner: &OwnerReference| {
            [Pod::KIND, StatefulSet::KIND].contains(&owner.kind.as_str())
                && self.cache.by_uid(&owner.uid).is_none()
        };
        let owners = &claim.metadata.owners;
        claim.terminating() || (!owners.is_empty() && owners.iter().all(is_gone))
    }
}
