//! Aggregate health metrics for replicated volumes. The state of an individual volume is reported on its PVC.

use std::collections::BTreeMap;

use podium_controllers::scheduler::filter;
use podium_store::View;
use podium_telemetry::Exposition;
use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::Node;
use podium_types::kind::resources;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use podium_types::kinds::podium::replicated_volume::health::VolumeHealth;

const STATES: [(VolumeHealth, &str); 3] = [
    (VolumeHealth::Protected, "protected"),
    (VolumeHealth::Degraded, "degraded"),
    (VolumeHealth::Closed, "closed"),
];

/// Writes the volume metrics. They are zero except on the leader, so that a sum over all control-plane machines is
/// correct.
pub(super) fn write(exposition: &mut Exposition, state: &View, is_leader: bool) {
    let prefix = ObjectKey::prefix(&resources::REPLICATED_VOLUMES, None);
    let records = is_leader.then(|| state.range(&prefix)).into_iter().flatten();
    // The API server has validated each object, so none is skipped.
    let volumes =
        records.filter_map(|record| serde_json::from_slice::<ReplicatedVolume>(&record.value).ok());
    let is_ready = |name: &str| {
        let record = state.get(&ObjectKey::new(resources::NODES, "", name).storage_key());
        let node = record.and_then(|record| serde_json::from_slice::<Node>(&record.value).ok());
        node.is_some_and(|node| filter::ready(&node))
    };
    let mut readiness = BTreeMap::new();
    let mut healths = Vec::new();
    let mut lag_bytes = 0_u64;
    for volume in volumes {
        for replica in volume.spec.members() {
            readiness
                .entry(replica.node_name.clone())
                .or_insert_with(|| is_ready(&replica.node_name));
            lag_bytes = lag_bytes
                .saturating_add(volume.status.copy(replica.id).lag.bytes.unwrap_or_default());
        }
        healths.push(VolumeHealth::compute(&volume, |node| readiness.get(node) == Some(&true)));
    }
    exposition.gauge(
        "podium_replicated_volumes",
        "Replicated volumes by state: all, some or no replicas in sync.",
    );
    for (health, state) in STATES {
        exposition.count(
            &[("state", state)],
            healths.iter().filter(|other| **other == health).count() as u64,
        );
    }
    exposition.gauge(
        "podium_replicated_behind_bytes",
        "Known replication lag of all volume replicas, in bytes.",
    );
    exposition.count(&[], lag_bytes);
}
