//! Decoding of a [`Pod`] from stored JSON, without building the full API type.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use jiff::Timestamp;
use podium_pod_lifecycle::resources::{ContainerRole, PodRequests, Resources, host_port, reserved};
use podium_types::canonical::pick;
use podium_types::k8s::api::core::v1::ContainerPort;
use podium_types::k8s::apimachinery::pkg::api::resource::Quantity;
use podium_types::kinds::core::pod::{INFEASIBLE, RESIZE_PENDING};
use podium_types::{ObjectKey, storage};
use serde::Deserialize;
use serde::de::{Error as _, IgnoredAny};

use super::spec::{
    ClaimUse, EphemeralClaim, LongRunningContainer, Port, RawJson, ResourceClaimUse, Spec,
};
use super::{Exit, Network, Phase, Pod, PodClass, PodHistory, Unschedulable};
use crate::cache::Interner;
use crate::object::{Metadata, StoredMetadata};
use crate::scheduler;
use crate::selector::Labels;

impl Pod {
    /// Decodes a pod, and shares its repeated parts with other pods through `shared`. Fails if the JSON is not a
    /// well-formed Pod.
    pub(crate) fn decode(
        key: &Arc<ObjectKey>,
        revision: u64,
        stored: &Bytes,
        shared: &mut Interner,
    ) -> Result<Self, serde_json::Error> {
        let json = str::from_utf8(stored).map_err(serde_json::Error::custom)?;
        let decoded: StoredPod = serde_json::from_str(json)?;
        let [spec_text, status_text] =
            pick(json, ["spec", "status"]).map(Option::unwrap_or_default);
        let mut spec = decoded.spec.unwrap_or_default();
        let status = decoded.status.unwrap_or_default();
        add_generated_claims(&mut spec, &status);
        let record = read_history(&decoded.metadata, &status);
        let metadata = Arc::new(Metadata::new(decoded.metadata, shared));
        let controller = metadata.controller().map(|owner| Arc::clone(&owner.uid));
        let pod_class = PodClass {
            namespace: shared.names.intern(key.namespace.as_str().into()),
            controller: controller.unwrap_or_default(),
            labels: Arc::clone(&metadata.labels),
        };
        let conditions = pick(status_text, ["conditions"])[0];
        let parsed_conditions: Vec<Condition<'_>> =
            serde_json::from_str(conditions.unwrap_or("[]"))?;
        let is_resize_infeasible = parsed_conditions.iter().any(|condition| {
            condition.kind == RESIZE_PENDING && condition.reason.as_deref() == Some(INFEASIBLE)
        });
        let needs = spec.needs(&status, is_resize_infeasible);
        let (ready_since, refusal) = read_conditions(parsed_conditions, metadata.created);
        Ok(Self {
            key: Arc::clone(key),
            revision,
            pod_class: shared.pod_classes.intern(Arc::new(pod_class)),
            spec: shared.specs.intern(Arc::new(spec.read(
                spec_text,
                needs,
                (&key.name, &metadata.uid),
            )?)),
            node: shared.names.intern(spec.node_name.unwrap_or_default().into()),
            phase: phase(status.phase.as_deref().unwrap_or_default()),
            ready_since,
            scheduling_failure: refusal.map(|refusal| {
                Arc::new(Unschedulable { nominated: status.nominated_node_name, ..refusal })
            }),
            history: record,
            network: Network {
                addresses: addresses(status.pod_ip, status.pod_ips),
                hostname: spec.hostname,
                subdomain: spec.subdomain,
            },
            conditions: stored.slice_ref(conditions.unwrap_or_default().as_bytes()),
            metadata,
        })
    }
}

impl Spec {
    /// Decodes the spec of a pod template.
    pub(crate) fn of_template(template: &serde_json::Value) -> Option<Self> {
        let text = template["spec"].to_string();
        let spec: StoredSpec = serde_json::from_str(&text).ok()?;
        spec.read(&text, spec.needs(&StoredStatus::default(), false), ("", &Arc::default())).ok()
    }
}

/// Fills in the names of the ResourceClaims that were generated from templates, which only the status has.
fn add_generated_claims(spec: &mut StoredSpec, status: &StoredStatus) {
    for entry in spec.resource_claims.iter_mut().flatten().filter(|entry| entry.claim.is_none()) {
        let mut statuses = status.resource_claim_statuses.iter().flatten();
        entry.claim = statuses
            .find(|generated| generated.name == entry.name)
            .and_then(|generated| generated.claim.clone());
    }
}

/// Reads a pod's restarts and deletion cost, and once it has finished, its containers' exits.
fn read_history(metadata: &StoredMetadata, status: &StoredStatus) -> PodHistory {
    let containers =
        || status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    let finished = phase(status.phase.as_deref().unwrap_or_default()) >= Phase::Succeeded;
    PodHistory {
        cost: metadata.deletion_cost().unwrap_or_default(),
        restarts: containers().map(|container| i64::from(container.restart_count)).sum(),
        restarted_at: containers()
            .filter(|container| container.restart_count > 0)
            .filter_map(|container| container.state.running.as_ref()?.started_at)
            .max(),
        failures_before: metadata.index_failures().unwrap_or_default(),
        exits: if finished {
            containers().filter_map(ContainerStatus::to_exit).collect()
        } else {
            Default::default()
        },
    }
}

/// The name and the uid of a pod.
type PodId<'a> = (&'a str, &'a Arc<str>);

/// Extracts the pod's PVCs. Most pods have volumes but no PVCs, so a substring check skips the parsing.
fn claims(volumes: &str, (pod, uid): PodId<'_>) -> Result<Vec<ClaimUse>, serde_json::Error> {
    if !volumes.contains("\"persistentVolumeClaim\"") && !volumes.contains("\"ephemeral\"") {
        return Ok(Vec::new());
    }
    let volumes: Vec<serde_json::Value> = serde_json::from_str(volumes)?;
    let claim = |volume: &serde_json::Value| {
        let template = volume["ephemeral"].get("volumeClaimTemplate");
        let made = template.map(|template| EphemeralClaim {
            pod_uid: Arc::clone(uid),
            template: template.to_string(),
        });
        Some(ClaimUse { name: storage::claim_name(pod, volume)?, ephemeral: made })
    };
    let mut claims: Vec<ClaimUse> = volumes.iter().filter_map(claim).collect();
    // Of two entries with the same name, keep the ephemeral one.
    claims.sort_by(|first, second| second.cmp(first));
    claims.dedup_by(|later, first| later.name == first.name);
    Ok(claims)
}

fn phase(text: &str) -> Phase {
    match text {
        "" | "Pending" => Phase::Pending,
        "Unknown" => Phase::Unknown,
        "Succeeded" => Phase::Succeeded,
        "Failed" => Phase::Failed,
        _ => Phase::Running,
    }
}

/// Returns since when the pod is ready, and any scheduling failure. Readiness without a transition time counts from
/// `created`.
fn read_conditions(
    conditions: Vec<Condition<'_>>,
    created: Timestamp,
) -> (Option<Timestamp>, Option<Unschedulable>) {
    let mut ready = None;
    let mut refusal = None;
    for condition in conditions {
        match (&*condition.kind, &*condition.status) {
            ("Ready", "True") => ready = Some(condition.last_transition_time.unwrap_or(created)),
            ("PodScheduled", "False") => {
                let reason = condition.reason.unwrap_or_default();
                let message = condition.message.unwrap_or_default();
                refusal = Some(Unschedulable { reason, message, nominated: None });
            }
            _ => {}
        }
    }
    (ready, refusal)
}

fn addresses(pod_ip: Option<String>, pod_ips: Option<Vec<PodIp>>) -> Vec<String> {
    let pod_ips: Vec<String> = pod_ips.into_iter().flatten().map(|address| address.ip).collect();
    if pod_ips.is_empty() { pod_ip.into_iter().collect() } else { pod_ips }
}

/// The decoded subset of a stored Pod.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredPod {
    #[serde(default)]
    metadata: StoredMetadata,
    spec: Option<StoredSpec>,
    status: Option<StoredStatus>,
}

#[derive(Deserialize)]
enum RestartPolicy {
    Never,
    #[serde(other)]
    Other,
}

/// The decoded subset of `PodSpec`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct StoredSpec {
    node_name: Option<String>,
    hostname: Option<String>,
    subdomain: Option<String>,
    priority: Option<i32>,
    preemption_policy: Option<String>,
    scheduler_name: Option<String>,
    scheduling_gates: Option<Vec<IgnoredAny>>,
    host_network: Option<bool>,
    restart_policy: Option<RestartPolicy>,
    containers: Option<Vec<Container>>,
    init_containers: Option<Vec<Container>>,
    resources: Option<Requirements>,
    overhead: Option<BTreeMap<String, Quantity>>,
    node_selector: Option<Labels>,
    resource_claims: Option<Vec<ResourceClaimUse>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Container {
    name: Option<String>,
    image: Option<String>,
    ports: Option<Vec<ContainerPort>>,
    resources: Option<Requirements>,
    restart_policy: Option<String>,
}

#[derive(Deserialize)]
struct Requirements {
    requests: Option<BTreeMap<String, Quantity>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct StoredStatus {
    phase: Option<String>,
    resource_claim_statuses: Option<Vec<ResourceClaimUse>>,
    nominated_node_name: Option<String>,
    #[serde(rename = "podIP")]
    pod_ip: Option<String>,
    #[serde(rename = "podIPs")]
    pod_ips: Option<Vec<PodIp>>,
    init_container_statuses: Option<Vec<ContainerStatus>>,
    container_statuses: Option<Vec<ContainerStatus>>,
}

#[derive(Deserialize)]
struct PodIp {
    ip: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ContainerStatus {
    name: String,
    restart_count: i32,
    state: ContainerState,
    resources: Option<Requirements>,
    allocated_resources: Option<BTreeMap<String, Quantity>>,
}

#[derive(Default, Deserialize)]
struct ContainerState {
    running: Option<Running>,
    terminated: Option<Terminated>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Running {
    started_at: Option<Timestamp>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Terminated {
    exit_code: i32,
    finished_at: Option<Timestamp>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Condition<'a> {
    #[serde(rename = "type", borrow)]
    kind: Cow<'a, str>,
    #[serde(borrow)]
    status: Cow<'a, str>,
    reason: Option<String>,
    message: Option<String>,
    last_transition_time: Option<Timestamp>,
}

impl StoredSpec {
    /// Builds the cached spec. `text` is the JSON that `self` was decoded from.
    fn read(
        &self,
        text: &str,
        needs: PodRequests,
        pod: PodId<'_>,
    ) -> Result<Spec, serde_json::Error> {
        let [affinity, tolerations, spread, volumes] =
            pick(text, ["affinity", "tolerations", "topologySpreadConstraints", "volumes"]);
        let scheduler = self.scheduler_name.as_deref().filter(|name| *name != scheduler::NAME);
        Ok(Spec {
            priority: self.priority.unwrap_or_default(),
            preempts: self.preemption_policy.as_deref() != Some("Never"),
            scheduler: scheduler.unwrap_or_default().to_owned(),
            gated: self.scheduling_gates.as_ref().is_some_and(|gates| !gates.is_empty()),
            is_never_restarted: matches!(self.restart_policy, Some(RestartPolicy::Never)),
            resources: needs,
            node_selector: self.node_selector.clone().unwrap_or_default(),
            affinity: RawJson::read(affinity)?,
            tolerations: RawJson::read(tolerations)?,
            spread: RawJson::read(spread)?,
            ports: self.ports(),
            containers: self.long_running_containers().map(Container::to_long_running).collect(),
            claims: claims(volumes.unwrap_or_default(), pod)?,
            resource_claims: self.resource_claims.clone().unwrap_or_default(),
        })
    }

    /// Computes the resources and host ports that the pod takes on its node, allowing for a pending in-place resize.
    fn needs(&self, status: &StoredStatus, is_resize_infeasible: bool) -> PodRequests {
        let init = self.init_containers.iter().flatten().enumerate().map(|(index, container)| {
            let role =
                if container.is_sidecar() { ContainerRole::Sidecar } else { ContainerRole::Init };
            (
                role,
                container.effective_requests(
                    status_at(status.init_container_statuses.as_deref(), index),
                    is_resize_infeasible,
                ),
            )
        });
        let main = self.containers.iter().flatten().enumerate();
        let main = main.map(|(index, container)| {
            (
                ContainerRole::Main,
                container.effective_requests(
                    status_at(status.container_statuses.as_deref(), index),
                    is_resize_infeasible,
                ),
            )
        });
        let overhead = self.overhead.as_ref().map(Resources::from).unwrap_or_default();
        let requests = reserved(init.chain(main), &requests(self.resources.as_ref()), &overhead);
        let uses_host_network = self.host_network == Some(true);
        let containers = self.init_containers.iter().chain(&self.containers).flatten();
        let host_ports = containers
            .flat_map(Container::ports)
            .filter_map(|port| host_port(port, uses_host_network));
        PodRequests { requests, host_ports: host_ports.collect() }
    }

    /// The regular containers, followed by the sidecar containers.
    fn long_running_containers(&self) -> impl Iterator<Item = &Container> {
        let sidecars =
            self.init_containers.iter().flatten().filter(|container| container.is_sidecar());
        self.containers.iter().flatten().chain(sidecars)
    }

    /// The named ports of the pod's containers.
    fn ports(&self) -> Vec<Port> {
        let ports = self.long_running_containers().flat_map(Container::ports);
        let named = ports.filter_map(|port| {
            let protocol = port.protocol.clone().filter(|protocol| !protocol.is_empty());
            Some(Port {
                name: port.name.clone()?,
                protocol: protocol.unwrap_or_else(|| "TCP".to_owned()),
                number: port.container_port,
            })
        });
        named.collect()
    }
}

impl ContainerStatus {
    fn to_exit(&self) -> Option<Exit> {
        let terminated = self.state.terminated.as_ref()?;
        Some(Exit {
            container: self.name.clone(),
            code: terminated.exit_code,
            at: terminated.finished_at,
        })
    }
}

impl Container {
    fn to_long_running(&self) -> LongRunningContainer {
        let [name, image] =
            [&self.name, &self.image].map(|field| field.clone().unwrap_or_default());
        LongRunningContainer { name, image, requests: self.requests() }
    }

    /// During an in-place resize, a container counts with the maximum of its actual, allocated and (if feasible)
    /// desired resources.
    fn effective_requests(
        &self,
        status: Option<&ContainerStatus>,
        is_resize_infeasible: bool,
    ) -> Resources {
        let Some(status) = status.filter(|status| status.resources.is_some()) else {
            return self.requests();
        };
        let mut maximum = requests(status.resources.as_ref());
        maximum
            .raise(&status.allocated_resources.as_ref().map(Resources::from).unwrap_or_default());
        if !is_resize_infeasible {
            maximum.raise(&self.requests());
        }
        maximum
    }

    fn is_sidecar(&self) -> bool {
        self.restart_policy.as_deref() == Some("Always")
    }

    fn requests(&self) -> Resources {
        requests(self.resources.as_ref())
    }

    fn ports(&self) -> impl Iterator<Item = &ContainerPort> {
        self.ports.iter().flatten()
    }
}

fn requests(requirements: Option<&Requirements>) -> Resources {
    let requests = requirements.and_then(|requirements| requirements.requests.as_ref());
    requests.map(Resources::from).unwrap_or_default()
}

fn status_at(statuses: Option<&[ContainerStatus]>, index: usize) -> Option<&ContainerStatus> {
    statuses?.get(index)
}
