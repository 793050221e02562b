//! Reads the two clusters. A list that fails is an error.

use anyhow::Context as _;
use podium_import::{Contents, to_settings_key};
use podium_restore::Objects;
use podium_types::gateway::GATEWAY_CLASSES;
use podium_types::kind::resources;
use podium_types::{GroupResource, object, trash};
use serde_json::Value;

use crate::cluster::object_restore::discovery;
use crate::connect::Api;
use crate::connect::api::escaped;

/// These are read only in the chosen namespaces, because they are many and say nothing about other namespaces.
const NUMEROUS: [GroupResource; 6] = [
    resources::PODS,
    resources::REPLICA_SETS,
    resources::CONTROLLER_REVISIONS,
    resources::JOBS,
    resources::ENDPOINTS,
    resources::ENDPOINT_SLICES,
];
/// The groups whose objects can restrict the routes of other namespaces.
const ROUTE_GROUPS: [&str; 3] = ["traefik.io", "traefik.containo.us", "gateway.envoyproxy.io"];

/// Reads all restorable objects, and selects `namespaces` and the `workloads` of `kube-system`. If nothing is named, it
/// selects all namespaces but the system's.
pub(super) fn read_source(
    api: &Api,
    namespaces: &[String],
    workloads: &[&str],
) -> anyhow::Result<Contents> {
    for name in namespaces {
        api.read(&format!("/api/v1/namespaces/{}", escaped(name)))?;
    }
    let mut objects = Objects::new();
    let everywhere = [String::new()];
    for collection in discovery::list_collections(api)? {
        let resource = &collection.resource;
        if !trash::is_restorable(resource, &Value::Null) {
            continue;
        }
        let scopes = if NUMEROUS.contains(resource) && !namespaces.is_empty() {
            namespaces
        } else {
            &everywhere
        };
        for scope in scopes {
            let kept = collection.list(api, scope)?.into_iter().filter(|object| {
                trash::is_restorable(resource, object) || trash::is_history(resource, object)
            });
            objects.extend(kept.map(|object| (object::key_of(resource.clone(), &object), object)));
        }
    }
    let mut contents = Contents::select_named(objects, namespaces, workloads)?;
    contents.aggregated_groups = discovery::list_aggregated_groups(api)?;
    Ok(contents)
}

/// Compares the Nodes, because a cluster that was restored from a backup has the other UIDs of its original.
pub(super) fn is_same_cluster(source: &Api, destination: &Api) -> anyhow::Result<bool> {
    let destination_nodes = destination.items("/api/v1/nodes")?;
    let source_nodes = source.items("/api/v1/nodes").context("cannot read the source cluster")?;
    Ok(source_nodes
        .iter()
        .any(|other| destination_nodes.iter().any(|node| object::uid(node) == object::uid(other))))
}

/// Reads the objects of the destination that the checks depend on, and the contents of `namespaces`.
pub(super) fn read_destination(api: &Api, namespaces: &[String]) -> anyhow::Result<Objects> {
    let cluster_wide = [
        resources::NAMESPACES,
        resources::STORAGE_CLASSES,
        resources::INGRESS_CLASSES,
        resources::INGRESSES,
        GATEWAY_CLASSES,
        resources::PERSISTENT_VOLUMES,
        resources::DEPLOYMENTS,
        resources::STATEFUL_SETS,
        resources::DAEMON_SETS,
        resources::ROLES,
        resources::ROLE_BINDINGS,
        resources::CLUSTER_ROLES,
        resources::CLUSTER_ROLE_BINDINGS,
        resources::NODES,
        podium_types::kinds::podium::address_pool::RESOURCE,
        podium_types::kinds::podium::pod_network::RESOURCE,
    ];
    api.reuse_connections();
    let mut objects = Objects::new();
    let everywhere = [String::new()];
    for collection in discovery::list_collections(api)? {
        let resource = &collection.resource;
        let scopes = if cluster_wide.contains(resource) || ROUTE_GROUPS.contains(&&*resource.group)
        {
            &everywhere
        } else if collection.is_namespaced && trash::is_restorable(resource, &Value::Null) {
            namespaces
        } else {
            continue;
        };
        for scope in scopes {
            let listed = collection.list(api, scope)?.into_iter();
            objects
                .extend(listed.map(|object| (object::key_of(resource.clone(), &object), object)));
        }
    }
    let settings = to_settings_key();
    for (resource, path) in [
        (resources::SECRETS, "/api/v1/secrets?fieldSelector=type%3Dkubernetes.io%2Ftls".to_owned()),
        (
            resources::ENDPOINTS,
            "/api/v1/namespaces/default/endpoints?fieldSelector=metadata.name%3Dkubernetes"
                .to_owned(),
        ),
        (
            settings.resource,
            format!("/api/v1/configmaps?fieldSelector=metadata.name%3D{}", settings.name),
        ),
    ] {
        for object in api.items(&path)? {
            objects.entry(object::key_of(resource.clone(), &object)).or_insert(object);
        }
    }
    Ok(objects)
}
