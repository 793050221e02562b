//! Controller that writes the status of the built-in load balancer's AddressPools (address usage) and BGPPeers (session
//! state).

use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::podium::address_pool::{AddressPool, AddressPoolStatus, AddressRange};
use podium_types::kinds::podium::announcement::{AnnounceCapabilities, Announcement};
use podium_types::kinds::podium::bgp_peer::{BgpPeer, BgpPeerStatus, BgpSession};
use podium_types::{Now, ObjectKey};

use super::announcers::node_eligibility_changed;
use super::keys;
use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::machines::node_lifecycle::taint;
use crate::object::Typed;
use crate::plan::Plan;
use crate::workload::status;

#[derive(Debug, Clone, Copy, Default)]
pub struct PoolStatusController;

impl Controller for PoolStatusController {
    fn name(&self) -> &'static str {
        "balancer-status-controller"
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let resource = &change.key.resource;
        if *resource == AddressPool::RESOURCE || *resource == BgpPeer::RESOURCE {
            vec![(*change.key).clone()]
        } else if *resource == Announcement::RESOURCE {
            keys::<AddressPool>(cache)
        } else if node_eligibility_changed(change) {
            keys::<BgpPeer>(cache)
        } else {
            Vec::new()
        }
    }

    fn scan_size(&self, cache: &Cache, _: &ObjectKey) -> usize {
        cache.nodes().count()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let step = if let Some((object, pool)) = cache.get_with_object::<AddressPool>(key) {
            status::write(object, &pool.status, &measure_usage(cache, pool))
        } else if let Some((object, peer)) = cache.get_with_object::<BgpPeer>(key) {
            status::write(object, &peer.status, &sessions(cache, &key.name))
        } else {
            None
        };
        Plan::from_steps(step.into_iter().collect())
    }
}

fn measure_usage(cache: &Cache, pool: &AddressPool) -> AddressPoolStatus {
    let spans: Vec<AddressRange> = pool.spec.spans().collect();
    let size = spans.iter().map(|span| span.size()).fold(0, u128::saturating_add);
    let allocated = cache.all::<Announcement>().filter_map(|(_, allocated)| allocated.address());
    let used = allocated.filter(|address| spans.iter().any(|span| span.contains(*address))).count();
    AddressPoolStatus {
        size: size.try_into().unwrap_or(i64::MAX),
        used: used.try_into().unwrap_or(i64::MAX),
    }
}

fn sessions(cache: &Cache, peer: &str) -> BgpPeerStatus {
    let session = |name: &str, node: &Node| {
        let failure = AnnounceCapabilities::from_node(&node.metadata)?.sessions.remove(peer)?;
        let failure =
            taint::is_dead(node).then(|| "the node is unreachable".to_owned()).or(failure);
        let established = failure.is_none();
        // Truncate: the node supplies the text, and all sessions must fit in one object.
        let message = format!("{:.160}", failure.unwrap_or_default());
        Some(BgpSession { node: name.to_owned(), established, message })
    };
    let nodes = cache.all::<Node>();
    BgpPeerStatus { sessions: nodes.filter_map(|(key, node)| session(&key.name, node)).collect() }
}
