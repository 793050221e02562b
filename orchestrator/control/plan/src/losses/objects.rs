//! Reports the objects that an action deletes, and the data that goes with them.

use std::collections::BTreeMap;

use podium_controllers::Object;
use podium_controllers::pod::Pod;
use podium_types::kind::resources::{
    CUSTOM_RESOURCE_DEFINITIONS, ENDPOINTS, EVENTS, IP_ADDRESSES, NAMESPACES,
    PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, VOLUME_ATTACHMENTS,
};
use podium_types::{GroupResource, ObjectKey};

use super::{Comparison, join_names};
use crate::findings::{Findings, OBJECT_DELETED, describe};

pub(super) fn report(comparison: &Comparison<'_>, findings: &mut Findings) {
    // By namespace and kind, the number of deleted objects whose names the user may not read.
    let mut hidden = BTreeMap::<(&str, &str), usize>::new();
    for key in comparison.list_changed().filter(|key| !comparison.after.has(key)) {
        let existing = comparison.before.cache.object(key);
        let Some(deleted) = existing.filter(|object| !object.terminating()) else { continue };
        let kind = deleted.type_names().1;
        let name = describe(kind, key);
        if key.resource == PERSISTENT_VOLUME_CLAIMS && is_data_deleted(comparison, deleted) {
            let message = "is deleted together with its data, which only the trash or a backup can bring back";
            findings.block_loss("DataDeleted", name, message.to_owned());
        } else if let Some(instances) = describe_instances(comparison, key) {
            let message = format!("is deleted together with {instances}");
            findings.block_loss("ObjectsDeleted", name, message);
        } else if is_derived(deleted) {
            continue;
        } else if comparison.simulation.changed_objects.contains(&name)
            || comparison.may_list(&key.resource, &key.namespace)
        {
            findings.list_loss(OBJECT_DELETED, name, "is deleted".to_owned());
        } else {
            let count = hidden.entry((&key.namespace, kind)).or_default();
            *count = count.saturating_add(1);
        }
    }
    for ((namespace, kind), count) in hidden {
        let owner = match namespace {
            "" => "Cluster".to_owned(),
            name => describe("Namespace", &ObjectKey::new(NAMESPACES, "", name)),
        };
        findings.list_loss("ObjectsDeleted", owner, format!("loses {count} of the kind {kind}"));
    }
}

/// Whether a controller makes the object from others.
fn is_derived(object: &Object) -> bool {
    let derived = [ENDPOINTS, EVENTS, IP_ADDRESSES, VOLUME_ATTACHMENTS];
    object.metadata.controller().is_some() || derived.contains(&object.key.resource)
}

/// Whether a deleted PVC had a volume that goes with it. That of an ephemeral volume is meant to.
fn is_data_deleted(comparison: &Comparison<'_>, claim: &Object) -> bool {
    let Some(stored) = comparison.before.get(&claim.key) else { return false };
    if is_ephemeral(comparison, claim) {
        return false;
    }
    let Some(name) = stored["spec"]["volumeName"].as_str() else { return false };
    let key = ObjectKey::new(PERSISTENT_VOLUMES, "", name);
    // The request may change the policy too.
    let volume = comparison.after.get(&key).or_else(|| comparison.before.get(&key));
    volume.is_some_and(|volume| volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete")
}

/// Whether the pod that owns a claim has declared it as an ephemeral volume. A StatefulSet also gives its claims to a
/// pod, just before it deletes both.
fn is_ephemeral(comparison: &Comparison<'_>, claim: &Object) -> bool {
    let cache = comparison.before.cache;
    let owner = claim.metadata.controller().and_then(|owner| cache.by_uid(&owner.uid));
    let pod = owner.and_then(|owner| cache.get::<Pod>(&owner.key));
    let mut uses = pod.iter().flat_map(|pod| &pod.spec.claims);
    uses.any(|used| used.name == claim.key.name && used.ephemeral.is_some())
}

/// Names the custom resources of a CRD. Returns `None` for another kind, and for a CRD that has none.
fn describe_instances(comparison: &Comparison<'_>, key: &ObjectKey) -> Option<String> {
    if key.resource != CUSTOM_RESOURCE_DEFINITIONS {
        return None;
    }
    let (plural, group) = key.name.split_once('.')?;
    let resource = GroupResource::named(group, plural);
    let mut instances: Vec<&Object> = comparison.before.cache.list(&resource).collect();
    instances.retain(|instance| {
        let name = describe(instance.type_names().1, &instance.key);
        !instance.terminating() && !comparison.simulation.changed_objects.contains(&name)
    });
    if instances.is_empty() {
        return None;
    }
    if !comparison.may_list(&resource, "") {
        return Some("all its objects".to_owned());
    }
    Some(join_names(instances.iter().map(|it| describe(it.type_names().1, &it.key))))
}
