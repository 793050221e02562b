//! Selects one workload of `kube-system` with the objects that it needs, such as the Traefik of k3s. Does no I/O.

use std::collections::BTreeSet;

use podium_restore::{Objects, find_role, workload};
use podium_types::kind::resources;
use podium_types::namespace::SYSTEM;
use podium_types::object::{items, text};
use podium_types::{LabelSelector, ObjectKey, object};
use serde_json::Value;

use crate::controller::Controller;
use crate::source::{RELEASE_NAMESPACE, find_definition, list_granted_groups};

const RELEASE_NAME: &str = "meta.helm.sh/release-name";

/// Returns the keys of the workload `name` in `kube-system` and of the objects that it needs, or `None` if the source
/// has no such workload.
pub(crate) fn select(objects: &Objects, name: &str) -> Option<BTreeSet<ObjectKey>> {
    let kinds = [resources::DEPLOYMENTS, resources::DAEMON_SETS, resources::STATEFUL_SETS];
    let (key, owner) = kinds
        .into_iter()
        .find_map(|resource| objects.get_key_value(&ObjectKey::new(resource, SYSTEM, name)))?;
    let mut selected = workload::list_inputs(owner);
    selected.insert(key.clone());
    selected.extend(Controller::read((key, owner)).iter().flat_map(Controller::list_references));
    let system_and_cluster_objects =
        || objects.iter().filter(|(key, _)| ["", SYSTEM].contains(&key.namespace.as_str()));
    selected.extend(
        system_and_cluster_objects()
            .filter(|(key, object)| is_part_of(owner, key, object))
            .map(|(key, _)| key.clone()),
    );

    // Add the custom objects that its roles let it read, and the Secrets that those name.
    let roles = selected.iter().filter_map(|key| objects.get(&find_role(objects.get(key)?)));
    let granted_groups: BTreeSet<&str> = roles.flat_map(list_granted_groups).collect();
    let is_granted_custom_object = |key: &ObjectKey| {
        key.namespace == SYSTEM
            && granted_groups.contains(&*key.resource.group)
            && objects.contains_key(&find_definition(key))
    };
    for (key, custom) in
        system_and_cluster_objects().filter(|(key, _)| is_granted_custom_object(key))
    {
        selected.insert(key.clone());
        let spec = custom["spec"].to_string();
        let is_secret_in_spec = |key: &&ObjectKey| {
            key.resource == resources::SECRETS && spec.contains(&format!("\"{}\"", key.name))
        };
        selected.extend(
            system_and_cluster_objects().map(|(key, _)| key).filter(is_secret_in_spec).cloned(),
        );
    }
    selected.retain(|key| ["", SYSTEM].contains(&key.namespace.as_str()));
    Some(selected)
}

/// Whether an object is in the Helm release of the workload `owner`, is used by it, selects it, or binds its account.
fn is_part_of(owner: &Value, key: &ObjectKey, object: &Value) -> bool {
    let template = workload::find_template(owner);
    // Other pods share the default account.
    let account = template["spec"]["serviceAccountName"].as_str().filter(|name| *name != "default");
    let is_account = |subject: &Value| {
        subject["name"].as_str() == account
            && subject["namespace"].as_str().unwrap_or(&key.namespace) == SYSTEM
    };
    let release = if text(object, "type") == "helm.sh/release.v1" {
        object::label(object, "name")
    } else if object::annotation(object, RELEASE_NAMESPACE) == Some(SYSTEM) {
        object::annotation(object, RELEASE_NAME)
    } else {
        None
    };
    let selects_pods = || {
        LabelSelector::from_object(&object["spec"]["podSelector"])
            .is_ok_and(|selector| selector.matches(template))
    };
    (release.is_some() && release == object::annotation(owner, RELEASE_NAME))
        || workload::uses(owner, key)
        || items(object, "subjects").iter().any(is_account)
        || (key.resource == resources::SERVICE_ACCOUNTS && Some(key.name.as_str()) == account)
        || (key.resource == resources::SERVICES && workload::is_selected_by(owner, object))
        || (key.resource == resources::NETWORK_POLICIES && selects_pods())
}
