//! Reads the two clusters, and selects the namespaces with the objects that they need. A list that fails is an error.

use std::collections::BTreeSet;

use anyhow::Context as _;
use podium_restore::{Objects, find_role, workload};
use podium_types::gateway::{GATEWAY_CLASSES, is_gateway_secret};
use podium_types::kind::resources;
use podium_types::object::{items, text};
use podium_types::{GroupResource, ObjectKey, object, trash};
use serde_json::Value;

use super::classes::to_settings_key;
use super::system_workload;
use crate::cluster::object_restore::discovery;
use crate::connect::Api;
use crate::connect::api::escaped;

pub(super) const SYSTEM_NAMESPACES: [&str; 3] = ["kube-system", "kube-public", "kube-node-lease"];
pub(super) const RELEASE_NAMESPACE: &str = "meta.helm.sh/release-namespace";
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

#[derive(Default)]
pub(super) struct Contents {
    /// What is imported.
    pub(super) objects: Objects,
    /// The rest of the source, without the values of Secrets that no Ingress could use.
    pub(super) others: Objects,
    /// The API groups of extension servers, whose objects are not read.
    pub(super) aggregated_groups: BTreeSet<String>,
    /// Whether the whole source is being checked.
    pub(super) is_whole: bool,
}

/// Reads all restorable objects, and selects `namespaces` and the `workloads` of `kube-system`. If nothing is named, it
/// selects all namespaces but the system's.
pub(super) fn read(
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
    let mut workload_parts = BTreeSet::new();
    for name in workloads {
        workload_parts.extend(system_workload::select(&objects, name).with_context(|| {
            format!("kube-system has no Deployment, DaemonSet or StatefulSet {name}")
        })?);
    }
    Ok(Contents {
        aggregated_groups: discovery::list_aggregated_groups(api)?,
        ..Contents::select(objects, namespaces, &workload_parts)
    })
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

impl Contents {
    /// Splits the source's objects into those to import and the `others`. The import has the chosen `namespaces`, the
    /// `system_workload_keys`, and the shared objects that these need. If nothing is named, it has all namespaces but
    /// the system's.
    pub(super) fn select(
        mut others: Objects,
        namespaces: &[String],
        system_workload_keys: &BTreeSet<ObjectKey>,
    ) -> Self {
        let is_whole = namespaces.is_empty() && system_workload_keys.is_empty();
        let is_chosen = |name: &str| {
            if is_whole {
                !name.is_empty() && !SYSTEM_NAMESPACES.contains(&name)
            } else {
                namespaces.iter().any(|chosen| chosen == name)
            }
        };
        let is_imported = |key: &ObjectKey, object: &mut Value| {
            // An operator often elects its leader in kube-system.
            let is_system_role = SYSTEM_NAMESPACES.contains(&key.namespace.as_str())
                && [resources::ROLES, resources::ROLE_BINDINGS].contains(&key.resource);
            let is_shared = (key.namespace.is_empty()
                && key.resource != resources::PERSISTENT_VOLUMES)
                || is_system_role;
            let serves_chosen = object::annotation(object, RELEASE_NAMESPACE)
                .is_some_and(is_chosen)
                || items(object, "subjects")
                    .iter()
                    .any(|subject| is_chosen(text(subject, "namespace")))
                || items(object, "webhooks").iter().any(|webhook| {
                    is_chosen(text(&webhook["clientConfig"]["service"], "namespace"))
                });
            is_chosen(&key.namespace)
                || system_workload_keys.contains(key)
                || (key.resource == resources::NAMESPACES && is_chosen(&key.name))
                || (is_shared && serves_chosen)
        };
        let objects = others.extract_if(.., is_imported).collect();
        let mut contents = Self { objects, others, is_whole, ..Self::default() };
        // Follow the references until no further object is added.
        while contents.add_referenced() {}
        for secret in contents
            .others
            .values_mut()
            .filter(|object| object["kind"] == "Secret" && !is_gateway_secret(object))
        {
            secret["data"] = Value::Null;
        }
        contents
    }

    pub(super) fn iter_all(&self) -> impl Iterator<Item = (&ObjectKey, &Value)> + Clone {
        self.objects.iter().chain(&self.others)
    }

    pub(super) fn find(&self, key: &ObjectKey) -> Option<&Value> {
        self.objects.get(key).or(self.others.get(key))
    }

    pub(super) fn has_namespace(&self, name: &str) -> bool {
        self.objects.contains_key(&ObjectKey::of_namespace(name))
    }

    /// Whether an object is a part of a Helm release in a chosen namespace.
    pub(super) fn is_part_of_release(&self, object: &Value) -> bool {
        object::annotation(object, RELEASE_NAMESPACE).is_some_and(|name| self.has_namespace(name))
    }

    /// Imports the objects that the imported ones refer to, and returns whether there were any.
    fn add_referenced(&mut self) -> bool {
        let referenced: BTreeSet<ObjectKey> =
            self.objects.iter().flat_map(|(key, object)| list_references(key, object)).collect();
        // An operator needs the CRDs that its roles name, even those without objects.
        let groups: BTreeSet<&str> = self.objects.values().flat_map(list_granted_groups).collect();
        let is_needed = |(key, object): &(&ObjectKey, &Value)| {
            let definition = self.objects.get(&find_definition(key));
            referenced.contains(key)
                || (key.resource == resources::CUSTOM_RESOURCE_DEFINITIONS
                    && groups.contains(text(&object["spec"], "group")))
                || (key.namespace.is_empty()
                    && definition.is_some_and(|definition| self.is_part_of_release(definition)))
        };
        let needed: BTreeSet<ObjectKey> =
            self.others.iter().filter(is_needed).map(|(key, _)| key.clone()).collect();
        self.objects.extend(self.others.extract_if(.., |key, _| needed.contains(key)));
        !needed.is_empty()
    }
}

/// Returns the API groups that a role names itself.
pub(super) fn list_granted_groups(role: &Value) -> impl Iterator<Item = &str> {
    let rules = if role["aggregationRule"].is_null() { items(role, "rules") } else { &[] };
    rules.iter().flat_map(|rule| items(rule, "apiGroups")).filter_map(Value::as_str)
}

pub(super) fn find_definition(key: &ObjectKey) -> ObjectKey {
    ObjectKey::new(resources::CUSTOM_RESOURCE_DEFINITIONS, "", key.resource.to_string())
}

/// Returns the keys of the CRD, role, PriorityClass and ClusterIssuer that an object may refer to. Where it has no such
/// reference, the key matches no object.
fn list_references(key: &ObjectKey, object: &Value) -> [ObjectKey; 4] {
    let issuer = match text(&object["spec"]["issuerRef"], "kind") {
        "ClusterIssuer" => text(&object["spec"]["issuerRef"], "name"),
        _ => object::annotation(object, "cert-manager.io/cluster-issuer").unwrap_or_default(),
    };
    [
        find_definition(key),
        find_role(object),
        ObjectKey::new(
            resources::PRIORITY_CLASSES,
            "",
            text(&workload::find_template(object)["spec"], "priorityClassName"),
        ),
        ObjectKey::new(GroupResource::new("cert-manager.io", "clusterissuers"), "", issuer),
    ]
}
