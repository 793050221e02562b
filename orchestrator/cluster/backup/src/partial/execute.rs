//! Carries out the plan of a partial restore.

use std::collections::BTreeMap;

use podium_types::kind::resources;
use podium_types::storage::is_bound_to;
use podium_types::{object, trash};
use serde_json::{Value, json};

use super::plan::{Stage, classify, find_owner, has_storage};
use super::{Destination, Item, Reference, RestoreError, State, VolumePlan, rewrite};

/// Restores the pending items, and records each result in its state. Fails only if the cluster stops responding.
pub async fn execute(cluster: &impl Destination, items: &mut [Item]) -> Result<(), RestoreError> {
    // By namespace, an object without which the workloads must not start.
    let mut missing = BTreeMap::<String, String>::new();
    for item in &mut *items {
        let stage = Stage::of(&item.key.resource);
        if item.is_pending() {
            item.state =
                match missing.get(&item.key.namespace).filter(|_| stage >= Stage::Workloads) {
                    Some(object) => State::Failed(RestoreError::Blocked(object.clone())),
                    None => record(create(cluster, item).await)?,
                };
        }
        if stage == Stage::Data && (item.has_conflict() || matches!(item.state, State::Failed(_))) {
            missing.insert(item.key.namespace.clone(), item.new_key().to_string());
        }
    }
    let owners: BTreeMap<String, Owner> = items
        .iter()
        .map(|item| {
            let owner = Owner {
                name: object::name(&item.object).to_owned(),
                has_failed: matches!(item.state, State::Failed(_)),
            };
            (object::uid(&item.original).to_owned(), owner)
        })
        .collect();
    for item in items {
        if item.state == State::Created {
            item.state = record(complete(cluster, item, &owners).await)?;
        }
    }
    Ok(())
}

/// An item as its dependents see it.
struct Owner {
    name: String,
    has_failed: bool,
}

fn record(result: Result<State, RestoreError>) -> Result<State, RestoreError> {
    match result {
        Ok(_) | Err(RestoreError::Interrupted(_)) => result,
        Err(error) => Ok(State::Failed(error)),
    }
}

async fn create(cluster: &impl Destination, item: &Item) -> Result<State, RestoreError> {
    let reference = Reference::to(&item.object);
    let live = match create_with_free_addresses(cluster, item).await {
        Ok(created) => created,
        // Admission may reject a second copy before the server notices that the name is taken.
        Err(error @ RestoreError::Rejected { .. }) => cluster.get(reference).await?.ok_or(error)?,
        Err(error) => return Err(error),
    };
    match classify(item, &live) {
        State::Planned => {
            let mut settings = item.object.clone();
            settings["metadata"]["resourceVersion"] = live["metadata"]["resourceVersion"].clone();
            cluster.patch(reference, &settings).await?;
        }
        State::Created if item.key.resource == resources::PERSISTENT_VOLUME_CLAIMS => {
            bind(cluster, item, &live).await?;
        }
        State::Restored if item.volume == VolumePlan::Copy => {
            cluster.copy_data(item, &live, None).await?;
            return Ok(State::Restored);
        }
        state => return Ok(state),
    }
    Ok(State::Created)
}

/// A Service keeps its cluster IPs and node ports where they are still available.
async fn create_with_free_addresses(
    cluster: &impl Destination,
    item: &Item,
) -> Result<Value, RestoreError> {
    let mut result = cluster.create(&item.object).await;
    if item.key.resource != resources::SERVICES {
        return result;
    }
    let mut service = item.object.clone();
    for release in [rewrite::release_cluster_ips, rewrite::release_node_ports] {
        if matches!(result, Err(RestoreError::Rejected { code: 422, .. })) {
            release(&mut service);
            result = cluster.create(&service).await;
        }
    }
    result
}

/// Gives a claim its volume. The claim records the volume's name, so a repeated run uses the same one.
async fn bind(cluster: &impl Destination, item: &Item, claim: &Value) -> Result<(), RestoreError> {
    let name = claim["spec"]["volumeName"].as_str().unwrap_or_default();
    let reference = Reference { api_version: "v1", kind: "PersistentVolume", namespace: "", name };
    let claim_ref = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "namespace": object::namespace(claim), "name": object::name(claim), "uid": object::uid(claim),
    });
    let (VolumePlan::Rebind(saved) | VolumePlan::Create(saved)) = &item.volume else {
        return cluster.copy_data(item, claim, None).await;
    };
    let volume = match cluster.get(reference).await? {
        Some(live) if is_bound_to(&live, claim) => live,
        Some(live)
            if is_bound_to(&live, &item.original)
                && matches!(item.volume, VolumePlan::Rebind(_)) =>
        {
            let patch =
                json!({"metadata": {"uid": object::uid(&live)}, "spec": {"claimRef": claim_ref}});
            cluster.patch(reference, &patch).await?;
            live
        }
        Some(_) => return Err(RestoreError::VolumeTaken(name.to_owned())),
        None => {
            let mut volume = saved.clone();
            rewrite::clean_metadata(&mut volume);
            volume["metadata"]["name"] = json!(name);
            volume["spec"]["claimRef"] = claim_ref;
            cluster.copy_data(item, claim, Some(&mut volume)).await?;
            cluster.create(&volume).await?
        }
    };
    // The trash may have given up the data since the plan was made.
    match trash::find_storage(&volume) {
        Some(storage) if !has_storage(cluster, &storage).await? => Err(RestoreError::NoData),
        _ => Ok(()),
    }
}

/// Sets the owner references, and the managed fields without which the next server-side apply would conflict.
async fn complete(
    cluster: &impl Destination,
    item: &Item,
    owners: &BTreeMap<String, Owner>,
) -> Result<State, RestoreError> {
    let mut references = Vec::new();
    let saved: Vec<_> = object::owner_references(&item.original)
        .zip(object::list_at(&item.original, &["metadata", "ownerReferences"]))
        .collect();
    for (mut owner, reference) in saved {
        match owners.get(owner.uid) {
            Some(restored) if restored.has_failed => {
                return Err(RestoreError::Blocked(format!(
                    "its owner, {} {}",
                    owner.kind, owner.name
                )));
            }
            Some(restored) => owner.name = &restored.name,
            // The owner of the original would treat a renamed copy as surplus.
            None if object::name(&item.object) != item.key.name => continue,
            None => {}
        }
        if let Some(live) = find_owner(cluster, item, &owner).await? {
            let mut reference = reference.clone();
            reference["name"] = json!(owner.name);
            reference["uid"] = json!(object::uid(&live));
            references.push(reference);
        }
    }
    let mark = item.mark.to_complete().to_string();
    let mut metadata = json!({"annotations": {trash::RESTORED_FROM: mark}});
    if !references.is_empty() {
        metadata["ownerReferences"] = references.into();
    }
    if let Some(managers) = item.original["metadata"].get("managedFields") {
        metadata["managedFields"] = managers.clone();
    }
    cluster.patch(Reference::to(&item.object), &json!({"metadata": metadata})).await?;
    Ok(State::Restored)
}
