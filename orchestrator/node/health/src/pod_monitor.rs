//! Reports as pod conditions what only a pod's node can see: its listening ports, volumes that fill up, and data outside
//! them.

mod data_outside;
mod ports;
mod sockets;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use podium_agent::{Agent, PodVolumeUsage};
use podium_api::client::SharedClient;
use podium_store::{Record, StoreHandle, View};
use podium_types::kind::resources::PODS;
use podium_types::object::list_at;
use podium_types::problem::{
    DATA_OUTSIDE_VOLUME, LISTENING, PORT_CLOSED, PodWarning, VOLUME_FILLING, VOLUME_FULL,
    VOLUME_SPACE_LOW,
};
use podium_types::time::print_time;
use podium_types::{ObjectKey, Step};
use serde_json::{Value, json};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The usage in percent from which a volume has each reason. Only these steps are reported, so that the condition
/// rarely changes.
const VOLUME_LEVELS: [(u64, &str); 2] = [(98, VOLUME_FULL), (85, VOLUME_FILLING)];
const CONDITIONS: [&str; 4] = [DATA_OUTSIDE_VOLUME, LISTENING, PORT_CLOSED, VOLUME_SPACE_LOW];

#[derive(Clone, Debug, PartialEq, Eq)]
struct Condition {
    kind: &'static str,
    reason: &'static str,
    message: String,
}

/// The checks that remember their earlier results.
#[derive(Default)]
struct Checkers {
    ports: ports::PortChecker,
    layers: data_outside::LayerChecker,
}

/// Periodically checks this node's pods and updates their conditions. Runs until a check panics.
pub async fn run(agent: Agent, store: Arc<dyn StoreHandle>, client: SharedClient) {
    let mut checkers = Checkers::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let agent = agent.clone();
        let view = store.local();
        let check = move || {
            let steps = plan_updates(&agent, &view, &mut checkers);
            (checkers, steps)
        };
        let Ok((returned, steps)) = podium_tasks::spawn_blocking(check).await else { return };
        checkers = returned;
        for step in steps {
            if let Err(error) = client.call(step).await {
                tracing::debug!(%error, "cannot write a pod's warnings; retrying after the next check");
            }
        }
    }
}

/// Checks ports and volumes, and returns the writes that bring the pods' conditions up to date. Blocks.
fn plan_updates(agent: &Agent, view: &View, checkers: &mut Checkers) -> Vec<Step> {
    let inventory = agent.pod_inventory();
    let port_warnings = checkers.ports.check(view, &agent.config().node_name, &inventory);
    let layer_warnings =
        checkers.layers.check(&|| agent.find_files_outside_volumes(&inventory.volumes));
    let mut warnings = BTreeMap::<ObjectKey, Vec<Condition>>::new();
    let volume_warnings = check_volumes(&inventory.volumes).into_iter().chain(layer_warnings);
    for (pod, warning) in port_warnings.into_iter().chain(volume_warnings) {
        warnings.entry(pod).or_default().push(warning);
    }
    let mut steps = Vec::new();
    for pod in agent.admitted_pods() {
        let key = ObjectKey::new(PODS, pod.namespace, pod.name);
        let Some(record) = view.get(&key.storage_key()) else { continue };
        steps.extend(update_conditions(record, &warnings.remove(&key).unwrap_or_default(), key));
    }
    steps
}

/// Returns a warning about the fullest volume of each pod.
fn check_volumes(volumes: &[PodVolumeUsage]) -> BTreeMap<ObjectKey, Condition> {
    let mut warnings = BTreeMap::new();
    // The levels are in descending order, and the first warning for a pod is kept.
    for (percent, reason) in VOLUME_LEVELS {
        for PodVolumeUsage { pod, claim, usage, .. } in volumes {
            let Some(claim) = claim else { continue };
            for (resource, amounts) in [("space", usage.bytes), ("inodes", usage.inodes)] {
                let used_percent = amounts
                    .used
                    .saturating_mul(100)
                    .checked_div(amounts.used.saturating_add(amounts.available));
                if used_percent >= Some(percent) {
                    let message =
                        PodWarning::VolumeSpace { claim, percent: &percent.to_string(), resource }
                            .to_string();
                    warnings
                        .entry(ObjectKey::new(PODS, &pod.namespace, &pod.name))
                        .or_insert(Condition { kind: VOLUME_SPACE_LOW, reason, message });
                }
            }
        }
    }
    warnings
}

/// Returns the write that gives a pod exactly the wanted conditions of this module, unless it has them.
fn update_conditions(record: &Record, wanted: &[Condition], key: ObjectKey) -> Option<Step> {
    let text = str::from_utf8(&record.value).ok()?;
    if wanted.is_empty() && !CONDITIONS.iter().any(|condition| text.contains(condition)) {
        return None;
    }
    let pod: Value = serde_json::from_str(text).ok()?;
    let before = list_at(&pod, &["status", "conditions"]);
    let mut conditions = before.to_vec();
    conditions.retain(|condition| {
        CONDITIONS.iter().all(|managed| condition["type"] != *managed)
            || wanted.iter().any(|warning| condition["message"] == warning.message)
    });
    for Condition { kind, reason, message } in wanted {
        if conditions.iter().all(|kept| kept["type"] != *kind) {
            let now = print_time(jiff::Timestamp::now());
            conditions.push(json!({"type": kind, "status": "True", "reason": reason, "message": message, "lastTransitionTime": now}));
        }
    }
    let patch = json!({"metadata": {"resourceVersion": record.mod_revision.0.to_string()}, "status": {"conditions": conditions}});
    (conditions != before).then_some(Step::Patch { key, subresource: Some("status"), patch })
}
