//! Reads what the translation needs to know of the cluster.

use std::collections::BTreeMap;

use anyhow::bail;
use podium_compose::{Existing, Settings, UsedSource, names};
use podium_types::version_gate::Version;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::namespace::{Namespace, if_permitted};
use super::objects::{CLAIM, Object, WORKLOADS};
use crate::cluster::objects::{Metadata, Node, PartialObject, Pod, list_machines, list_nodes};
use crate::connect::Api;
use crate::connect::api::decode;

/// The first release whose nodes know the annotations of a stack.
const NODE_VERSION_MIN: &str = "0.5.0";

/// The keys of a Secret or ConfigMap.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DataKeys {
    data: BTreeMap<String, IgnoredAny>,
    binary_data: BTreeMap<String, IgnoredAny>,
}

/// Returns the settings that follow from the cluster's state. `metadata` is the namespace's, and `live` has its objects.
pub(super) fn read(
    namespace: &Namespace<'_>,
    metadata: &Metadata,
    live: &[Object],
) -> anyhow::Result<Settings> {
    let pod_security = metadata.label("pod-security.kubernetes.io/enforce");
    let mut nodes = if_permitted(list_nodes(namespace.api))?.unwrap_or_default();
    nodes.retain(|node| !node.is_witness());
    let mut workloads: Vec<Metadata> = live
        .iter()
        .filter(|object| object.is_one_of(&WORKLOADS))
        .map(|object| object.metadata.clone())
        .collect();
    for kind in WORKLOADS {
        let others: Vec<PartialObject> = namespace.list_in_other_stacks(kind)?;
        workloads.extend(others.into_iter().map(|object| object.metadata));
    }
    Ok(Settings {
        is_restricted: pod_security == Some("restricted"),
        forbids_host_ports: matches!(pod_security, Some("baseline" | "restricted")),
        nodes: nodes
            .into_iter()
            .map(|Node { metadata, .. }| (metadata.name, metadata.labels))
            .collect(),
        used_sources: workloads.iter().flat_map(list_used_sources).collect(),
        existing: Some(summarize(namespace.name, live, &namespace.list_own_pods()?)?),
        ..Settings::default()
    })
}

/// An older node would ignore the annotations, and start a service as the wrong user or with an empty volume.
pub(super) fn check_versions(api: &Api) -> anyhow::Result<()> {
    for machine in if_permitted(list_machines(api))?.unwrap_or_default() {
        let version = &machine.status.version;
        if Version::parse(version)
            .is_some_and(|version| Some(version) < Version::parse(NODE_VERSION_MIN))
        {
            bail!(
                "stacks need Podium {NODE_VERSION_MIN} on every machine, but {} runs {version}; upgrade first",
                machine.name()
            );
        }
    }
    Ok(())
}

/// An invalid annotation counts as empty, because one team's must not block the deployments of all others.
pub(super) fn list_used_sources(workload: &Metadata) -> Vec<(String, UsedSource)> {
    let sources =
        workload.annotation(names::SOURCES).and_then(|text| serde_json::from_str(text).ok());
    let sources: Vec<UsedSource> = sources.unwrap_or_default();
    sources.into_iter().map(|source| (workload.namespace.clone(), source)).collect()
}

/// Extracts what the translation needs to know of a namespace's objects. It takes claims and pod templates in full.
fn summarize(stack: &str, objects: &[Object], pods: &[Pod]) -> anyhow::Result<Existing> {
    let mut existing = Existing::default();
    for object in objects {
        let name = object.name().to_owned();
        match object.kind.as_str() {
            CLAIM => existing.claims.push(serde_json::from_value(object.json.clone())?),
            "Secret" => drop(existing.secrets.insert(name, list_keys(object)?)),
            "ConfigMap" => drop(existing.config_maps.insert(name, list_keys(object)?)),
            kind if WORKLOADS.contains(&kind) && !object.metadata.stack().is_empty() => {
                let template = serde_json::from_value(object.json["spec"]["template"].clone())?;
                let image_node = object.metadata.annotation(names::IMAGE_NODE);
                existing.image_nodes.extend(image_node.map(|node| (name.clone(), node.to_owned())));
                existing.jobs.extend((kind == "Job").then(|| name.clone()));
                existing.templates.insert(name, template);
            }
            _ => {}
        }
    }
    let scheduled = pods.iter().filter(|pod| !pod.spec.node_name.is_empty());
    existing.pod_nodes = scheduled
        .map(|pod| (pod.metadata.service().to_owned(), pod.spec.node_name.clone()))
        .collect();
    let lasting =
        objects.iter().filter(|object| object.kind == CLAIM || object.is_one_of(&WORKLOADS));
    existing.is_from_first_release =
        lasting.filter(|object| object.belongs_to(stack)).any(|Object { metadata, .. }| {
            metadata.annotation(names::OBJECT).is_none()
                || metadata.annotation(names::FIRST_RELEASE).is_some()
        });
    Ok(existing)
}

fn list_keys(object: &Object) -> anyhow::Result<Vec<String>> {
    let DataKeys { data, binary_data } = decode(&object.json)?;
    Ok(data.into_keys().chain(binary_data.into_keys()).collect())
}
