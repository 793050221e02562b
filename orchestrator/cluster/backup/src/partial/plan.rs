//! Compares saved objects with the cluster, and decides what to create in which order. It only reads.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use podium_types::kind::resources;
use podium_types::object::{self, OwnerReference};
use podium_types::storage::is_bound_to;
use podium_types::{GroupResource, ObjectKey, kinds, pause, trash};
use serde_json::{Value, json};

use super::origin::RESTORED_EMPTY;
use super::select::volume_key;
use super::{
    Destination, Item, Mark, Objects, Options, Reference, RestoreError, Source, State, VolumePlan,
    rewrite,
};

/// Limits the search for an object's depth, because owner references can form a cycle.
const OWNER_DEPTH_MAX: usize = 16;

/// The order of creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// Namespaces, CRDs and classes.
    ClusterScoped,
    Roles,
    /// Without these, a workload would start with new data or without isolation.
    Data,
    Configuration,
    Workloads,
    Custom,
    /// These would call servers that do not run yet.
    Extensions,
}

impl Stage {
    pub(super) fn of(resource: &GroupResource) -> Self {
        let Some(built_in) = kinds::stored(resource) else { return Self::Custom };
        match &*resource.resource {
            "roles" | "serviceaccounts" => Self::Roles,
            "persistentvolumeclaims" | "secrets" | "networkpolicies" => Self::Data,
            "cronjobs"
            | "daemonsets"
            | "deployments"
            | "jobs"
            | "pods"
            | "replicasets"
            | "replicationcontrollers"
            | "statefulsets" => Self::Workloads,
            "apiservices" | "mutatingwebhookconfigurations" | "validatingwebhookconfigurations" => {
                Self::Extensions
            }
            "clusterrolebindings" => Self::Configuration,
            _ if built_in.namespaced() => Self::Configuration,
            _ => Self::ClusterScoped,
        }
    }
}

/// Returns an item for each object, except for the PersistentVolumes of claims, which are part of their claims' items.
pub async fn plan(
    cluster: &impl Destination,
    saved: &Objects,
    options: &Options,
) -> Result<Vec<Item>, RestoreError> {
    let by_uid: BTreeMap<&str, &Value> =
        saved.values().map(|object| (object::uid(object), object)).collect();
    let claimed: BTreeSet<ObjectKey> =
        saved.iter().filter_map(|(key, object)| volume_key(key, object)).collect();
    let mut items = Vec::new();
    for (key, original) in saved {
        if claimed.contains(key) {
            continue;
        }
        let mark = Mark::new(original, &options.source);
        let object = rewrite::prepare(key, original, &mark, options);
        let mut item = Item {
            key: key.clone(),
            original: original.clone(),
            object,
            mark,
            volume: VolumePlan::None,
            state: State::Planned,
        };
        let live = cluster.get(Reference::to(&item.object)).await?;
        item.state = match &live {
            Some(live) => classify(&item, live),
            None if !options.named.contains(key) && is_orphan(cluster, &item, &by_uid).await? => {
                State::Skipped("its owner no longer exists")
            }
            None => check_new(&item),
        };
        if let Some(volume) = volume_key(key, original) {
            let volume = saved.get(&volume).filter(|volume| is_bound_to(volume, original));
            if let Some(live) = &live {
                plan_existing_claim(cluster, &mut item, live, volume, options).await?;
            } else if item.is_pending() {
                plan_volume(cluster, &mut item, volume, options).await?;
            }
        }
        items.push(item);
    }
    if options.paused {
        check_paused(cluster, &items).await?;
    }
    items.sort_by_cached_key(|item| {
        let owners = std::iter::successors(Some(&item.original), |object| {
            object::owner_references(object).find_map(|owner| by_uid.get(owner.uid).copied())
        });
        (Stage::of(&item.key.resource), Reverse(owners.take(OWNER_DEPTH_MAX).count()))
    });
    Ok(items)
}

/// Returns the state of an item whose name is taken by `live`.
pub(super) fn classify(item: &Item, live: &Value) -> State {
    match Mark::read(live) {
        _ if object::deletion_timestamp(live).is_some() => State::Failed(RestoreError::Terminating),
        Some(mark) if mark == item.mark => State::Created,
        Some(mark) if mark == item.mark.to_complete() && !has_other_values(item, live) => {
            State::Restored
        }
        None if is_blank_account(item, live)
            && object::uid(live) != object::uid(&item.original) =>
        {
            State::Planned
        }
        _ => describe_obstacle(item, live),
    }
}

fn describe_obstacle(item: &Item, live: &Value) -> State {
    State::Exists {
        origin: Mark::read(live).map(|mark| mark.origin),
        has_other_data: volume_key(&item.key, &item.original).is_some()
            || has_other_values(item, live),
    }
}

/// Whether an item is a claim with a volume, a Secret or a ConfigMap. A ServiceAccount's token is not data, because it is issued anew.
pub(super) fn holds_data(item: &Item) -> bool {
    let has_values = [resources::SECRETS, resources::CONFIG_MAPS].contains(&item.key.resource)
        && item.object["type"] != "kubernetes.io/service-account-token";
    has_values || volume_key(&item.key, &item.original).is_some()
}

fn has_other_values(item: &Item, live: &Value) -> bool {
    let differs = |field: &str| {
        let [requested, present] = [&item.object, live]
            .map(|object| object[field].as_object().filter(|values| !values.is_empty()));
        requested != present
    };
    holds_data(item) && (differs("data") || differs("binaryData"))
}

/// Whether `live` is the ServiceAccount that the cluster has just created in a new namespace. It has no settings to overwrite.
fn is_blank_account(item: &Item, live: &Value) -> bool {
    let mut content = live.clone();
    rewrite::clean_metadata(&mut content);
    content
        == json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default", "namespace": object::namespace(&item.object)}})
}

fn check_new(item: &Item) -> State {
    let Item { key, original, object, .. } = item;
    // A deleted claim stays in use for as long as its pod runs.
    if object::deletion_timestamp(original).is_some()
        && key.resource != resources::PERSISTENT_VOLUME_CLAIMS
    {
        State::Skipped("it was being deleted")
    } else if key.resource.group == "snapshot.storage.k8s.io"
        && key.resource.resource != "volumesnapshotclasses"
    {
        State::Skipped("a new snapshot would not have the old data")
    } else if key.resource == resources::SECRETS
        && object["type"] == "helm.sh/release.v1"
        && item.new_key() != *key
    {
        State::Skipped("Helm would use this record to change the original release")
    } else if key.resource == resources::PERSISTENT_VOLUMES && !is_retained(original) {
        State::Failed(RestoreError::NoClaim)
    } else {
        State::Planned
    }
}

async fn is_orphan(
    cluster: &impl Destination,
    item: &Item,
    saved: &BTreeMap<&str, &Value>,
) -> Result<bool, RestoreError> {
    let owners: Vec<OwnerReference<'_>> = object::owner_references(&item.original).collect();
    for owner in &owners {
        if saved.contains_key(owner.uid) || find_owner(cluster, item, owner).await?.is_some() {
            return Ok(false);
        }
    }
    Ok(!owners.is_empty() && Stage::of(&item.key.resource) != Stage::Data)
}

/// Finds the object that has taken the place of an owner. A new user with an old name does not inherit the old one's permissions.
pub(super) async fn find_owner(
    cluster: &impl Destination,
    item: &Item,
    owner: &OwnerReference<'_>,
) -> Result<Option<Value>, RestoreError> {
    let reference = Reference {
        api_version: owner.api_version,
        kind: owner.kind,
        namespace: object::namespace(&item.object),
        name: owner.name,
    };
    let is_person = (owner.api_version, owner.kind) == ("podium.dev/v1", "Person");
    let live = cluster.get(reference).await?;
    Ok(live.filter(|live| {
        object::deletion_timestamp(live).is_none() && (!is_person || object::uid(live) == owner.uid)
    }))
}

/// Continues with an existing claim only if that gives it the requested data.
async fn plan_existing_claim(
    cluster: &impl Destination,
    item: &mut Item,
    live: &Value,
    volume: Option<&Value>,
    options: &Options,
) -> Result<(), RestoreError> {
    let is_import = matches!(options.source, Source::Import);
    if is_import && options.empty_volumes {
        // No data was requested.
        if let State::Exists { has_other_data, .. } = &mut item.state {
            *has_other_data = false;
        }
        return Ok(());
    }
    if !matches!(item.state, State::Created | State::Restored) {
        return Ok(());
    }
    let has_original_volume = live["spec"]["volumeName"] == item.original["spec"]["volumeName"];
    let can_continue = if object::annotation(live, RESTORED_EMPTY).is_some() {
        options.empty_volumes
    } else if is_import {
        // The files in the source may have changed, which only reading them can show.
        item.state = State::Created;
        item.volume = VolumePlan::Copy;
        true
    } else if item.state == State::Created {
        plan_volume(cluster, item, volume, options).await?;
        let needs_original_volume =
            item.object["spec"]["volumeName"] == item.original["spec"]["volumeName"];
        let needs_empty_volume = object::annotation(&item.object, RESTORED_EMPTY).is_some();
        !needs_empty_volume && needs_original_volume == has_original_volume
    } else {
        has_original_volume || matches!(options.source, Source::Backup { .. })
    };
    if !can_continue {
        item.state = describe_obstacle(item, live);
    }
    Ok(())
}

async fn plan_volume(
    cluster: &impl Destination,
    item: &mut Item,
    volume: Option<&Value>,
    options: &Options,
) -> Result<(), RestoreError> {
    if let Some(volume) = volume
        && let Some((name, plan)) = find_data(cluster, item, volume, &options.source).await?
    {
        item.object["spec"]["volumeName"] = json!(name);
        // A claim does not bind to a smaller volume, as it would have to if its expansion had not finished.
        if podium_types::storage::requested(&item.object) > podium_types::storage::capacity(volume)
        {
            item.object["spec"]["resources"]["requests"]["storage"] =
                volume["spec"]["capacity"]["storage"].clone();
        }
        item.volume = plan;
    } else if options.empty_volumes || matches!(options.source, Source::Import) {
        rewrite::remove(
            &mut item.object,
            "/spec",
            &["volumeName", "selector", "dataSource", "dataSourceRef"],
        );
        if options.empty_volumes {
            object::set_annotation(&mut item.object, RESTORED_EMPTY, Some("true"));
        } else {
            item.volume = VolumePlan::Copy;
        }
    } else if volume.is_some() || item.original["status"]["phase"] != "Pending" {
        item.state = State::Failed(RestoreError::NoData);
    }
    Ok(())
}

/// Returns the name of the PersistentVolume that will have the claim's data, and how to get it.
async fn find_data(
    cluster: &impl Destination,
    item: &Item,
    volume: &Value,
    source: &Source,
) -> Result<Option<(String, VolumePlan)>, RestoreError> {
    let storage = trash::find_storage(volume);
    if let Source::Backup { handles, .. } = source
        && let Some(handle) = storage.as_ref().and_then(|storage| handles.get(&storage.name))
    {
        return Ok(Some((handle.clone(), VolumePlan::Create(volume.clone()))));
    }
    let name = object::name(volume).to_owned();
    if let Some(live) = cluster.get(Reference::to(volume)).await? {
        let original = cluster.get(Reference::to(&item.original)).await?;
        let is_in_use = original.is_some_and(|claim| is_bound_to(&live, &claim))
            && item.state == State::Planned;
        let is_released = is_bound_to(&live, &item.original)
            && is_retained(&live)
            && object::deletion_timestamp(&live).is_none();
        let is_available = !is_in_use && (is_released || item.state == State::Created);
        return Ok(is_available.then_some((name, VolumePlan::Rebind(live))));
    }
    let has_data = match (source, storage) {
        (Source::Trash, Some(storage)) => has_storage(cluster, &storage).await?,
        (Source::Trash, None) => is_retained(volume),
        // The cluster that made the backup may still use external storage.
        (Source::Backup { .. } | Source::Import, _) => false,
    };
    Ok(has_data.then(|| (name, VolumePlan::Create(volume.clone()))))
}

/// Whether an Allotment or ReplicatedVolume exists and is not about to be erased.
pub(super) async fn has_storage(
    cluster: &impl Destination,
    key: &ObjectKey,
) -> Result<bool, RestoreError> {
    let kind = if key.resource == resources::ALLOTMENTS { "Allotment" } else { "ReplicatedVolume" };
    let live = cluster
        .get(Reference { api_version: "podium.dev/v1", kind, namespace: "", name: &key.name })
        .await?;
    Ok(live.is_some_and(|storage| object::deletion_timestamp(&storage).is_none()))
}

fn is_retained(volume: &Value) -> bool {
    volume["spec"]["persistentVolumeReclaimPolicy"] == "Retain"
}

async fn check_paused(cluster: &impl Destination, items: &[Item]) -> Result<(), RestoreError> {
    let namespaces: BTreeSet<&str> = items
        .iter()
        .filter(|item| item.is_pending())
        .map(|item| object::namespace(&item.object))
        .filter(|name| !name.is_empty())
        .collect();
    for name in namespaces {
        let live = cluster
            .get(Reference { api_version: "v1", kind: "Namespace", namespace: "", name })
            .await?;
        if live.is_some_and(|namespace| object::label(&namespace, pause::NAME).is_none()) {
            return Err(RestoreError::NotPaused(name.to_owned()));
        }
    }
    Ok(())
}
