//! Export controller: names the NFS server and the clients of each shared volume.
//!
//! The clients are the nodes to which the volume is attached. A node detaches only after it has unmounted, so the server
//! outlasts its clients. The server moves as soon as its node is NotReady, without the eviction delay, because all
//! clients wait for it and none loses its locks. A server that is running stops before its successor is named.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use podium_types::kinds::podium::replicated_volume::export::{NfsExport, NfsNode, PORTS};
use podium_types::{Machine, Now, ObjectKey, Severity};
use serde_json::{Value, json};

use super::{
    available_replicas, claim_of, family, is_node_available, key_of, list_hung_nodes, name_of,
    placement_changed, record_of, volume_of, volumes_on_node,
};
use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::machines::cluster_upgrade::is_shutting_down;
use crate::networking::pod_roster::pod_cidrs;
use crate::plan::Plan;
use crate::volumes::storage::{Claim, IndexKey, Volume, emit_once, listed};
use crate::volumes::volume_drivers::{unique_names, volumes_of};

const COMPONENT: &str = "export-controller";

#[derive(Debug, Clone, Copy, Default)]
pub struct ExportController;

impl Controller for ExportController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let mut volumes: Vec<&ReplicatedVolume> = Vec::new();
        volumes.extend(change.after::<ReplicatedVolume>().map(|volume| &**volume));
        volumes.extend(change.versions_of::<Volume>().filter_map(|pv| record_of(cache, pv)));
        volumes.extend(change.versions_of::<Claim>().filter_map(|claim| volume_of(cache, claim)));
        let is_stopping = |machine: Option<&Machine>| machine.is_some_and(is_shutting_down);
        let was_stopping = is_stopping(change.before::<Machine>().map(|machine| &**machine));
        if placement_changed(change)
            || was_stopping != is_stopping(change.after::<Machine>().map(|machine| &**machine))
        {
            volumes.extend(volumes_on_node(cache, &change.key.name));
        }
        let [before, after] = [change.before::<Node>(), change.after::<Node>()]
            .map(|node| node.into_iter().flat_map(|node| listed(node)).collect::<BTreeSet<_>>());
        for name in before.symmetric_difference(&after) {
            let pvs = cache.by_storage_key::<Volume>(&IndexKey::UniqueName((*name).to_owned()));
            volumes.extend(pvs.filter_map(|pv| record_of(cache, pv)));
        }
        volumes.into_iter().filter(|volume| super::is_shared(cache, volume)).map(key_of).collect()
    }

    /// Gives a shared volume a port, and keeps its server and its clients current. Removes the export of a volume that is
    /// no longer shared, once it is unused.
    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let Some((object, volume)) = cache.get_with_object::<ReplicatedVolume>(key) else {
            return Plan::nothing();
        };
        let current = volume.spec.export.as_ref();
        let pv = find_shared_pv(cache, volume);
        let clients = list_clients(cache, volume);
        let is_in_use = !clients.is_empty() || volume.status.serving;
        if pv.is_none() && (current.is_none() || !is_in_use) {
            let removal = current.map(|_| object.patch(None, json!({"spec": {"export": null}})));
            return Plan::from_steps(removal.into_iter().collect());
        }
        let claim = claim_of(cache, volume).and_then(|claim| cache.object(&claim.identity.key));
        let reported_on = claim.unwrap_or(object);
        let Some(port) = current.map(|export| export.port).or_else(|| allocate_port(cache)) else {
            let message = format!("A cluster can have at most {} shared volumes", PORTS.len());
            let event = (Severity::Warning, "ExportFailed", message);
            return emit_once(cache, &reported_on.key, COMPONENT, event);
        };
        let server = choose_server(cache, volume, &clients);
        let desired = NfsExport {
            port,
            server: server.and_then(|node| describe_node(cache.node(node)?)),
            clients,
            mount_options: pv.map(|pv| pv.mount_options.clone()).unwrap_or_default(),
        };
        if current == Some(&desired) {
            return Plan::nothing();
        }
        let step = object.patch(None, to_patch(&desired));
        let previous = current.and_then(NfsExport::server_name);
        let Some(server) = desired.server_name().filter(|server| Some(*server) != previous) else {
            return Plan::from_steps(vec![step]);
        };
        let message = format!("Serving the volume from {server}");
        let event = reported_on.build_event(COMPONENT, Severity::Normal, "Exported", message);
        let mut plan = Plan::nothing();
        plan.push_with_event(step, event);
        plan
    }

    /// Serializes the plans of volumes without a port, so that each sees the ports of all earlier ones.
    fn family(&self, cache: &Cache, key: &ObjectKey) -> ObjectKey {
        let volume = cache.get::<ReplicatedVolume>(key);
        let has_port = volume.is_some_and(|volume| volume.spec.export.is_some());
        if has_port { key.clone() } else { family() }
    }

    fn is_high_priority(&self) -> bool {
        true
    }
}

/// The PersistentVolume through which several nodes may attach the volume.
pub(super) fn find_shared_pv<'a>(
    cache: &'a Cache,
    volume: &'a ReplicatedVolume,
) -> Option<&'a Volume> {
    let mut pvs = volumes_of(cache, name_of(volume)).filter(|_| !volume.spec.block);
    pvs.find(|pv| pv.claim(cache).is_some_and(|claim| pv.is_shared_by(claim)))
}

fn list_clients(cache: &Cache, volume: &ReplicatedVolume) -> Vec<NfsNode> {
    let nodes = unique_names(name_of(volume))
        .flat_map(|name| cache.by_storage_key::<Node>(&IndexKey::ListsAttached(name)));
    let mut clients: Vec<NfsNode> = nodes.filter_map(describe_node).collect();
    clients.sort_by_key(|client| client.address);
    clients
}

/// Returns `None` for a node without a pod CIDR, which runs no pods.
fn describe_node(node: &Node) -> Option<NfsNode> {
    let mut networks = pod_cidrs(node).iter().filter_map(|range| range.split_once('/'));
    let network = networks.find_map(|(network, _)| network.parse::<Ipv4Addr>().ok())?;
    let address = Ipv4Addr::from_bits(network.to_bits().checked_add(1)?);
    Some(NfsNode { node_name: node.metadata.name.clone()?, address })
}

/// Prefers the port after the highest in use, so that the port of a deleted volume is not reused at once.
fn allocate_port(cache: &Cache) -> Option<u16> {
    let exports = cache.all::<ReplicatedVolume>().filter_map(|(_, it)| it.spec.export.as_ref());
    let used: BTreeSet<u16> = exports.map(|export| export.port).collect();
    let after_highest = used.last().and_then(|port| port.checked_add(1));
    after_highest.into_iter().chain(PORTS).find(|port| PORTS.contains(port) && !used.contains(port))
}

/// Chooses the node that should serve the volume now. The current one stays unless it has failed, or is about to stop
/// while another could take over.
fn choose_server<'a>(
    cache: &'a Cache,
    volume: &'a ReplicatedVolume,
    clients: &[NfsNode],
) -> Option<&'a str> {
    if clients.is_empty() || volume.spec.erase {
        return None;
    }
    let current = volume.spec.export.as_ref().and_then(NfsExport::server_name);
    let is_responsive = |node: &&str| {
        is_node_available(cache, node) && list_hung_nodes(volume).all(|hung| hung != *node)
    };
    let primary = volume.writer().map(|replica| replica.node_name.as_str());
    // A primary continues from the other replicas if its own fails.
    let running = primary.filter(|_| volume.status.serving).filter(is_responsive);
    let in_sync = available_replicas(cache, volume).map(|replica| replica.node_name.as_str());
    let best = in_sync.chain(running).max_by_key(|node| {
        let is_client = clients.iter().any(|client| client.node_name == *node);
        let (is_current, is_primary) = (current == Some(*node), primary == Some(*node));
        (!is_leaving(cache, node), is_current, is_primary, is_client, Reverse(*node))
    });
    match best {
        // The clients wait for this node to return.
        None => current,
        Some(_) if running.is_some() && running != best => None,
        Some(_) => best,
    }
}

/// Whether a machine is being drained or is shutting down.
fn is_leaving(cache: &Cache, node: &str) -> bool {
    let spec = cache.node(node).and_then(|node| node.spec.as_ref());
    let machine = cache.named::<Machine>("", node);
    spec.is_some_and(|spec| spec.unschedulable == Some(true))
        || machine.is_some_and(|machine| is_shutting_down(machine))
}

/// Builds a merge patch that replaces every field of the export.
fn to_patch(NfsExport { port, server, clients, mount_options }: &NfsExport) -> Value {
    let export =
        json!({"port": port, "server": server, "clients": clients, "mountOptions": mount_options});
    json!({"spec": {"export": export}})
}
