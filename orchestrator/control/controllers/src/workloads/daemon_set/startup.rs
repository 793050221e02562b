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
                let restricted =
                    cache.nodes().all().filter(|(_, node_info)| !node_info.is_schedulable);
                restricted.map(|(_, node_info)| &*node_info.name).collect()
            }
            Some(_) | None => Vec::new(),
        };
        let is_starting =
            |name: &&str| cache.node(name).is_some_and(|node| has_taint(node, STARTING));
        let key = |name| ObjectKey::new(Node::RESOURCE, "", name);
        nodes.into_iter().filter(is_starting).map(key).collect()
    }

    /// Removes the startup taint once all of the node's DaemonSet pods are ready, or after the timeout.
    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let Some((object, node)) = cache.get_with_object::<Node>(key) else {
            return Plan::nothing();
        };
        // The node's set of DaemonSet pods is unknown while it accepts none.
        if !has_taint(node, STARTING)
            || has_taint(node, taint::NOT_READY)
            || has_taint(node, taint::UNREACHABLE)
        {
            return Plan::nothing();
        }
        let other_taints: Vec<_> = taint::all(node).filter(|taint| taint.key != STARTING).collect();
        let other_taints = Some(other_taints).filter(|other_taints| !other_taints.is_empty());
        let remove_taint = patch(key, node, None, ("spec", &json!({"taints": other_taints})));
        let mut plan = Plan::nothing();
        match (
            find_unready_daemon_set(cache, &key.name, node),
            remaining_delay(STARTUP_TIMEOUT, object.metadata.created, now),
        ) {
            (None, _) => plan.steps.push(remove_taint),
            (Some(_), Some(remaining)) => plan.wake(remaining),
            (Some(ObjectKey { namespace, name, .. }), None) => {
                let message = format!(
                    "Removed the startup taint after a timeout: the pod of DaemonSet {namespace}/{name} is not ready"
                );
                plan.push_with_event(
                    remove_taint,
                    object.build_event(COMPONENT, Severity::Warning, "DaemonsLate", message),
                );
            }
        }
        plan
    }
}

fn has_taint(node: &Node, key: &str) -> bool {
    taint::all(node).any(|taint| taint.key == key)
}

/// Returns a DaemonSet that should have a ready pod on the node but does not.
fn find_unready_daemon_set<'a>(cache: &'a Cache, name: &str, node: &Node) -> Option<&'a ObjectKey> {
    let lacks_ready_pod = |set: &DaemonSet| {
        let is_its_ready_pod =
            |pod: &Pod| pod.ready() && pod.pod_class.controller() == set.metadata.uid.as_deref();
        Placement::from_daemon_set(set)
            .is_some_and(|placement| placement.eligibility(node) == NodeEligibility::Wanted)
            && !cache.pods_on(name).any(|pod| is_its_ready_pod(pod))
    };
    cache.all::<DaemonSet>().find(|(_, set)| lacks_ready_pod(set)).map(|(key, _)| &**key)
}
