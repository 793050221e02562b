//! Node startup controller: removes a new node's startup taint once its DaemonSet pods are ready. The API server adds
//! the taint at creation, and only DaemonSet pods tolerate it.

use std::time::Duration;

use podium_types::k8s::api::apps::v1::DaemonSet;
use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::apps::daemon_set::STARTING;
use podium_types::{Now, ObjectKey, Severity};
use serde_json::json;

use super::placement::{NodeEligibility, Placement};
use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::machines::node_lifecycle::{patch, taint};
use crate::object::Typed;
use crate::plan::Plan;
use crate::pod::{Pod, remaining_delay};

const COMPONENT: &str = "node-startup-controller";

/// The time after which the startup taint is removed regardless; long enough to pull large images. The timeout keeps
/// any tenant's broken DaemonSet from blocking the node.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(300);

/// The node startup controller, keyed by Node.
#[derive(Debug, Clone, Copy, Default)]
pub struct NodeStartup;

impl Controller for NodeStartup {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let nodes: Vec<&str> = match change.after::<Pod>() {
            Some(pod) if pod.ready() && !pod.is_movable() => vec![&pod.node],
            None if change.key.resource == Node::RESOURCE => vec![&change.key.name],
            None if change.key.resource == DaemonSet::RESOURCE => {
                let closed = cache.nodes().all().filter(|(_, node_info)| !node_info.open);
                closed.map(|(_, node_info)| &*node_info.name).collect()
            }
            Some(_) | None => Vec::new(),
        };
        let starts = |name: &&str| cache.node(name).is_some_and(|node| has(node, STARTING));
        let key = |name| ObjectKey::new(Node::RESOURCE, "", name);
        nodes.into_iter().filter(starts).map(key).collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let Some((object, node)) = cache.get_with_object::<Node>(key) else {
            return Plan::nothing();
        };
        // The node's set of DaemonSet pods is unknown while it accepts none.
        if !has(node, STARTING) || has(node, taint::NOT_READY) || has(node, taint::UNREACHABLE) {
            return Plan::nothing();
        }
        let others: Vec<_> = taint::all(node).filter(|taint| taint.key != STARTING).collect();
        let others = Some(others).filter(|others| !others.is_empty());
        let open = patch(key, node, None, ("spec", &json!({"taints": others})));
        let mut plan = Plan::nothing();
        match (
            awaited(cache, &key.name, node),
            remaining_delay(STARTUP_TIMEOUT, object.metadata.created, now),
        ) {
            (None, _) => plan.steps.push(open),
            (Some(_), Some(rest)) => plan.wake(rest),
            (Some(ObjectKey { namespace, name, .. }), None) => {
                let message = format!(
                    "Removed the startup taint after a timeout: the pod of DaemonSet {namespace}/{name} is not ready"
                );
                plan.push_with_event(
                    open,
                    object.notice(COMPONENT, Severity::Warning, "DaemonsLate", message),
                );
            }
        }
        plan
    }
}

fn has(node: &Node, key: &str) -> bool {
    taint::all(node).any(|taint| taint.key == key)
}

/// Returns a DaemonSet that should have a ready pod on the node but does not.
fn awaited<'a>(cache: &'a Cache, name: &str, node: &Node) -> Option<&'a ObjectKey> {
    let is_late = |set: &DaemonSet| {
        let serves =
            |pod: &Pod| pod.ready() && pod.pod_class.controller() == set.metadata.uid.as_deref();
        Placement::of(set).is_some_and(|placement| placement.on(node) == NodeEligibility::Wanted)
            && !cache.pods_on(name).any(|pod| serves(pod))
    };
    cache.all::<DaemonSet>().find(|(_, set)| is_late(set)).map(|(key, _)| &**key)
}
