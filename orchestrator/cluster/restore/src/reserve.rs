//! Takes and releases the [reservations](podium_types::reservation) of a restore.

use std::collections::BTreeSet;

use podium_types::kind::resources;
use podium_types::reservation::{self, Reservations};
use podium_types::{ObjectKey, object, pause};
use serde_json::{Value, json};

use crate::compare::has_other_values;
use crate::destination::{get, list};
use crate::{Destination, Item, Mark, Reference, Request, RestoreError, State, workload};

const ATTEMPTS_MAX: usize = 10;

/// Reserves the PVCs that will be created, and the PVCs, Secrets and ConfigMaps whose data will be replaced, so that
/// new pods that use them wait. A reservation holds the UID of the replaced object, or is empty if there is none.
/// Returns all reservations of the items' namespaces.
pub(crate) async fn reserve(
    cluster: &impl Destination,
    items: &[Item],
) -> Result<Reservations, RestoreError> {
    let mut all = Reservations::new();
    for namespace in list_namespaces(items) {
        let add = |reservations: &mut Reservations| {
            for item in items.iter().filter(|item| object::namespace(&item.object) == namespace) {
                match (&item.state, &item.live) {
                    (State::Replace, Some(live))
                        if item.is_claim() || has_other_values(item, live) =>
                    {
                        reservations.insert(item.new_key(), object::uid(live).to_owned());
                    }
                    (State::Planned, _) if item.has_volume() => {
                        reservations.entry(item.new_key()).or_default();
                    }
                    _ => {}
                }
            }
        };
        all.extend(update_reservations(cluster, namespace, &add).await?);
    }
    Ok(all)
}

/// Releases the reservations of the objects whose data is in place, and removes the scheduling gate from the pods that
/// waited for them. Returns the keys that stay reserved.
pub(crate) async fn release(
    cluster: &impl Destination,
    items: &[Item],
) -> Result<Vec<ObjectKey>, RestoreError> {
    let mut remaining = Vec::new();
    for namespace in list_namespaces(items) {
        let released = list_releasable(items, namespace);
        remaining.extend(release_claims(cluster, namespace, &released).await?.into_keys());
    }
    Ok(remaining)
}

/// Releases these reservations of a namespace, lets the pods that waited for them start, and returns those that remain.
pub async fn release_claims(
    cluster: &impl Destination,
    namespace: &str,
    released: &BTreeSet<ObjectKey>,
) -> Result<Reservations, RestoreError> {
    let reservations = update_reservations(cluster, namespace, &|reservations| {
        reservations.retain(|key, _| !released.contains(key));
    })
    .await?;
    patch_pods(cluster, namespace, &|pod| reservation::ungate(pod, &reservations)).await?;
    Ok(reservations)
}

/// Lists the objects of a namespace that pods may use again. There are none while an item blocks the whole namespace.
fn list_releasable(items: &[Item], namespace: &str) -> BTreeSet<ObjectKey> {
    let contents = items.iter().filter(|item| object::namespace(&item.object) == namespace);
    if contents.clone().any(Item::blocks_namespace) {
        return BTreeSet::new();
    }
    // The existing objects that the restore has failed to replace.
    let outdated_objects: Vec<&Value> = contents
        .clone()
        .filter(|item| matches!(item.state, State::Failed(_)))
        .filter_map(|item| item.live.as_ref())
        .collect();
    let mut releasable = BTreeSet::new();
    for item in contents.filter(|item| is_settled(item)) {
        let key = item.new_key();
        // An outdated workload must not start on the restored volume.
        let has_outdated_user = item.is_claim()
            && outdated_objects.iter().any(|outdated| workload::uses(outdated, &key));
        if !has_outdated_user {
            releasable.insert(key);
        }
    }
    releasable
}

/// Lets the pods of an earlier, paused restore start, where this one has replaced the namespace by one that is not
/// paused.
pub(crate) async fn resume_pods(
    cluster: &impl Destination,
    items: &[Item],
) -> Result<(), RestoreError> {
    let is_resumed = |item: &&Item| {
        item.key.resource == resources::NAMESPACES
            && item.state == State::Restored
            && object::label(&item.object, pause::NAME).is_none()
    };
    for namespace in items.iter().filter(is_resumed) {
        patch_pods(cluster, object::name(&namespace.object), &|pod| {
            pause::resume(&resources::PODS, pod)
        })
        .await?;
    }
    Ok(())
}

async fn patch_pods(
    cluster: &impl Destination,
    namespace: &str,
    build_patch: &impl Fn(&Value) -> Option<Value>,
) -> Result<(), RestoreError> {
    for pod in list(cluster, Reference::core("Pod", namespace, "")).await? {
        let Some(patch) = build_patch(&pod) else { continue };
        match cluster.send(Request::Patch(Reference::from_object(&pod), &patch)).await {
            Ok(_) | Err(RestoreError::Rejected { code: 404 | 409, .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Whether pods may use what has the item's name. `--skip` does not release a half-copied volume.
fn is_settled(item: &Item) -> bool {
    match item.state {
        State::Created | State::Restored | State::Unchanged => true,
        State::Excluded | State::Skipped(_) => {
            item.live.as_ref().and_then(Mark::read).is_none_or(|mark| mark.is_complete)
        }
        _ => false,
    }
}

pub(crate) fn list_namespaces(items: &[Item]) -> BTreeSet<&str> {
    items
        .iter()
        .map(|item| object::namespace(&item.object))
        .filter(|name| !name.is_empty())
        .collect()
}

/// Edits the reservations in the annotation of a namespace, with retries on conflict, and returns the result.
pub(crate) async fn update_reservations(
    cluster: &impl Destination,
    name: &str,
    edit: &impl Fn(&mut Reservations),
) -> Result<Reservations, RestoreError> {
    let reference = Reference::core("Namespace", "", name);
    let mut attempts = 0..ATTEMPTS_MAX;
    loop {
        let Some(namespace) = get(cluster, reference).await? else {
            return Ok(Reservations::new());
        };
        let before = reservation::read(&namespace);
        let mut after = before.clone();
        edit(&mut after);
        if after == before {
            return Ok(after);
        }
        let annotation = reservation::format(&after).unwrap_or_default();
        let patch = json!({"metadata": {"resourceVersion": object::resource_version(&namespace), "annotations": {reservation::NAME: annotation}}});
        match cluster.send(Request::Patch(reference, &patch)).await {
            Err(RestoreError::Rejected { code: 404 | 409, .. }) if attempts.next().is_some() => {}
            result => return result.map(|_| after),
        }
    }
}
