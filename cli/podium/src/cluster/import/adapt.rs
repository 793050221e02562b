//! Removes what belongs to the source cluster's controllers, and adds classes under the names that the objects use.

use std::collections::BTreeSet;

use podium_backup::partial::Objects;
use podium_types::gateway::{CONTROLLER, GATEWAY_CLASSES, GATEWAYS};
use podium_types::kind::resources;
use podium_types::kinds::networking::ingress::class_of;
use podium_types::kinds::podium::allotment::LOCAL_DRIVER;
use podium_types::kinds::podium::replicated_volume::REPLICATED_DRIVER;
use podium_types::{GroupResource, ObjectKey, object};
use serde_json::{Value, json};

use crate::cluster::objects::{list, text};
use crate::connect::Api;

/// Nothing would remove these here.
const FOREIGN_FINALIZERS: [&str; 3] = [
    "service.kubernetes.io/load-balancer-cleanup",
    "svccontroller.k3s.cattle.io/",
    "wrangler.cattle.io/",
];

pub(super) fn apply(objects: &mut Objects, destination: &Api) -> anyhow::Result<()> {
    let selecting = objects.iter().filter(|(key, service)| {
        key.resource == resources::SERVICES && service["spec"]["selector"].is_object()
    });
    let generated: BTreeSet<ObjectKey> = selecting
        .map(|(key, _)| ObjectKey::new(resources::ENDPOINTS, &key.namespace, &key.name))
        .collect();
    objects.retain(|key, _| !generated.contains(key));
    for (key, object) in &mut *objects {
        if let Some(finalizers) =
            object.pointer_mut("/metadata/finalizers").and_then(Value::as_array_mut)
        {
            finalizers.retain(|name| {
                !FOREIGN_FINALIZERS.iter().any(|start| text(name, "").starts_with(start))
            });
        }
        // Its static volume stays behind, so it needs the default class.
        if key.resource == resources::PERSISTENT_VOLUME_CLAIMS
            && object["spec"]["storageClassName"] == ""
        {
            object["spec"]["storageClassName"] = Value::Null;
        }
        object::set_annotation(object, super::volumes::COPIED_DIGEST, None);
    }
    let can_replicate =
        destination.find("/apis/storage.k8s.io/v1/storageclasses/replicated")?.is_some();
    let classes: Vec<_> =
        objects.iter().flat_map(|(key, object)| list_classes(key, object)).collect();
    for key in classes {
        objects.entry(key).or_insert_with_key(|key| build_class(key, can_replicate));
    }
    Ok(())
}

pub(super) fn list_classes(key: &ObjectKey, object: &Value) -> Vec<ObjectKey> {
    let mut classes: Vec<(GroupResource, &str)> = Vec::new();
    if key.resource == resources::INGRESSES {
        classes.extend(class_of(object).map(|name| (resources::INGRESS_CLASSES, name)));
    } else if key.resource == GATEWAYS {
        classes.push((GATEWAY_CLASSES, text(object, "/spec/gatewayClassName")));
    }
    let ephemeral = list(super::source::find_pod_spec(object), "/volumes")
        .iter()
        .map(|volume| &volume["ephemeral"]["volumeClaimTemplate"]);
    let claims = list(object, "/spec/volumeClaimTemplates").iter().chain(ephemeral).chain([object]);
    classes.extend(
        claims.map(|claim| (resources::STORAGE_CLASSES, text(claim, "/spec/storageClassName"))),
    );
    classes
        .into_iter()
        .filter(|(_, name)| !name.is_empty())
        .map(|(resource, name)| ObjectKey::new(resource, "", name))
        .collect()
}

fn build_class(key: &ObjectKey, can_replicate: bool) -> Value {
    let mut class = if key.resource == resources::INGRESS_CLASSES {
        json!({"kind": "IngressClass", "spec": {"controller": CONTROLLER}})
    } else if key.resource == GATEWAY_CLASSES {
        json!({"kind": "GatewayClass", "spec": {"controllerName": CONTROLLER}})
    } else {
        let is_local =
            !can_replicate || ["local", "hostpath"].iter().any(|word| key.name.contains(word));
        let provisioner = if is_local { LOCAL_DRIVER } else { REPLICATED_DRIVER };
        json!({"kind": "StorageClass", "provisioner": provisioner, "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true})
    };
    class["apiVersion"] = json!(format!("{}/v1", key.resource.group));
    class["metadata"] =
        json!({"name": key.name, "uid": format!("import-{}-{}", key.resource.resource, key.name)});
    class
}
