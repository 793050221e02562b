//! Runs the planned objects through the destination's admission, scheduler and route builder, on a copy of its state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use podium_diagnostics::plan::{PlanReport, PlanRequest};
use podium_restore::{
    Item, Stage, State, release_cluster_ips, release_node_ports, remove_fields, workload,
};
use podium_types::kind::resources;
use podium_types::object::text;
use podium_types::{ObjectKey, gateway, object, pause, reservation, trash};
use serde_json::{Value, json};

use crate::checks::find_add_on;
use crate::findings::{Findings, Verdict};

/// Below the API server's limit for a request body.
const REQUEST_BYTES: usize = 2 << 20;
/// Longer values of Secrets and ConfigMaps are left out. Certificates and password files are shorter.
const VALUE_BYTES: usize = 32 << 10;

/// Where the workloads of claims can run.
#[derive(Default)]
pub struct Placement {
    /// The node of each claim's pod, by `namespace/name`.
    pub nodes: BTreeMap<String, String>,
    /// The workloads with pods that get no node.
    pub unplaced: BTreeSet<ObjectKey>,
    /// The pod template of a workload that uses each claim.
    pub templates: BTreeMap<ObjectKey, Value>,
}

/// An object as it is simulated.
struct Probe<'a> {
    item: &'a Item,
    object: Value,
}

/// Simulates the creation of the items, records the findings, and returns where the claims' workloads would run.
pub(crate) fn run<E: Display>(
    items: &[Item],
    findings: &mut Findings,
    fetch_plan: impl Fn(&PlanRequest) -> Result<PlanReport, E>,
) -> Placement {
    let is_simulated = |item: &&Item| {
        !matches!(item.state, State::Excluded | State::Failed(_))
            && !trash::is_history(&item.key.resource, &item.original)
            && find_add_on(&item.object).is_none()
    };
    let claims: Vec<&ObjectKey> = items
        .iter()
        .filter(|item| item.is_claim() && item.state != State::Excluded)
        .map(|item| &item.key)
        .collect();
    let probes: Vec<Probe<'_>> = items
        .iter()
        .filter(is_simulated)
        .map(|item| Probe { item, object: build_probe(item, &claims) })
        .collect();
    let mut placement = Placement::default();
    for claim in claims {
        let workload_using_claim = probes.iter().find(|probe| {
            probe.item.stage() == Stage::Workloads && workload::uses(&probe.object, claim)
        });
        if let Some(probe) = workload_using_claim {
            placement
                .templates
                .insert(claim.clone(), workload::find_template(&probe.object).clone());
        }
    }
    for batch in split(&probes) {
        let objects = batch.iter().map(|probe| probe.object.clone()).collect();
        match fetch_plan(&PlanRequest::Import { objects }) {
            Ok(report) => record(&batch, report, findings, &mut placement),
            Err(error) => {
                for probe in &batch {
                    findings.add(
                        Verdict::NotChecked,
                        &probe.item.key,
                        format!("the simulation failed: {error:#}"),
                    );
                }
            }
        }
    }
    placement
}

/// Converts the blockers and warnings of one simulated batch into findings and placements.
fn record(
    batch: &[&Probe<'_>],
    report: PlanReport,
    findings: &mut Findings,
    placement: &mut Placement,
) {
    let describe = |Probe { item, object }: &Probe<'_>| {
        let separator = if item.key.namespace.is_empty() { "" } else { "/" };
        format!("{} {}{separator}{}", text(object, "kind"), item.key.namespace, item.key.name)
    };
    let keys: BTreeMap<String, &ObjectKey> =
        batch.iter().map(|probe| (describe(probe), &probe.item.key)).collect();
    for blocker in &report.blockers {
        if let Some(key) = keys.get(&blocker.object) {
            findings.add(Verdict::CannotWork, key, format!("it {}", blocker.message));
            if ["NotAccepted", "HostConflict"].contains(&blocker.reason.as_str()) {
                findings.refused_routes.insert((*key).clone());
            }
            if blocker.reason == "Rejected" && key.resource == resources::INGRESSES {
                findings.add(
                    Verdict::Unprotected,
                    key,
                    "it is rejected, so other routes of its host may get its requests",
                );
            }
            if ["Unschedulable", "Rejected"].contains(&blocker.reason.as_str()) {
                placement.unplaced.insert((*key).clone());
            }
        } else if blocker.reason == "Incomplete" {
            keys.values().for_each(|key| {
                findings.add(Verdict::NotChecked, key, format!("the cluster {}", blocker.message));
            });
        }
    }
    for warning in report.warnings {
        let verdict = match warning.reason.as_str() {
            "NotSimulated" => Verdict::NotChecked,
            "RouteNotServed" => {
                if let Some(key) = keys.get(&warning.object) {
                    findings.refused_routes.insert((*key).clone());
                }
                Verdict::CannotWork
            }
            "RouteChanged" => Verdict::Changed,
            _ => continue,
        };
        if let Some(key) = keys.get(&warning.object) {
            findings.add(verdict, key, &warning.message);
        }
    }
    placement.nodes.extend(report.claim_nodes);
}

/// Splits the objects into requests. Those that affect each other stay together, in the order of creation.
fn split<'p, 'a>(probes: &'p [Probe<'a>]) -> Vec<Vec<&'p Probe<'a>>> {
    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    enum Group<'a> {
        /// A part of every request.
        Shared,
        Namespace(&'a str),
        /// A CRD and its objects.
        Definition(String),
        Single(usize),
    }
    let inputs: BTreeSet<ObjectKey> =
        probes.iter().flat_map(|probe| workload::list_inputs(&probe.object)).collect();
    let mut groups = BTreeMap::<Group<'_>, Vec<usize>>::new();
    for (index, Probe { item, object }) in probes.iter().enumerate() {
        let key = &item.key;
        let is_unused = (key.resource == resources::CONFIG_MAPS
            && !inputs.contains(key)
            && !gateway::is_header_map(object)
            && object["data"][gateway::CA_KEY].is_null())
            || object["type"] == "helm.sh/release.v1";
        let group = match item.stage() {
            _ if key.resource == resources::CUSTOM_RESOURCE_DEFINITIONS => {
                Group::Definition(key.name.clone())
            }
            Stage::Custom if key.resource.group != gateway::GROUP => {
                Group::Definition(key.resource.to_string())
            }
            _ if is_unused => Group::Single(index),
            _ if key.namespace.is_empty() => Group::Shared,
            _ => Group::Namespace(&key.namespace),
        };
        groups.entry(group).or_default().push(index);
    }
    let measure = |indexes: &[usize]| {
        indexes.iter().map(|index| probes[*index].object.to_string().len()).sum::<usize>()
    };
    let shared = groups.remove(&Group::Shared).unwrap_or_default();
    let capacity = REQUEST_BYTES.saturating_sub(measure(&shared));
    let mut batches = Vec::new();
    let mut current = BTreeSet::from_iter(&shared);
    let mut bytes = 0;
    for group in groups.values() {
        let size = measure(group);
        if bytes > 0 && bytes + size > capacity {
            batches.push(std::mem::replace(&mut current, BTreeSet::from_iter(&shared)));
            bytes = 0;
        }
        current.extend(group);
        bytes += size;
    }
    batches
        .into_iter()
        .chain([current])
        .map(|batch| batch.into_iter().map(|index| &probes[*index]).collect())
        .collect()
}

/// Returns the copy of an item's object that is sent to the simulation: without large values, allocated addresses, or
/// anything that would keep pods from starting.
fn build_probe(item: &Item, claims: &[&ObjectKey]) -> Value {
    let mut object = item.object.clone();
    object::set_annotation(&mut object, "kubectl.kubernetes.io/last-applied-configuration", None);
    let resource = &item.key.resource;
    if item.stage() == Stage::Workloads {
        return build_workload(object, claims);
    } else if *resource == resources::SERVICES {
        release_cluster_ips(&mut object);
        release_node_ports(&mut object);
    } else if *resource == resources::NAMESPACES && item.live.is_some() {
        object["metadata"]["annotations"][reservation::NAME] = json!("");
        object["metadata"]["labels"][pause::NAME] = Value::Null;
    } else if [resources::SECRETS, resources::CONFIG_MAPS].contains(resource)
        && object["type"] != "kubernetes.io/dockerconfigjson"
    {
        for field in ["data", "binaryData"] {
            let values = object.get_mut(field).and_then(Value::as_object_mut).into_iter().flatten();
            for (name, value) in values {
                if value.as_str().map_or(0, str::len) > VALUE_BYTES && !name.ends_with(".crt") {
                    *value = json!("");
                }
            }
        }
    }
    object
}

/// Returns a workload that starts its pods at once, as the real one will when it is scaled up or scheduled.
fn build_workload(mut object: Value, claims: &[&ObjectKey]) -> Value {
    remove_fields(&mut object, "", &["status"]);
    if object["kind"] == "CronJob" {
        object = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": object["metadata"], "spec": object["spec"]["jobTemplate"]["spec"]});
    } else if object["kind"] == "StatefulSet" {
        object["spec"]["podManagementPolicy"] = json!("Parallel");
    }
    remove_fields(&mut object, "/spec", &["suspend", "paused", "activeDeadlineSeconds"]);
    if object["spec"]["replicas"] == 0 {
        let replicas =
            claims.iter().filter_map(|claim| workload::find_replica(&object, claim)).count();
        object["spec"]["replicas"] = json!(replicas.max(1));
    }
    // A pod with the name of a missing node would be deleted and recreated for ever.
    if let Some(template) =
        workload::locate_template(&object).and_then(|pointer| object.pointer_mut(pointer))
        && let Some(node) = object::ensure_map(&mut template["spec"]).remove("nodeName")
    {
        template["spec"]["nodeSelector"]["kubernetes.io/hostname"] = node;
    }
    object
}
