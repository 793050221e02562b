//! Selects the namespaces of the source, with the objects that they need.

use std::collections::BTreeSet;

use podium_restore::{Objects, find_role, workload};
use podium_types::gateway::is_gateway_secret;
use podium_types::kind::resources;
use podium_types::object::{items, text};
use podium_types::{GroupResource, ObjectKey, object};
use serde_json::Value;

use crate::system_workload;

pub const SYSTEM_NAMESPACES: [&str; 3] = ["kube-system", "kube-public", "kube-node-lease"];
pub(crate) const RELEASE_NAMESPACE: &str = "meta.helm.sh/release-namespace";

/// A workload of `kube-system` that was named does not exist.
#[derive(Debug, thiserror::Error)]
#[error("kube-system has no Deployment, DaemonSet or StatefulSet {0}")]
pub struct MissingWorkload(String);

#[derive(Default)]
pub struct Contents {
    /// What is imported.
    pub(crate) objects: Objects,
    /// The rest of the source, without the values of Secrets that no Ingress could use.
    pub(crate) others: Objects,
    /// The API groups of extension servers, whose objects are not read.
    pub aggregated_groups: BTreeSet<String>,
    /// Whether the whole source is being checked.
    pub(crate) is_whole: bool,
}

impl Contents {
    /// Selects `namespaces` and the `workloads` of `kube-system` from all objects of the source. If nothing is named, it
    /// selects all namespaces but the system's.
    pub fn select_named(
        objects: Objects,
        namespaces: &[String],
        workloads: &[&str],
    ) -> Result<Self, MissingWorkload> {
        let mut workload_parts = BTreeSet::new();
        for name in workloads {
            let parts = system_workload::select(&objects, name);
            workload_parts.extend(parts.ok_or_else(|| MissingWorkload((*name).to_owned()))?);
        }
        Ok(Self::select(objects, namespaces, &workload_parts))
    }

    /// Splits the source's objects into those to import and the `others`. The import has the chosen `namespaces`, the
    /// `system_workload_keys`, and the shared objects that these need. If nothing is named, it has all namespaces but
    /// the system's.
    pub(crate) fn select(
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

    pub(crate) fn iter_all(&self) -> impl Iterator<Item = (&ObjectKey, &Value)> + Clone {
        self.objects.iter().chain(&self.others)
    }

    pub(crate) fn find(&self, key: &ObjectKey) -> Option<&Value> {
        self.objects.get(key).or(self.others.get(key))
    }

    pub(crate) fn has_namespace(&self, name: &str) -> bool {
        self.objects.contains_key(&ObjectKey::of_namespace(name))
    }

    /// Whether an object is a part of a Helm release in a chosen namespace.
    pub(crate) fn is_part_of_release(&self, object: &Value) -> bool {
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
pub(crate) fn list_granted_groups(role: &Value) -> impl Iterator<Item = &str> {
    let rules = if role["aggregationRule"].is_null() { items(role, "rules") } else { &[] };
    rules.iter().flat_map(|rule| items(rule, "apiGroups")).filter_map(Value::as_str)
}

pub(crate) fn find_definition(key: &ObjectKey) -> ObjectKey {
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
