//! Decides from the cluster's state whether a node could start a pod: its ConfigMaps, Secrets and images must be there,
//! and its user must be allowed.

use std::collections::BTreeSet;
use std::sync::Arc;

use podium_controllers::pod::Pod;
use podium_diagnostics::Reason;
use podium_diagnostics::plan::ImagePull;
use podium_store::View;
use podium_types::config_reference::{
    ConfigKind, ConfigObject, ConfigReference, MissingReference, list_references,
};
use podium_types::k8s::api::core::v1::{self as core, Container, PodSpec};
use podium_types::kind::resources::{CONFIG_MAPS, NODES, PODS, SECRETS};
use podium_types::kinds::core::node::has_image;
use podium_types::{ObjectKey, object};

use crate::findings::Findings;
use crate::fork::Fork;
use crate::predecessors::is_root_image;
use crate::report::workload_of;
use crate::simulation::Simulation;

/// A controller creates this ConfigMap in every namespace.
const ROOT_CA: &str = "kube-root-ca.crt";

/// Returns why the pod's node could not start it, and records in `findings` the images that it would have to pull.
pub(crate) fn find_obstacle(
    fork: &Fork,
    key: &ObjectKey,
    findings: &mut Findings,
) -> Option<(Reason, String)> {
    let view = fork.view();
    let spec = read_spec(&view, key)?;
    if let Some(missing) = find_missing_config(&view, &key.namespace, &spec) {
        return Some((Reason::ConfigMissing, missing));
    }
    let name = spec.node_name.as_deref()?;
    let node = fork.get(&ObjectKey::new(NODES, "", name));
    for container in spec.init_containers.iter().flatten().chain(&spec.containers) {
        let image = container.image.as_deref()?;
        if would_run_as_root(fork, &key.namespace, &spec, container) {
            let message =
                format!("container {} has runAsNonRoot and would run as root", container.name);
            return Some((Reason::StartFailed, message));
        }
        if has_image(&node, image) {
            continue;
        }
        if container.image_pull_policy.as_deref() == Some("Never") {
            let message =
                format!("node {name} lacks the image {image}, and imagePullPolicy is Never");
            return Some((Reason::ImageNotFound, message));
        }
        findings.pulled_images.insert((key.clone(), image.to_owned()));
    }
    None
}

/// Lists the images that the changed workloads need, and that no node has under that name.
pub(crate) fn list_image_pulls(simulation: &Simulation<'_>) -> Vec<ImagePull> {
    let cache = simulation.driver.cache();
    let view = simulation.fork.view();
    let nodes: Vec<_> = cache.list(&NODES).map(|node| simulation.fork.get(&node.key)).collect();
    let mut seen = BTreeSet::new();
    let mut pulls = Vec::new();
    for (pod, image) in &simulation.findings.pulled_images {
        let workload = workload_of(cache, pod);
        let is_new = simulation.changed_objects.contains(&workload)
            && seen.insert((workload.clone(), image))
            && !nodes.iter().any(|node| has_image(node, image));
        if is_new {
            let credentials = read_pull_secrets(&view, pod);
            pulls.push(ImagePull { workload, image: image.clone(), credentials });
        }
    }
    pulls
}

/// Returns the Docker config files in a pod's `imagePullSecrets`. Like a node, it skips a missing Secret.
fn read_pull_secrets(view: &View, pod: &ObjectKey) -> Vec<String> {
    let references = read_spec(view, pod).and_then(|spec| spec.image_pull_secrets);
    let names: BTreeSet<String> =
        references.into_iter().flatten().map(|secret| secret.name).collect();
    let read = |name: String| {
        let record = view.get(&ObjectKey::new(SECRETS, &pod.namespace, &name).storage_key())?;
        let mut data = object::from_stored::<core::Secret>(&record.value).ok()?.data?;
        let file = data.remove(".dockerconfigjson").or_else(|| data.remove(".dockercfg"))?;
        String::from_utf8(file.0).ok()
    };
    names.into_iter().filter_map(read).collect()
}

/// Whether a container with `runAsNonRoot` is known to have the user ID 0.
fn would_run_as_root(fork: &Fork, namespace: &str, spec: &PodSpec, container: &Container) -> bool {
    let pod_context = spec.security_context.as_ref();
    let container_context = container.security_context.as_ref();
    let requires_non_root = container_context
        .and_then(|context| context.run_as_non_root)
        .or_else(|| pod_context?.run_as_non_root);
    if requires_non_root != Some(true) {
        return false;
    }
    let user = container_context
        .and_then(|context| context.run_as_user)
        .or_else(|| pod_context?.run_as_user);
    match user {
        Some(user) => user == 0,
        None => container
            .image
            .as_ref()
            .is_some_and(|image| is_root_image(&fork.origin, namespace, image)),
    }
}

/// Reports the running pods that lose a ConfigMap, Secret or key, which shows only at their next start. The diagnosis
/// finds that for workloads, but not for bare pods, Jobs and operators' pods.
pub(crate) fn check_running_pods(simulation: &mut Simulation<'_>) {
    let cache = simulation.driver.cache();
    let after = simulation.fork.view();
    for namespace in &simulation.changed_namespaces {
        let pods = cache.namespace_objects(namespace).filter(|object| object.key.resource == PODS);
        for pod in pods.filter(|pod| cache.get::<Pod>(&pod.key).is_some_and(|pod| pod.active())) {
            let Some(spec) = read_spec(&simulation.snapshot.view, &pod.key) else { continue };
            let Some(missing) = find_missing_config(&after, namespace, &spec) else { continue };
            let is_replaced = read_spec(&after, &pod.key).as_ref() != Some(&spec);
            let missing_before = find_missing_config(&simulation.snapshot.view, namespace, &spec);
            if !is_replaced && missing_before.as_ref() != Some(&missing) {
                let message = format!("cannot start its pods again: {missing}");
                simulation.findings.block(
                    Reason::ConfigMissing.as_str(),
                    workload_of(cache, &pod.key),
                    message,
                );
            }
        }
    }
}

fn read_spec(view: &View, key: &ObjectKey) -> Option<PodSpec> {
    object::from_stored::<core::Pod>(&view.get(&key.storage_key())?.value).ok()?.spec
}

/// Describes the first required ConfigMap, Secret or key that does not exist.
fn find_missing_config(view: &View, namespace: &str, spec: &PodSpec) -> Option<String> {
    let mut references = list_references(spec);
    references.retain(|reference| reference.name != ROOT_CA);
    references.sort_by_key(|reference| (reference.kind, reference.name));
    let mut by_object =
        references.chunk_by(|left, right| (left.kind, left.name) == (right.kind, right.name));
    let missing = by_object.find_map(|references| {
        let stored = read_config(view, namespace, *references.first()?);
        references.iter().find_map(|reference| reference.resolve(namespace, stored.as_ref()).err())
    })?;
    Some(match missing {
        MissingReference::Object { kind, name } => format!("there is no {} {name}", kind.as_str()),
        MissingReference::VariableKey { kind, name, key, .. }
        | MissingReference::VolumeKey { kind, name, key } => {
            format!("{} {name} has no key {key}", kind.as_str())
        }
    })
}

/// Reads a ConfigMap or Secret. One that cannot be decoded counts as missing, as it does on a node.
pub(crate) fn read_config(
    view: &View,
    namespace: &str,
    reference: ConfigReference<'_>,
) -> Option<ConfigObject> {
    let resource = if reference.kind == ConfigKind::Secret { SECRETS } else { CONFIG_MAPS };
    let stored =
        &view.get(&ObjectKey::new(resource, namespace, reference.name).storage_key())?.value;
    Some(match reference.kind {
        ConfigKind::ConfigMap => {
            ConfigObject::ConfigMap(Arc::new(object::from_stored(stored).ok()?))
        }
        ConfigKind::Secret => ConfigObject::Secret(Arc::new(object::from_stored(stored).ok()?)),
    })
}
