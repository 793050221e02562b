//! Reads namespaces, and the cluster-scoped objects that they need, by API discovery. A list that fails is an error.

use std::collections::BTreeSet;

use podium_backup::partial::Objects;
use podium_types::kind::resources;
use podium_types::{GroupResource, ObjectKey, object, trash};
use serde_json::{Value, json};

use crate::cluster::objects::{list, text};
use crate::connect::Api;
use crate::connect::api::escaped;

pub(super) const SYSTEM_NAMESPACES: [&str; 3] = ["kube-system", "kube-public", "kube-node-lease"];

pub(super) struct Contents {
    pub(super) objects: Objects,
    /// The API groups of extension servers, whose objects are not read.
    pub(super) aggregated_groups: BTreeSet<String>,
}

/// Reads all namespaces if `namespaces` is empty.
pub(super) fn read(api: &Api, namespaces: &[String]) -> anyhow::Result<Contents> {
    let services = api.items("/apis/apiregistration.k8s.io/v1/apiservices")?;
    let aggregated = services.iter().filter(|service| service["spec"]["service"].is_object());
    let mut contents = Contents {
        objects: Objects::new(),
        aggregated_groups: aggregated
            .map(|service| text(service, "/spec/group").to_owned())
            .collect(),
    };
    let mut scopes: Vec<String> =
        namespaces.iter().map(|name| format!("/namespaces/{}", escaped(name))).collect();
    for scope in &scopes {
        api.read(&format!("/api/v1{scope}"))?;
    }
    scopes.extend(namespaces.is_empty().then(String::new));

    let (mut seen, mut cluster_scoped) = (BTreeSet::new(), Objects::new());
    for (group, api_version) in list_versions(api)?.into_iter().filter(|(group, _)| {
        !contents.aggregated_groups.contains(group) && group != "events.k8s.io"
    }) {
        let base = format!("/{}/{api_version}", if group.is_empty() { "api" } else { "apis" });
        for entry in list(&api.read(&base)?, "/resources") {
            let resource = GroupResource::named(&group, text(entry, "/name"));
            let is_stored =
                ["list", "create"].iter().all(|verb| list(entry, "/verbs").contains(&json!(verb)));
            if !is_stored
                || !trash::is_restorable(&resource, &Value::Null)
                || !seen.insert(resource.clone())
            {
                continue;
            }
            let (scopes, objects) = if entry["namespaced"] == true {
                (scopes.clone(), &mut contents.objects)
            } else {
                (vec![String::new()], &mut cluster_scoped)
            };
            for scope in scopes {
                for mut item in api
                    .items(&format!("{base}{scope}/{}", resource.resource))?
                    .into_iter()
                    .filter(Value::is_object)
                {
                    (item["apiVersion"], item["kind"]) =
                        (json!(api_version), entry["kind"].clone());
                    objects.extend(
                        trash::is_restorable(&resource, &item)
                            .then(|| (object::key_of(resource.clone(), &item), item)),
                    );
                }
            }
        }
    }
    add_needed(&mut contents.objects, cluster_scoped, namespaces);
    Ok(contents)
}

/// Returns each group with each of its API versions, the preferred one first.
fn list_versions(api: &Api) -> anyhow::Result<Vec<(String, String)>> {
    let mut all = vec![(String::new(), "v1".to_owned())];
    for group in list(&api.read("/apis")?, "/groups") {
        let mut versions = list(group, "/versions").to_vec();
        versions.sort_by_key(|version| *version != group["preferredVersion"]);
        all.extend(versions.iter().map(|version| {
            (text(group, "/name").to_owned(), text(version, "/groupVersion").to_owned())
        }));
    }
    Ok(all)
}

fn add_needed(objects: &mut Objects, mut cluster_scoped: Objects, namespaces: &[String]) {
    let is_chosen = |name: &str| namespaces.iter().any(|chosen| chosen == name);
    let belongs = |key: &ObjectKey, object: &mut Value| {
        let subjects = list(object, "/subjects");
        (key.resource == resources::NAMESPACES && is_chosen(&key.name))
            || object::annotation(object, "meta.helm.sh/release-namespace").is_some_and(is_chosen)
            || (key.resource == resources::CLUSTER_ROLE_BINDINGS
                && subjects.iter().any(|subject| is_chosen(text(subject, "/namespace"))))
            || list(object, "/webhooks")
                .iter()
                .any(|webhook| is_chosen(text(webhook, "/clientConfig/service/namespace")))
    };
    objects.extend(cluster_scoped.extract_if(.., belongs));
    loop {
        let referenced: BTreeSet<ObjectKey> =
            objects.iter().flat_map(|(key, object)| list_references(key, object)).collect();
        // An operator needs the CRDs that its roles name, even those without objects.
        let roles = objects.values().filter(|role| role["aggregationRule"].is_null());
        let groups: BTreeSet<String> = roles
            .flat_map(|role| list(role, "/rules"))
            .flat_map(|rule| list(rule, "/apiGroups"))
            .filter_map(|group| Some(group.as_str()?.to_owned()))
            .collect();
        let count = objects.len();
        objects.extend(cluster_scoped.extract_if(.., |key, object| {
            referenced.contains(key)
                || (key.resource == resources::CUSTOM_RESOURCE_DEFINITIONS
                    && groups.contains(text(object, "/spec/group")))
        }));
        if objects.len() == count {
            return;
        }
    }
}

fn list_references(key: &ObjectKey, object: &Value) -> [ObjectKey; 4] {
    let role =
        if object["roleRef"]["kind"] == "ClusterRole" { text(object, "/roleRef/name") } else { "" };
    [
        (resources::CUSTOM_RESOURCE_DEFINITIONS, key.resource.to_string().as_str()),
        (resources::CLUSTER_ROLES, role),
        (resources::PRIORITY_CLASSES, text(find_pod_spec(object), "/priorityClassName")),
        (
            GroupResource::new("cert-manager.io", "clusterissuers"),
            object::annotation(object, "cert-manager.io/cluster-issuer").unwrap_or_default(),
        ),
    ]
    .map(|(resource, name)| ObjectKey::new(resource, "", name))
}

/// Returns null for an object that runs no pods.
pub(super) fn find_pod_spec(object: &Value) -> &Value {
    let specs = ["/spec", "/spec/template/spec", "/spec/jobTemplate/spec/template/spec"]
        .map(|pointer| object.pointer(pointer));
    specs.into_iter().flatten().find(|spec| spec["containers"].is_array()).unwrap_or(&Value::Null)
}
