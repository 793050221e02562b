//! ResourceClaim controller for Dynamic Resource Allocation (DRA). It creates claims from the templates that pods name,
//! and releases claims that no pod uses any longer. The scheduler allocates the devices.
//!
//! ```text
//!   pending ──▶ finalizer ──▶ allocated, reserved ──▶ last pod done: deallocated ──▶ finalizer removed
//!           └──────── scheduler ────────┘
//! ```

pub(crate) mod views;

use podium_types::k8s::api::resource::v1::ResourceClaimConsumerReference;
use podium_types::kind::resources::{
    DEVICE_CLASSES, PODS, RESOURCE_CLAIM_TEMPLATES, RESOURCE_CLAIMS, RESOURCE_SLICES,
};
use podium_types::names::derived;

use podium_types::{EventRecord, GroupResource, Now, ObjectKey, Propagation, Severity, Step};
use serde_json::json;

use crate::cache::{Cache, Change};
use crate::cleanup::garbage_collector::remove_finalizer;
use crate::controller::Controller;
use crate::object::{Object, TypedView};
use crate::plan::{Plan, Verb};
use crate::pod::{Pod, ResourceClaimUse};
use crate::volumes::storage::IndexKey;
use crate::workload::ownership::reference_to;

pub use views::DeviceObject;
use views::{ClaimView, as_claim, as_template};

const COMPONENT: &str = "resource-claim-controller";

/// This finalizer marks a claim that the scheduler allocated, and keeps it until it is deallocated.
pub(crate) const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// This annotation of a generated claim names its entry in the pod's `spec.resourceClaims`.
const POD_CLAIM_NAME: &str = "resource.kubernetes.io/pod-claim-name";
/// The API limits `status.reservedFor` to this length.
pub(crate) const RESERVATIONS_MAX: usize = 256;

/// The ResourceClaim controller. It reconciles pods, to create their claims, and ResourceClaims.
#[derive(Debug, Clone, Copy, Default)]
pub struct ResourceClaimController;

impl Controller for ResourceClaimController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let key = &*change.key;
        if key.resource == RESOURCE_CLAIM_TEMPLATES {
            return list_users(cache, key).map(|pod| (*pod.key).clone()).collect();
        }
        if key.resource == RESOURCE_CLAIMS {
            let owners = change.versions().filter_map(|claim| find_owner(cache, claim));
            return owners.map(|pod| (*pod.key).clone()).chain([key.clone()]).collect();
        }
        // A pod that still refers to a template needs its claim to be created.
        let references = change.versions_of::<Pod>().flat_map(|pod| references(pod));
        references
            .map(|used| if used.resource == RESOURCE_CLAIMS { used } else { key.clone() })
            .collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let Some(object) = cache.object(key) else { return Plan::nothing() };
        match &object.view {
            TypedView::Pod(pod) if pod.active() => {
                Plan::from_steps(create_claims(cache, object, pod))
            }
            TypedView::Devices(_) => {
                let step = as_claim(object).and_then(|claim| update_claim(cache, object, claim));
                Plan::from_steps(step.into_iter().collect())
            }
            _ => Plan::nothing(),
        }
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
        let pod = cache.object(key)?;
        Some(pod.build_event(
            COMPONENT,
            Severity::Warning,
            "FailedResourceClaimCreation",
            message.to_owned(),
        ))
    }
}

/// Returns true for the kinds that are cached as [`TypedView::Devices`].
pub(crate) fn is_kind(resource: &GroupResource) -> bool {
    [DEVICE_CLASSES, RESOURCE_CLAIMS, RESOURCE_CLAIM_TEMPLATES, RESOURCE_SLICES].contains(resource)
}

/// Returns the keys of a pod's claims, and of the templates whose claims are still missing.
pub(crate) fn references(pod: &Pod) -> impl Iterator<Item = ObjectKey> {
    pod.spec.resource_claims.iter().filter_map(|entry| {
        let claim = entry.claim.as_ref().map(|name| (RESOURCE_CLAIMS, name));
        let (resource, name) =
            claim.or(entry.template.as_ref().map(|name| (RESOURCE_CLAIM_TEMPLATES, name)))?;
        Some(ObjectKey::new(resource, &pod.key.namespace, name))
    })
}

/// Builds a pod's entry for `status.reservedFor`.
pub(crate) fn build_reservation(pod: &Pod) -> ResourceClaimConsumerReference {
    ResourceClaimConsumerReference {
        api_group: None,
        resource: "pods".to_owned(),
        name: pod.key.name.clone(),
        uid: pod.metadata.uid.to_string(),
    }
}

pub(crate) fn includes(reservations: &[ResourceClaimConsumerReference], pod: &Pod) -> bool {
    reservations.iter().any(|reservation| reservation.uid == *pod.metadata.uid)
}

/// Lists the active pods that refer to a claim or a template.
fn list_users<'a>(cache: &'a Cache, key: &ObjectKey) -> impl Iterator<Item = &'a Pod> + use<'a> {
    cache.by_storage_key::<Pod>(&IndexKey::Uses(key.clone())).filter(|pod| pod.active())
}

/// Returns the pod for which a claim was generated.
fn find_owner<'a>(cache: &'a Cache, claim: &Object) -> Option<&'a Pod> {
    as_claim(claim)?.pod_claim_name.as_ref()?;
    Some(cache.get::<Pod>(&cache.by_uid(&claim.metadata.controller()?.uid)?.key)?)
}

/// Creates the missing claims, and lists the existing ones in the pod's status.
fn create_claims(cache: &Cache, object: &Object, pod: &Pod) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut statuses = Vec::new();
    let mut is_outdated = false;
    for entry in pod.spec.resource_claims.iter().filter(|entry| entry.template.is_some()) {
        let generated = cache.dependents(object.uid()).find(|dependent| {
            dependent.key.namespace == pod.key.namespace
                && as_claim(dependent)
                    .is_some_and(|claim| claim.pod_claim_name.as_deref() == Some(&*entry.name))
        });
        let name = generated.map(|claim| &claim.key.name).or(entry.claim.as_ref());
        is_outdated |= name != entry.claim.as_ref();
        if let Some(name) = name {
            statuses.push(json!({"name": entry.name, "resourceClaimName": name}));
        }
        if generated.is_none() {
            steps.extend(create_claim(cache, object, entry));
        }
    }
    if is_outdated {
        steps.push(pod.set_status(&json!({"resourceClaimStatuses": statuses})));
    }
    steps
}

/// Returns the step that creates the claim for an entry of a pod's `spec.resourceClaims`, if its template exists.
fn create_claim(cache: &Cache, pod: &Object, entry: &ResourceClaimUse) -> Option<Step> {
    let template =
        ObjectKey::new(RESOURCE_CLAIM_TEMPLATES, &pod.key.namespace, entry.template.as_ref()?);
    let template = as_template(cache.object(&template)?)?;
    // Like a generated name, this one has at most 63 characters.
    let prefix = format!("{:.36}", pod.key.name);
    let suffix = derived::digest(&[pod.uid(), &entry.name]);
    let name = format!("{}-{:.15}-{suffix:.10}", prefix.trim_end_matches('.'), entry.name);
    let template_metadata = template.metadata.clone().unwrap_or_default();
    let mut annotations = template_metadata.annotations.unwrap_or_default();
    annotations.insert(POD_CLAIM_NAME.to_owned(), entry.name.clone());
    let metadata = json!({
        "name": name, "namespace": pod.key.namespace, "ownerReferences": [reference_to(pod)],
        "labels": template_metadata.labels.unwrap_or_default(), "annotations": annotations,
    });
    let object = json!({
        "apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "metadata": metadata, "spec": template.spec,
    });
    Some(Step::Create { resource: RESOURCE_CLAIMS, object })
}

/// Returns the next step for a claim. An allocated one gets current reservations, and is deallocated when it has none.
/// An unallocated one loses its finalizer, and is deleted if the pod for which it was generated is done.
fn update_claim(cache: &Cache, claim: &Object, view: &ClaimView) -> Option<Step> {
    let is_protected = claim.metadata.has_finalizer(FINALIZER);
    if view.allocation.is_none() {
        // While a pod waits for the claim, the scheduler may be between adding the finalizer and allocating.
        if is_protected && (claim.terminating() || list_users(cache, &claim.key).next().is_none()) {
            return Some(remove_finalizer(claim, FINALIZER));
        }
        let is_obsolete = !claim.terminating() && find_owner(cache, claim).is_some_and(is_done);
        return is_obsolete.then(|| claim.delete(Propagation::Background));
    }
    let mut reserved = view.reserved_for.clone();
    reserved.retain(|reservation| !is_stale(cache, reservation));
    // A pod that was created with `nodeName` does not pass through the scheduler.
    for pod in list_users(cache, &claim.key).filter(|pod| pod.bound() && !claim.terminating()) {
        if !includes(&reserved, pod) && reserved.len() < RESERVATIONS_MAX {
            reserved.push(build_reservation(pod));
        }
    }
    if reserved.is_empty() && is_protected {
        return Some(claim.patch(
            Some("status"),
            json!({"status": {"allocation": null, "reservedFor": null, "devices": null}}),
        ));
    }
    (reserved != view.reserved_for)
        .then(|| claim.patch(Some("status"), json!({"status": {"reservedFor": reserved}})))
}

/// Returns true if a reservation is for a pod that will not run again. Other consumers remove their own reservations.
fn is_stale(cache: &Cache, reservation: &ResourceClaimConsumerReference) -> bool {
    let is_for_pod = reservation.api_group.as_deref().unwrap_or_default().is_empty()
        && reservation.resource == "pods";
    let consumer = cache.by_uid(&reservation.uid).filter(|object| object.key.resource == PODS);
    is_for_pod
        && consumer
            .is_none_or(|object| cache.get::<Pod>(&object.key).is_some_and(|pod| is_done(pod)))
}

fn is_done(pod: &Pod) -> bool {
    pod.finished() || (pod.terminating() && !pod.bound())
}
