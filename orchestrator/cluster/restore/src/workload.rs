//! The objects that the pods of a workload use. A workload is an object of any kind with a pod template, so it is read
//! as JSON.

use std::collections::BTreeSet;

use podium_types::kind::resources;
use podium_types::object::{self, list_at};
use podium_types::selector::LabelSelector;
use podium_types::{GroupResource, ObjectKey, reservation, trash};
use podium_views::{WorkloadStatus, decode_lossy};
use serde_json::Value;

use crate::Objects;

/// Returns the JSON pointer of an object's pod template, which is the object itself for a pod.
#[must_use]
pub fn locate_template(object: &Value) -> Option<&'static str> {
    let has_containers = |pointer: &&str| {
        object.pointer(pointer).is_some_and(|template| template["spec"]["containers"].is_array())
    };
    ["", "/spec/template", "/spec/jobTemplate/spec/template"].into_iter().find(has_containers)
}

/// Returns null for an object that runs no pods.
#[must_use]
pub fn find_template(object: &Value) -> &Value {
    locate_template(object).and_then(|pointer| object.pointer(pointer)).unwrap_or(&Value::Null)
}

/// Returns the claims, Secrets and ConfigMaps that the pod template names.
#[must_use]
pub fn list_inputs(workload: &Value) -> BTreeSet<ObjectKey> {
    reservation::list_inputs(object::namespace(workload), &find_template(workload)["spec"])
}

/// Whether the workload's pods use an object. A StatefulSet that is scaled to zero uses the claims of all ordinals.
#[must_use]
pub fn uses(workload: &Value, key: &ObjectKey) -> bool {
    let replicas = workload["spec"]["replicas"].as_u64().unwrap_or(1);
    key.namespace == object::namespace(workload)
        && (find_replica(workload, key).is_some_and(|replica| replicas == 0 || replica < replicas)
            || list_inputs(workload).contains(key))
}

/// Returns which replica of a StatefulSet, counted from 0, gets this claim from a template.
#[must_use]
pub fn find_replica(set: &Value, claim: &ObjectKey) -> Option<u64> {
    if claim.resource != resources::PERSISTENT_VOLUME_CLAIMS
        || claim.namespace != object::namespace(set)
    {
        return None;
    }
    let ordinal: u64 = list_claim_prefixes(set)
        .find_map(|prefix| claim.name.strip_prefix(&prefix)?.parse().ok())?;
    ordinal.checked_sub(read_first_ordinal(set))
}

/// Returns the claims of the workload's pods that use `claim`, including that one.
#[must_use]
pub fn list_claims_beside(workload: &Value, claim: &ObjectKey) -> BTreeSet<ObjectKey> {
    let mut claims = list_inputs(workload);
    claims.retain(|key| key.resource == resources::PERSISTENT_VOLUME_CLAIMS);
    if let Some(replica) = find_replica(workload, claim) {
        let ordinal = replica.saturating_add(read_first_ordinal(workload));
        let names = list_claim_prefixes(workload).map(|prefix| format!("{prefix}{ordinal}"));
        claims.extend(
            names.map(|name| ObjectKey::new(claim.resource.clone(), &claim.namespace, name)),
        );
    }
    claims
}

/// Lists the saved pods that use a claim, or else the workloads whose pods would. A Job is left out, because one that
/// copies or scans many volumes does not make them belong together.
#[must_use]
pub fn list_users<'a>(saved: &'a Objects, claim: &ObjectKey) -> Vec<&'a Value> {
    let list = |resource: GroupResource| {
        let first = ObjectKey::new(resource.clone(), &claim.namespace, "");
        let objects = saved.range(first..);
        let in_namespace = objects.take_while(move |(key, _)| {
            key.resource == resource && key.namespace == claim.namespace
        });
        in_namespace.map(|(_, object)| object).filter(|object| uses(object, claim))
    };
    let pods: Vec<&Value> = list(resources::PODS).filter(|pod| is_lasting(pod)).collect();
    if !pods.is_empty() {
        return pods;
    }
    list(resources::STATEFUL_SETS).chain(list(resources::DEPLOYMENTS)).collect()
}

/// Whether a pod is part of an application, rather than a task that ends.
#[must_use]
pub fn is_lasting(pod: &Value) -> bool {
    !trash::has_finished(&resources::PODS, pod)
        && object::controller_of(pod)
            .is_none_or(|owner| !["Job", "PersistentVolumeClaim"].contains(&owner.kind))
}

/// Lists the claims that share a pod with this one, and the claim itself if it has a pod.
#[must_use]
pub fn list_companions(saved: &Objects, claim: &ObjectKey) -> BTreeSet<ObjectKey> {
    list_users(saved, claim).into_iter().flat_map(|user| list_claims_beside(user, claim)).collect()
}

/// Returns the claims that a StatefulSet has had: those of its pods, and those of its first replica, which are created
/// with the set.
pub(crate) fn list_created_claims(set: &Value) -> Vec<ObjectKey> {
    const REPLICAS_MAX: u64 = 10_000;
    let created = decode_lossy::<WorkloadStatus>(&set["status"]).replicas.clamp(1, REPLICAS_MAX);
    let count = set["spec"]["replicas"].as_u64().unwrap_or(1).min(created);
    let first = read_first_ordinal(set);
    let names = list_claim_prefixes(set)
        .flat_map(|prefix| (first..first + count).map(move |ordinal| format!("{prefix}{ordinal}")));
    names
        .map(|name| {
            ObjectKey::new(resources::PERSISTENT_VOLUME_CLAIMS, object::namespace(set), name)
        })
        .collect()
}

/// Returns the template and the ordinal in the name of a StatefulSet's claim.
#[must_use]
pub fn split_claim_name<'a>(set: &Value, claim: &'a ObjectKey) -> Option<(&'a str, &'a str)> {
    let (prefix, ordinal) = claim.name.rsplit_once('-')?;
    let template = prefix.strip_suffix(object::name(set))?.strip_suffix('-')?;
    let is_claim = claim.resource == resources::PERSISTENT_VOLUME_CLAIMS
        && claim.namespace == object::namespace(set);
    let has_template = list_claim_prefixes(set).any(|it| it.strip_suffix('-') == Some(prefix));
    (is_claim && has_template && ordinal.parse::<u64>().is_ok()).then_some((template, ordinal))
}

/// Whether a Service sends traffic to the workload's pods.
#[must_use]
pub fn is_selected_by(workload: &Value, service: &Value) -> bool {
    let labels = &find_template(workload)["metadata"]["labels"];
    let selector = service["spec"]["selector"].as_object().filter(|selector| !selector.is_empty());
    object::namespace(service) == object::namespace(workload)
        && selector
            .is_some_and(|selector| selector.iter().all(|(name, value)| labels[name] == *value))
}

/// Whether a NetworkPolicy applies to the workload's pods.
pub(crate) fn is_isolated_by(workload: &Value, policy: &Value) -> bool {
    let selector = &policy["spec"]["podSelector"];
    let template = find_template(workload);
    !template.is_null()
        && object::namespace(policy) == object::namespace(workload)
        && (selector.is_null()
            || LabelSelector::from_object(selector)
                .is_ok_and(|selector| selector.matches(template)))
}

/// Returns the ServiceAccount of the workload's pods, unless it is the one that every namespace has.
pub(crate) fn find_account(workload: &Value) -> Option<ObjectKey> {
    let name = find_template(workload)["spec"]["serviceAccountName"]
        .as_str()
        .filter(|name| *name != "default")?;
    Some(ObjectKey::new(resources::SERVICE_ACCOUNTS, object::namespace(workload), name))
}

fn list_claim_prefixes(set: &Value) -> impl Iterator<Item = String> {
    list_at(set, &["spec", "volumeClaimTemplates"])
        .iter()
        .map(|template| format!("{}-{}-", object::name(template), object::name(set)))
}

fn read_first_ordinal(set: &Value) -> u64 {
    set["spec"]["ordinals"]["start"].as_u64().unwrap_or_default()
}
