//! Removes what belongs to the source cluster's controllers and users, and adds StorageClasses under the names that the
//! objects use. Does no I/O.

use std::collections::BTreeSet;

use podium_restore::{Mark, Objects, Origin, find_role, is_default_role, workload};
use podium_types::kind::resources;
use podium_types::kinds::podium::allotment::LOCAL_DRIVER;
use podium_types::kinds::podium::replicated_volume::REPLICATED_DRIVER;
use podium_types::object::{items, text};
use podium_types::storage::BOUND_BY_CONTROLLER;
use podium_types::{ObjectKey, object};
use podium_views::{Reference, decode};
use serde_json::{Value, json};

use crate::findings::{Findings, Verdict, describe_undecodable};
use crate::source::Contents;

/// Parts of the finalizers that nothing would remove here.
const FOREIGN_FINALIZERS: [&str; 4] =
    ["service.kubernetes.io/load-balancer-cleanup", ".cattle.io/", ".k8s.aws/", "gke.io/"];

/// Adapts the selected objects to the destination, and records each change as a finding.
pub(crate) fn apply(contents: &mut Contents, existing: &Objects, findings: &mut Findings) {
    remove_generated_endpoints(contents);
    remove_dangling_bindings(contents, existing, findings);
    let was_imported = |(_, object): &(&ObjectKey, &Value)| {
        Mark::read(object).is_some_and(|mark| matches!(mark.origin, Origin::Import { .. }))
    };
    let imported = contents.objects.iter().chain(existing.iter().filter(was_imported));
    let namespaces: BTreeSet<String> = imported
        .filter(|(key, _)| key.resource == resources::NAMESPACES)
        .map(|(key, _)| key.name.clone())
        .collect();
    let accounts: BTreeSet<ObjectKey> = contents
        .objects
        .keys()
        .filter(|key| key.resource == resources::SERVICE_ACCOUNTS)
        .cloned()
        .collect();
    for (key, object) in &mut contents.objects {
        let mut changes = remove_finalizers(object);
        if [resources::ROLE_BINDINGS, resources::CLUSTER_ROLE_BINDINGS].contains(&key.resource) {
            changes.extend(remove_subjects(object, &namespaces, &accounts));
        } else if key.resource == resources::CLUSTER_ROLES
            && existing.get(key).is_none_or(|role| Mark::read(role).is_some())
        {
            changes.extend(remove_aggregation(object));
        } else if key.resource == resources::PERSISTENT_VOLUME_CLAIMS {
            changes.extend(describe_static_claim(object, existing));
        }
        for change in changes {
            findings.add(Verdict::Changed, key, change);
        }
    }
    let classes: BTreeSet<ObjectKey> =
        contents.objects.values().flat_map(list_storage_classes).collect();
    for key in classes {
        add_storage_class(contents, key, existing, findings);
    }
}

/// The destination generates the Endpoints of each Service that has a selector.
fn remove_generated_endpoints(contents: &mut Contents) {
    let services = contents.objects.iter().filter(|(key, service)| {
        key.resource == resources::SERVICES && service["spec"]["selector"].is_object()
    });
    let generated: BTreeSet<ObjectKey> = services
        .map(|(key, _)| ObjectKey::new(resources::ENDPOINTS, &key.namespace, &key.name))
        .collect();
    contents.objects.retain(|key, _| !generated.contains(key));
}

/// Leaves out the bindings whose role exists only in the destination. In the source, they grant nothing.
fn remove_dangling_bindings(contents: &mut Contents, existing: &Objects, findings: &mut Findings) {
    let would_grant = |(_, binding): &(&ObjectKey, &Value)| {
        let role = find_role(binding);
        contents.find(&role).is_none()
            && existing.get(&role).is_some_and(|role| !is_default_role(role))
    };
    let dangling: Vec<ObjectKey> =
        contents.objects.iter().filter(would_grant).map(|(key, _)| key.clone()).collect();
    for key in dangling {
        contents.objects.remove(&key);
        findings.add(
            Verdict::NotCopied,
            &key,
            "its role exists only here, so it would grant more than in the source",
        );
    }
}

fn remove_finalizers(object: &mut Value) -> Vec<String> {
    let Some(finalizers) = object.pointer_mut("/metadata/finalizers").and_then(Value::as_array_mut)
    else {
        return Vec::new();
    };
    let removed = finalizers.extract_if(.., |name| {
        FOREIGN_FINALIZERS.iter().any(|part| name.as_str().unwrap_or_default().contains(part))
    });
    removed
        .map(|name| format!("it loses the finalizer {}", name.as_str().unwrap_or_default()))
        .collect()
}

/// Removes the subjects that are not imported, because the same name may be another identity here. Also removes those
/// that cannot be decoded. Describes each removal.
fn remove_subjects(
    binding: &mut Value,
    namespaces: &BTreeSet<String>,
    accounts: &BTreeSet<ObjectKey>,
) -> Vec<String> {
    let own_namespace = object::namespace(binding).to_owned();
    let is_imported = |Reference { kind, name, namespace }: &Reference| {
        let namespace = match kind.as_str() {
            "ServiceAccount" => namespace.as_deref().or(Some(&own_namespace)),
            "Group" => name.strip_prefix("system:serviceaccounts:"),
            _ => {
                name.strip_prefix("system:serviceaccount:").and_then(|rest| rest.split(':').next())
            }
        };
        namespace.is_some_and(|scope| {
            namespaces.contains(scope)
                || accounts.contains(&ObjectKey::new(resources::SERVICE_ACCOUNTS, scope, name))
        })
    };
    let Some(subjects) = binding.get_mut("subjects").and_then(Value::as_array_mut) else {
        return Vec::new();
    };
    let mut removed = Vec::new();
    subjects.retain(|subject| {
        let description = match decode(subject) {
            Ok(subject) if is_imported(&subject) => return true,
            Ok(Reference { kind, name, namespace }) => {
                let scope = namespace.map(|namespace| format!("{namespace}/")).unwrap_or_default();
                format!("the {kind} {scope}{name}, which is not imported")
            }
            Err(error) => describe_undecodable(&format!("the subject {subject}"), &error),
        };
        removed.push(format!("it grants nothing to {description}"));
        false
    });
    removed
}

fn remove_aggregation(role: &mut Value) -> Vec<String> {
    let labels = ["admin", "edit", "view"]
        .map(|name| format!("rbac.authorization.k8s.io/aggregate-to-{name}"));
    let mut changes = Vec::new();
    for label in labels {
        if object::label(role, &label).is_some() {
            object::set_label(role, &label, None);
            changes.push(format!("it loses the label {label}, which would extend the permissions of this cluster's users"));
        }
    }
    changes
}

fn describe_static_claim(claim: &Value, existing: &Objects) -> Option<String> {
    let volume = claim["spec"]["volumeName"].as_str()?;
    let is_static = claim["spec"]["storageClassName"] == ""
        || (object::annotation(claim, BOUND_BY_CONTROLLER).is_none()
            && Mark::read(claim).is_none());
    (is_static && !existing.contains_key(&ObjectKey::new(resources::PERSISTENT_VOLUMES, "", volume)))
        .then(|| format!("it gets a new volume, and its old manifest no longer applies; to avoid that, first create the PersistentVolume {volume}"))
}

fn list_storage_classes(object: &Value) -> Vec<ObjectKey> {
    let ephemeral = items(&workload::find_template(object)["spec"], "volumes")
        .iter()
        .map(|volume| &volume["ephemeral"]["volumeClaimTemplate"]);
    let claims =
        items(&object["spec"], "volumeClaimTemplates").iter().chain(ephemeral).chain([object]);
    let names = claims
        .map(|claim| text(&claim["spec"], "storageClassName"))
        .filter(|name| !name.is_empty());
    names.map(|name| ObjectKey::new(resources::STORAGE_CLASSES, "", name)).collect()
}

/// Adds a built-in StorageClass under a name that the objects use, unless it exists or is imported.
fn add_storage_class(
    contents: &mut Contents,
    key: ObjectKey,
    existing: &Objects,
    findings: &mut Findings,
) {
    let original = contents.others.get(&key).unwrap_or(&Value::Null);
    let policy = original["reclaimPolicy"].as_str().unwrap_or("Delete");
    if let Some(class) = existing.get(&key) {
        if policy == "Retain" && class["reclaimPolicy"] != policy {
            findings.add(
                Verdict::Changed,
                &key,
                "it exists without the reclaim policy Retain, which only the copied volumes keep",
            );
        }
        return;
    }
    if contents.objects.contains_key(&key) {
        return;
    }
    findings.add(Verdict::Replaced, &key, "by built-in volumes, which enforce the requested size");
    let can_replicate =
        existing.contains_key(&ObjectKey::new(resources::STORAGE_CLASSES, "", "replicated"));
    let is_local =
        !can_replicate || ["local", "hostpath"].iter().any(|word| key.name.contains(word));
    let provisioner = if is_local { LOCAL_DRIVER } else { REPLICATED_DRIVER };
    let mut class = json!({"kind": "StorageClass", "provisioner": provisioner, "reclaimPolicy": policy, "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true});
    class["apiVersion"] = json!(format!("{}/v1", key.resource.group));
    class["metadata"] =
        json!({"name": key.name, "uid": format!("import-{}-{}", key.resource.resource, key.name)});
    contents.objects.insert(key, class);
}
