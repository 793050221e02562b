//! Which pods and claims form one workload, according to their owner references.
//!
//! A workload is the topmost controller of a pod: a Deployment, a StatefulSet, a DaemonSet, or the custom object of an
//! operator. Backups, restores, maintenance, `podium why` and `podium plan` all use this definition.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::kind::resources;
use crate::object::{self, OwnerReference, list_at};
use crate::{GroupResource, ObjectKey, kinds, storage, trash};

/// The label of a workload that limits how long maintenance waits for its pods, such as `10m`.
pub const MAINTENANCE_WAIT: &str = "podium.dev/maintenance-wait";
/// Owner references can form a cycle.
pub const DEPTH_MAX: usize = 8;
/// What these control ends with them, or by itself.
const TASK_KINDS: [&str; 4] = ["Job", "Node", "PersistentVolumeClaim", "Pod"];

/// The workloads of claims.
pub type ClaimWorkloads<'a> = BTreeMap<ObjectKey, OwnerReference<'a>>;

/// Whether a CRD defines the owner's kind.
#[must_use]
pub fn is_custom(owner: &OwnerReference<'_>) -> bool {
    let group = owner.api_version.split_once('/').map_or("", |(group, _)| group);
    group.contains('.') && kinds::served().iter().all(|resource| resource.kind.group != group)
}

/// Returns the custom object that controls an object, or else the first that owns it.
#[must_use]
pub fn find_custom_owner(object: &Value) -> Option<OwnerReference<'_>> {
    object::owner_references(object).filter(is_custom).min_by_key(|owner| !owner.controller)
}

/// Follows controllers upwards from that of a pod. Returns `None` for a task, such as the pod of a Job. A DaemonSet is
/// a workload of its own, because its size follows the machines.
pub fn find_workload<'a>(
    controller: OwnerReference<'a>,
    find_controller: impl Fn(&OwnerReference<'a>) -> Option<OwnerReference<'a>>,
) -> Option<OwnerReference<'a>> {
    let mut owner = controller;
    for _ in 0..DEPTH_MAX {
        if !is_custom(&owner) && TASK_KINDS.contains(&owner.kind) {
            return None;
        }
        match find_controller(&owner).filter(|_| owner.kind != "DaemonSet") {
            Some(next) => owner = next,
            None => break,
        }
    }
    Some(owner)
}

/// Whether [`map_claims`] needs the objects of a resource.
#[must_use]
pub fn is_needed(resource: &GroupResource) -> bool {
    BUILT_IN.contains(resource) || kinds::stored(resource).is_none()
}

/// Returns the fields of an object that [`map_claims`] reads, which take far less memory.
#[must_use]
pub fn reduce(resource: &GroupResource, mut whole: Value) -> Value {
    let kept = ["name", "uid", "ownerReferences"];
    object::metadata_mut(&mut whole).retain(|field, _| kept.contains(&field.as_str()));
    let mut reduced = json!({"metadata": whole["metadata"]});
    if *resource == resources::PODS {
        reduced["spec"] = json!({"volumes": whole["spec"]["volumes"]});
        reduced["status"] = json!({"phase": whole["status"]["phase"]});
    } else if *resource == resources::STATEFUL_SETS {
        reduced["spec"] = json!({"volumeClaimTemplates": whole["spec"]["volumeClaimTemplates"]});
    }
    reduced
}

/// The built-in resources among those that [are needed](is_needed).
pub const BUILT_IN: [GroupResource; 5] = [
    resources::PODS,
    resources::PERSISTENT_VOLUME_CLAIMS,
    resources::STATEFUL_SETS,
    resources::REPLICA_SETS,
    resources::DEPLOYMENTS,
];

/// Finds the claims of StatefulSets and of custom objects, whose members each have volumes of their own. A claim
/// belongs to the workload that owns it, or else to that of a pod that uses it, or of a template that gives its name.
#[must_use]
pub fn map_claims(objects: &BTreeMap<ObjectKey, Value>) -> ClaimWorkloads<'_> {
    let controllers: BTreeMap<&str, OwnerReference<'_>> = objects
        .values()
        .filter_map(|owned| Some((object::uid(owned), object::controller_of(owned)?)))
        .collect();
    let climb = |first| {
        let workload = find_workload(first, |owner| controllers.get(owner.uid).copied())?;
        (workload.kind == "StatefulSet" || is_custom(&workload)).then_some(workload)
    };
    let list =
        |resource: GroupResource| objects.iter().filter(move |(key, _)| key.resource == resource);
    let mut by_pod = BTreeMap::new();
    for (key, pod) in
        list(resources::PODS).filter(|(key, pod)| !trash::has_finished(&key.resource, pod))
    {
        let Some(workload) = object::controller_of(pod).and_then(climb) else { continue };
        for claim in storage::claims_of(pod) {
            by_pod.entry((&key.namespace, claim)).or_insert(workload);
        }
    }
    let mut by_template = BTreeMap::new();
    for (key, set) in list(resources::STATEFUL_SETS) {
        for template in list_at(set, &["spec", "volumeClaimTemplates"]) {
            let prefix = format!("{}-{}", object::name(template), key.name);
            by_template.insert((&key.namespace, prefix), climb(refer_to_set(set)));
        }
    }
    let mut workloads = ClaimWorkloads::new();
    for (key, claim) in list(resources::PERSISTENT_VOLUME_CLAIMS) {
        if !trash::is_restorable(&key.resource, claim) {
            continue;
        }
        let from_template = || {
            let (prefix, ordinal) = key.name.rsplit_once('-')?;
            ordinal.parse::<u64>().ok()?;
            *by_template.get(&(&key.namespace, prefix.to_owned()))?
        };
        let workload = find_custom_owner(claim)
            .and_then(climb)
            .or_else(|| by_pod.get(&(&key.namespace, key.name.clone())).copied())
            .or_else(from_template);
        workloads.extend(workload.map(|workload| (key.clone(), workload)));
    }
    workloads
}

fn refer_to_set(set: &Value) -> OwnerReference<'_> {
    OwnerReference {
        api_version: "apps/v1",
        kind: "StatefulSet",
        name: object::name(set),
        uid: object::uid(set),
        controller: true,
        block_owner_deletion: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_belong_to_the_topmost_owner_of_themselves_their_pod_or_their_template() {
        let custom = GroupResource::new("example.org", "shards");
        let uses = |claim: &str| json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]});
        let templates = json!({"volumeClaimTemplates": [{"metadata": {"name": "data"}}]});
        let claims = resources::PERSISTENT_VOLUME_CLAIMS;
        let objects = [
            (custom, "shard", "example.org/v1 Database db", json!({})),
            (claims.clone(), "owned", "example.org/v1 Shard shard", json!({})),
            (resources::PODS, "member", "example.org/v1 Shard shard", uses("used")),
            (claims.clone(), "used", "", json!({})),
            (resources::STATEFUL_SETS, "queue", "", templates.clone()),
            (claims.clone(), "data-queue-2", "", json!({})),
            (claims.clone(), "data-queue-old", "", json!({})),
            (resources::STATEFUL_SETS, "log", "example.org/v1 Database db", templates),
            (claims.clone(), "data-log-0", "", json!({})),
            (resources::PODS, "dump", "batch/v1 Job dump", uses("dumps")),
            (claims, "dumps", "", json!({})),
        ];
        let objects = objects.map(|(resource, name, owner, spec)| {
            let mut object = json!({"metadata": {"name": name, "uid": name}, "spec": spec});
            if let [version, kind, name] = owner.split(' ').collect::<Vec<_>>()[..] {
                object["metadata"]["ownerReferences"] =
                    json!([{"apiVersion": version, "kind": kind, "name": name, "uid": name, "controller": true}]);
            }
            (ObjectKey::new(resource, "shop", name), object)
        });
        let objects = objects.into();
        let workloads = map_claims(&objects);
        let names: Vec<_> =
            workloads.iter().map(|(claim, owner)| (&*claim.name, owner.name)).collect();
        assert_eq!(
            names,
            [("data-log-0", "db"), ("data-queue-2", "queue"), ("owned", "db"), ("used", "db")]
        );
    }
}
