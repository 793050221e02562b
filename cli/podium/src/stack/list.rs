//! `podium stack list` and `podium stack ps`.

use std::collections::BTreeSet;

use podium_client::exit::ExitReason;
use podium_compose::{Condition, names};
use serde::Serialize;
use serde_json::json;

use super::namespace::{Namespace, if_permitted, list_kinds};
use super::objects::{CLAIM, Object, WORKLOADS};
use super::ports;
use super::state::{Phase, ServiceState};
use crate::cluster::objects::{Claim, Pod};
use crate::connect::Api;
use crate::output;

#[derive(Serialize)]
struct StackRow<'a> {
    name: &'a str,
    services: usize,
    ready: usize,
    volumes: usize,
}

/// A pod, or a service that has none.
#[derive(Default, Serialize)]
struct PodRow<'a> {
    service: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pod: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    image: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    machine: Option<&'a str>,
    state: &'a str,
    restarts: u64,
}

#[derive(Serialize)]
struct VolumeRow<'a> {
    claim: &'a str,
    source: &'a str,
    size: &'a str,
    state: &'a str,
}

pub(super) fn not_found(stack: &str) -> anyhow::Error {
    ExitReason::NotFound
        .because(format!("there is no stack {stack}; `podium stack list` shows all"))
}

/// Lists the stacks of all namespaces, or that of the user's own.
pub(super) fn list_stacks(api: &Api) -> anyhow::Result<()> {
    let kinds = [&WORKLOADS[..], &["Pod", CLAIM]].concat();
    let query = format!("?labelSelector={}", names::STACK);
    let mut objects: Vec<Object> = match if_permitted(list_kinds(api, &kinds, None, &query))? {
        Some(objects) => objects,
        None => list_kinds(api, &kinds, Some(api.namespace()), &query)?,
    };
    objects.retain(|object| object.metadata.stack() == object.metadata.namespace);
    let mut stacks = Vec::new();
    for name in objects.iter().map(|object| object.metadata.stack()).collect::<BTreeSet<_>>() {
        let own = objects.iter().filter(|object| object.metadata.stack() == name);
        let pods = own.clone().filter_map(Object::as_pod);
        let workloads = own.clone().filter_map(Object::as_workload);
        let ready = workloads.clone().filter(|workload| {
            ServiceState::new(workload, pods.clone()).phase().meets(Condition::Healthy)
        });
        stacks.push(StackRow {
            name,
            services: workloads.count(),
            ready: ready.count(),
            volumes: own.filter_map(Object::as_claim).count(),
        });
    }
    let row = |StackRow { name, services, ready, volumes }: &StackRow<'_>| {
        [(*name).to_owned(), format!("{ready}/{services}"), volumes.to_string()]
    };
    output::print_result(
        &json!({"stacks": stacks}),
        output::format_rows(["NAME", "SERVICES", "VOLUMES"], stacks.iter().map(row)),
    )
}

pub(super) fn show_stack(api: &Api, name: &str) -> anyhow::Result<()> {
    let namespace = Namespace { api, name };
    let workloads = namespace.list_own_workloads()?;
    let claims: Vec<Claim> = namespace.list_labelled(&[CLAIM])?;
    if workloads.is_empty() && claims.is_empty() {
        return Err(not_found(name));
    }
    let mut pods = namespace.list_own_pods()?;
    // `stack stop` does not wait for the removal of a pod that has exited.
    pods.retain(|pod| !(pod.has_terminated() && pod.metadata.is_terminating()));
    let mut tasks: Vec<PodRow<'_>> = pods.iter().map(describe_pod).collect();
    let idle = workloads
        .iter()
        .filter(|workload| !pods.iter().any(|pod| pod.metadata.service() == workload.name()));
    tasks.extend(idle.map(|workload| PodRow {
        service: workload.name(),
        state: match ServiceState::new(workload, &pods).phase() {
            Phase::Stopped => "Stopped",
            Phase::Completed => "Completed",
            _ => "NoPods",
        },
        ..PodRow::default()
    }));
    let endpoints = ports::list_endpoints(&namespace.list_own_services()?, &pods);
    let volumes: Vec<VolumeRow<'_>> = claims.iter().map(describe_claim).collect();

    let volume_row = |volume: &VolumeRow<'_>| {
        [volume.claim, volume.source, volume.size, volume.state].map(str::to_owned)
    };
    let tables = [
        (
            tasks.is_empty(),
            output::format_rows(
                ["SERVICE", "POD", "IMAGE", "MACHINE", "STATE", "RESTARTS"],
                tasks.iter().map(format_pod),
            ),
        ),
        (endpoints.is_empty(), ports::format_endpoints(&endpoints)),
        (
            volumes.is_empty(),
            output::format_rows(
                ["CLAIM", "SOURCE", "SIZE", "STATE"],
                volumes.iter().map(volume_row),
            ),
        ),
    ];
    let tables: Vec<&str> = tables
        .iter()
        .filter(|(is_empty, _)| !is_empty)
        .map(|(_, table)| table.trim_end())
        .collect();
    output::print_result(
        &json!({"pods": tasks, "ports": endpoints, "volumes": volumes}),
        tables.join("\n\n"),
    )
}

fn format_pod(row: &PodRow<'_>) -> [String; 6] {
    let [pod, image, machine] = [row.pod, row.image, row.machine].map(Option::unwrap_or_default);
    [row.service, pod, image, machine, row.state, &row.restarts.to_string()].map(str::to_owned)
}

fn describe_pod(pod: &Pod) -> PodRow<'_> {
    let status = pod.container_status();
    let reason = status.state.reason();
    let state = match (reason, pod.status.phase.as_str()) {
        _ if pod.metadata.is_terminating() => "Terminating",
        (Some(reason), _) => reason,
        (None, "Running") if status.started != Some(true) => "Starting",
        (None, "Running") if !pod.is_ready() => "Unhealthy",
        (None, phase) => phase,
    };
    PodRow {
        service: pod.metadata.service(),
        pod: Some(pod.name()),
        // The digest would fill the line.
        image: pod.container().image.split('@').next(),
        machine: Some(&pod.spec.node_name),
        state,
        restarts: pod.restarts(),
    }
}

fn describe_claim(claim: &Claim) -> VolumeRow<'_> {
    VolumeRow {
        claim: &claim.metadata.name,
        source: claim.metadata.source(),
        size: claim.size(),
        state: &claim.status.phase,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connect::api::decode;

    #[test]
    fn rows_have_the_fields_of_the_json_output() {
        let pod = json!({"metadata": {"name": "web-1", "labels": {names::SERVICE: "web"}},
            "spec": {"nodeName": "n1", "containers": [{"image": "app"}]},
            "status": {"phase": "Running", "containerStatuses": [{"restartCount": 2, "started": true}]}});
        assert_eq!(
            json!(describe_pod(&decode(&pod).unwrap())),
            json!({"service": "web", "pod": "web-1", "image": "app", "machine": "n1", "state": "Unhealthy", "restarts": 2})
        );
        assert_eq!(
            json!(PodRow { service: "web", state: "NoPods", ..PodRow::default() }),
            json!({"service": "web", "state": "NoPods", "restarts": 0})
        );
        let claim = json!({"metadata": {"name": "data", "annotations": {names::SOURCE: "./data"}},
            "spec": {"resources": {"requests": {"storage": "2Gi"}}}, "status": {"phase": "Bound"}});
        assert_eq!(
            json!(describe_claim(&decode(&claim).unwrap())),
            json!({"claim": "data", "source": "./data", "size": "2Gi", "state": "Bound"})
        );
    }
}
