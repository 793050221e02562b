//! Predicts how new pods behave from what nodes have observed of the real pods with the same images: their user and
//! their ports.

use std::collections::BTreeMap;

use podium_api::Status;
use podium_controllers::pod::Pod;
use podium_store::View;
use podium_types::ObjectKey;
use podium_types::kind::resources::PODS;
use podium_types::object::list_at;
use podium_types::problem::LISTENING;
use serde_json::{Value, json};

use crate::report::workload_of;
use crate::simulation::Simulation;

/// Whether a real pod of the namespace shows that an image runs as root by default.
pub(crate) fn is_root_image(real: &View, namespace: &str, image: &str) -> bool {
    let prefix = ObjectKey::prefix(&PODS, Some(namespace));
    let texts = real.range(&prefix).filter_map(|record| str::from_utf8(&record.value).ok());
    let mut pods = texts
        .filter(|text| text.contains(image))
        .filter_map(|text| serde_json::from_str::<Value>(text).ok());
    pods.any(|pod| runs_image_as_root(&pod, image))
}

/// Whether a container of this image runs as root, although neither it nor its pod sets `runAsUser`.
fn runs_image_as_root(pod: &Value, image: &str) -> bool {
    let sets_user = |spec: &Value| !spec["securityContext"]["runAsUser"].is_null();
    if sets_user(&pod["spec"]) {
        return false;
    }
    let statuses = list_at(pod, &["status", "containerStatuses"]);
    let containers = list_at(pod, &["spec", "containers"]).iter();
    containers.filter(|container| container["image"] == image && !sets_user(container)).any(
        |container| {
            statuses.iter().any(|status| {
                status["name"] == container["name"] && status["user"]["linux"]["uid"] == 0
            })
        },
    )
}

/// Gives the new pods of the changed namespaces the address and the ports of the pods that they replace, if the images
/// are the same. Returns whether there was such a pod.
pub(crate) fn inherit_ports(simulation: &mut Simulation<'_>) -> Result<bool, Status> {
    let before = &simulation.snapshot.cache;
    let after = simulation.driver.cache();
    let changed = simulation
        .changed_pods
        .iter()
        .filter(|key| simulation.changed_namespaces.contains(&key.namespace));
    let mut predecessors = BTreeMap::new();
    for key in changed.clone().filter(|key| before.get::<Pod>(key).is_some()) {
        let record = simulation.snapshot.view.get(&key.storage_key());
        let pod: Option<Value> =
            record.and_then(|record| serde_json::from_slice(&record.value).ok());
        if let Some(pod) = pod
            && find_ports_condition(&pod).is_some()
        {
            predecessors.insert(workload_of(before, key), pod);
        }
    }
    let mut has_inherited = false;
    for key in changed.filter(|key| after.get::<Pod>(key).is_some_and(|pod| pod.ready())) {
        let pod = simulation.fork.get(key);
        let Some(predecessor) = predecessors.get(&workload_of(after, key)) else { continue };
        if pod["status"]["podIP"].is_null() && list_images(&pod).eq(list_images(predecessor)) {
            simulation.fork.edit(key, &|pod| copy_observations(predecessor, pod))?;
            has_inherited = true;
        }
    }
    simulation.run_controllers()?;
    Ok(has_inherited)
}

fn find_ports_condition(pod: &Value) -> Option<&Value> {
    list_at(pod, &["status", "conditions"]).iter().find(|condition| condition["type"] == LISTENING)
}

fn list_images(pod: &Value) -> impl Iterator<Item = &Value> {
    list_at(pod, &["spec", "containers"]).iter().map(|container| &container["image"])
}

fn copy_observations(predecessor: &Value, pod: &mut Value) {
    let conditions =
        list_at(pod, &["status", "conditions"]).iter().chain(find_ports_condition(predecessor));
    pod["status"]["conditions"] = json!(conditions.collect::<Vec<_>>());
    for field in ["podIP", "podIPs"] {
        pod["status"][field] = predecessor["status"][field].clone();
    }
}
