//! Reads everything that a plan depends on.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::kind::resources;
use podium_types::object::{self, OwnerReference};
use podium_types::reservation::{self, Reservations};
use podium_types::volume_driver;
use podium_types::{GroupResource, ObjectKey, trash};
use serde_json::Value;

use crate::destination::{ignore_not_found, to_objects};
use crate::{Destination, Item, Objects, Reference, Request, RestoreError, Stage};

/// Up to this many objects of a collection are read one by one.
const GETS_MAX: usize = 8;

/// The part of the cluster that concerns a restore.
#[derive(Debug, Default)]
pub(crate) struct Observation {
    pub(crate) objects: Objects,
    /// The objects that have the names of owners which are not being restored.
    pub(crate) owners: Vec<Value>,
    /// The machines that have left the cluster with a local volume of the items in the trash.
    pub(crate) absent_nodes: BTreeSet<String>,
    pub(crate) reservations: Reservations,
    pub(crate) is_current: bool,
}

impl Observation {
    pub(crate) fn list<'a>(
        &'a self,
        resource: &GroupResource,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Value)> + use<'a> {
        let resource = resource.clone();
        self.objects
            .range(ObjectKey::new(resource.clone(), "", "")..)
            .take_while(move |(key, _)| key.resource == resource)
    }

    /// Returns the pods that use a claim, Secret or ConfigMap.
    pub(crate) fn list_users<'a>(
        &'a self,
        input: &'a ObjectKey,
    ) -> impl Iterator<Item = &'a Value> {
        self.list(&resources::PODS)
            .map(|(_, pod)| pod)
            .filter(|pod| crate::workload::uses(pod, input))
    }
}

pub(crate) fn refer_to_owner<'a>(item: &'a Item, owner: &OwnerReference<'a>) -> Reference<'a> {
    Reference {
        api_version: owner.api_version,
        kind: owner.kind,
        namespace: object::namespace(&item.object),
        name: owner.name,
    }
}

/// Reads the objects that concern the items, their owners, and the reservations of their namespaces.
pub(crate) async fn observe(
    cluster: &impl Destination,
    items: &[Item],
) -> Result<Observation, RestoreError> {
    let mut observed = Observation { is_current: cluster.is_current(), ..Observation::default() };
    let (resources, requests): (Vec<_>, Vec<_>) = list_reads(items).into_iter().unzip();
    for (resource, response) in resources.into_iter().zip(cluster.send_all(&requests).await) {
        let objects = to_objects(ignore_not_found(response)?).into_iter();
        observed
            .objects
            .extend(objects.map(|object| (object::key_of(resource.clone(), &object), object)));
    }
    let uids: BTreeSet<&str> = items.iter().map(|item| object::uid(&item.original)).collect();
    observed.absent_nodes = list_absent_nodes(cluster, &observed, &uids).await?;
    let mut owners = BTreeSet::new();
    for item in items {
        owners.extend(
            object::owner_references(&item.original)
                .filter(|owner| !uids.contains(owner.uid))
                .map(|owner| refer_to_owner(item, &owner)),
        );
    }
    for response in
        cluster.send_all(&owners.into_iter().map(Request::Get).collect::<Vec<_>>()).await
    {
        observed.owners.extend(ignore_not_found(response)?);
    }
    observed.reservations = observed
        .list(&resources::NAMESPACES)
        .flat_map(|(_, namespace)| reservation::read(namespace))
        .collect();
    Ok(observed)
}

/// Looks for the Nodes that hold the trashed local volumes of the claims with these UIDs, and lists those that are gone.
async fn list_absent_nodes(
    cluster: &impl Destination,
    observed: &Observation,
    claim_uids: &BTreeSet<&str>,
) -> Result<BTreeSet<String>, RestoreError> {
    let allotments = observed.list(&resources::ALLOTMENTS).map(|(_, allotment)| allotment);
    let trashed = allotments.filter(|allotment| {
        object::label(allotment, trash::VOLUME_LABEL).is_some_and(|uid| claim_uids.contains(uid))
            && volume_driver::of_allotment(allotment).is_on_disks()
    });
    let names: BTreeSet<&str> = trashed.filter_map(|it| it["spec"]["nodeName"].as_str()).collect();
    let requests: Vec<_> =
        names.iter().map(|name| Request::Get(Reference::core("Node", "", name))).collect();
    let mut absent = BTreeSet::new();
    for (name, response) in names.iter().zip(cluster.send_all(&requests).await) {
        if ignore_not_found(response)?.is_none() {
            absent.insert((*name).to_owned());
        }
    }
    Ok(absent)
}

/// Lists the requests for the items' own names, their namespaces, and the pods, Services and storage that a plan
/// checks.
fn list_reads(items: &[Item]) -> Vec<(GroupResource, Request<'_>)> {
    let mut listed_collections = BTreeSet::new();
    let mut names_by_collection = BTreeMap::<_, BTreeSet<&str>>::new();
    let core = |resource, kind, namespace| (resource, Reference::core(kind, namespace, ""));
    for item in items {
        let reference = Reference::from_object(&item.object);
        names_by_collection
            .entry((item.key.resource.clone(), Reference { name: "", ..reference }))
            .or_default()
            .insert(reference.name);
        // The target namespace and the original one, which differ if the restore renames it.
        let namespaces = if item.key.resource == resources::NAMESPACES {
            [reference.name, &item.key.name]
        } else {
            [reference.namespace, &item.key.namespace]
        };
        for namespace in namespaces.into_iter().filter(|name| !name.is_empty()) {
            names_by_collection
                .entry(core(resources::NAMESPACES, "Namespace", ""))
                .or_default()
                .insert(namespace);
            listed_collections.extend([
                core(resources::PODS, "Pod", namespace),
                core(resources::PERSISTENT_VOLUME_CLAIMS, "PersistentVolumeClaim", namespace),
            ]);
        }
        // A Service may conflict with the addresses of others, and a Service may select the pods of a renamed workload.
        if item.key.resource == resources::SERVICES
            || (item.stage() == Stage::Workloads && reference.name != item.key.name)
        {
            listed_collections.insert(core(resources::SERVICES, "Service", ""));
        }
        let claim_namespace = item.original["spec"]["claimRef"]["namespace"].as_str();
        if let Some(namespace) = claim_namespace {
            listed_collections.insert(core(
                resources::PERSISTENT_VOLUME_CLAIMS,
                "PersistentVolumeClaim",
                namespace,
            ));
        }
        if item.is_claim()
            || item.key.resource == resources::NAMESPACES
            || claim_namespace.is_some()
        {
            listed_collections.insert(core(resources::PERSISTENT_VOLUMES, "PersistentVolume", ""));
            for (resource, kind) in [
                (resources::ALLOTMENTS, "Allotment"),
                (resources::REPLICATED_VOLUMES, "ReplicatedVolume"),
            ] {
                listed_collections.insert((
                    resource,
                    Reference { api_version: "podium.dev/v1", kind, namespace: "", name: "" },
                ));
            }
        }
    }
    let mut reads = Vec::new();
    for (collection, names) in names_by_collection {
        // One list request replaces many gets.
        if names.len() > GETS_MAX || listed_collections.contains(&collection) {
            listed_collections.insert(collection);
        } else {
            let (resource, reference) = collection;
            reads.extend(
                names
                    .into_iter()
                    .map(|name| (resource.clone(), Request::Get(Reference { name, ..reference }))),
            );
        }
    }
    reads.extend(
        listed_collections
            .into_iter()
            .map(|(resource, reference)| (resource, Request::List(reference))),
    );
    reads
}
