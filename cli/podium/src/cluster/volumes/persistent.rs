//! The table of PersistentVolumes, of every storage class.

use podium_client::exit::ExitReason;
use podium_types::k8s::api::core::v1::{PersistentVolume, PersistentVolumeSpec};
use podium_types::kinds::metrics::summary::read_disk;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::cluster::objects::{PartialObject, Trouble, WithJson};
use crate::connect::Api;
use crate::connect::api::escaped;
use crate::output;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct VolumeRow {
    name: Option<String>,
    /// `NAMESPACE/NAME`.
    claim: Option<String>,
    capacity: Option<String>,
    class: Option<String>,
    phase: Option<String>,
    node: Option<String>,
    /// Absent for a volume without a claim.
    #[serde(flatten)]
    state: Option<ClaimState>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ClaimState {
    /// The reason that `podium why` gives for the claim.
    problem: Option<String>,
    /// Known while a pod has the volume mounted.
    used_bytes: Option<u64>,
    /// A percentage, such as `40%`.
    used: Option<String>,
}

/// Returns the list as JSON and as text. A user who may read only ReplicatedVolumes gets a notice instead of an error.
pub(super) fn list(api: &Api) -> anyhow::Result<(Value, String)> {
    match api.items_as("/api/v1/persistentvolumes") {
        Err(error) if ExitReason::of(&error) == ExitReason::Denied => {
            Ok((Value::Null, format!("Cannot list persistent volumes: {error:#}\n")))
        }
        volumes => describe(api, volumes?, None),
    }
}

/// Returns these volumes as JSON and as text, with the usage and problems that one namespace or all report.
pub(super) fn describe(
    api: &Api,
    volumes: Vec<PersistentVolume>,
    namespace: Option<&str>,
) -> anyhow::Result<(Value, String)> {
    let mut volumes: Vec<VolumeRow> = volumes.into_iter().map(to_row).collect();
    if volumes.is_empty() {
        return Ok((json!([]), "No persistent volumes found.\n".to_owned()));
    }
    let scope = namespace.map(|name| format!("/namespaces/{}", escaped(name))).unwrap_or_default();
    let metrics =
        list_or_warn(api, "usage is", &format!("/apis/metrics.k8s.io/v1beta1{scope}/pods"));
    let troubles =
        list_or_warn(api, "problems are", &format!("/apis/podium.dev/v1{scope}/troubles"));
    for volume in &mut volumes {
        volume.state =
            volume.claim.as_deref().and_then(|claim| find_state(claim, &metrics, &troubles));
    }
    let rows = volumes.iter().map(VolumeRow::cells);
    let table = output::table(
        ["CLAIM", "CAPACITY", "CLASS", "STATUS", "NODE", "VOLUME", "USED", "PROBLEM"],
        rows,
    );
    Ok((json!(volumes), table))
}

fn list_or_warn<T: DeserializeOwned>(api: &Api, subject: &str, path: &str) -> Vec<T> {
    api.items_as(path).unwrap_or_else(|error| {
        crate::progress::note(format!(
            "podium: warning: the volumes' {subject} unknown: {error:#}"
        ));
        Vec::new()
    })
}

fn to_row(PersistentVolume { metadata, spec, status }: PersistentVolume) -> VolumeRow {
    let spec = spec.unwrap_or_default();
    VolumeRow {
        name: metadata.name,
        node: find_node(&spec).cloned(),
        claim: spec.claim_ref.map(|claim| {
            format!("{}/{}", claim.namespace.unwrap_or_default(), claim.name.unwrap_or_default())
        }),
        capacity: spec
            .capacity
            .and_then(|mut capacity| capacity.remove("storage"))
            .map(|size| size.0),
        class: spec.storage_class_name,
        phase: status.and_then(|status| status.phase),
        state: None,
    }
}

/// Returns the node that a local volume is pinned to.
fn find_node(spec: &PersistentVolumeSpec) -> Option<&String> {
    let term = spec.node_affinity.as_ref()?.required.as_ref()?.node_selector_terms.first()?;
    let requirement = term.match_expressions.as_ref()?.first()?;
    if requirement.key != "kubernetes.io/hostname" {
        return None;
    }
    requirement.values.as_ref()?.first()
}

impl VolumeRow {
    fn cells(&self) -> [&str; 8] {
        let Self { name, claim, capacity, class, phase, node, state } = self;
        let used = state.as_ref().map_or(&None, |state| &state.used);
        let problem = state.as_ref().map_or(&None, |state| &state.problem);
        [claim, capacity, class, phase, node, name, used, problem]
            .map(|cell| cell.as_deref().unwrap_or_default())
    }
}

/// Looks up a claim, given as `NAMESPACE/NAME`, in the pod metrics and the Troubles.
fn find_state(
    claim: &str,
    metrics: &[WithJson<PartialObject>],
    troubles: &[Trouble],
) -> Option<ClaimState> {
    let (namespace, claim) = claim.split_once('/')?;
    let mut pods = metrics.iter().filter(|pod| pod.metadata.namespace == namespace);
    let disk = pods.find_map(|pod| read_disk(&pod.json, claim));
    let is_about_claim = |trouble: &&Trouble| {
        trouble.metadata.name == format!("persistentvolumeclaim.{claim}")
            || trouble.also_affects.contains(&format!("PersistentVolumeClaim {claim}"))
    };
    let trouble = troubles
        .iter()
        .filter(|trouble| trouble.metadata.namespace == namespace)
        .find(is_about_claim);
    Some(ClaimState {
        problem: trouble.map(|trouble| trouble.reason.clone()),
        used_bytes: disk.as_ref().map(|disk| disk.used_bytes),
        used: disk.and_then(|disk| disk.used_percent()).map(|percent| format!("{percent}%")),
    })
}
