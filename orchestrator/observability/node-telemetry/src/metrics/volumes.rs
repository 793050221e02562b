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

/// Writes the volume metrics. They are zero except on the leader, so that a sum over all control-plane machines is correct.
pub(super) fn write(exposition: &mut Exposition, state: &View, leads: bool) {
    let prefix = ObjectKey::prefix(&resources::REPLICATED_VOLUMES, None);
    let stored = state.range(&prefix).take_while(|_| leads);
    let volumes =
        stored.filter_map(|it| serde_json::from_slice::<ReplicatedVolume>(&it.value).ok());
    let is_ready = |name: &str| {
        let stored = state.get(&ObjectKey::new(resources::NODES, "", name).storage_key());
        let node = stored.and_then(|it| serde_json::from_slice::<Node>(&it.value).ok());
        node.is_some_and(|node| filter::ready(&node))
    };
    let (mut ready, mut healths, mut behind) = (BTreeMap::new(), Vec::new(), 0_u64);
    for volume in volumes {
        for copy in volume.spec.members() {
            ready.entry(copy.node_name.clone()).or_insert_with(|| is_ready(&copy.node_name));
            behind =
                behind.saturating_add(volume.status.copy(copy.id).lag.bytes.unwrap_or_default());
        }
        healths.push(VolumeHealth::of(&volume, |node| ready.get(node) == Some(&true)));
    }
    exposition.gauge(
        "podium_replicated_volumes",
        "Replicated volumes by state: all, some or no replicas in sync.",
    );
    for (standing, state) in STATES {
        exposition.count(
            &[("state", state)],
            healths.iter().filter(|it| **it == standing).count() as u64,
        );
    }
    exposition.gauge(
        "podium_replicated_behind_bytes",
        "Known replication lag of all volume replicas, in bytes.",
    );
    exposition.count(&[], behind);
}
