//! Node Lease controller: creates `kube-node-lease/<name>` for tools that read node heartbeat times.
//!
//! Each Lease is created once and owned by its Node. It is never renewed in the store: heartbeats bypass the Raft log,
//! and the latest is filled in on read (`podium_api::host_traits::HeartbeatSource`). Failure detection uses
//! `crate::machines::node_health`, not the Lease.

use podium_types::k8s::api::coordination::v1::Lease;
use podium_types::k8s::api::core::v1::Node;
use podium_types::{Now, ObjectKey, Step, namespace};
use serde_json::json;

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::machines::node_health::Timings;
use crate::object::{Object, Typed};
use crate::plan::Plan;

#[derive(Debug, Clone, Copy, Default)]
pub struct NodeLease;

impl Controller for NodeLease {
    fn name(&self) -> &'static str {
        "node-lease-controller"
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let key = &change.key;
        if key.resource == Node::RESOURCE {
            vec![key_of(&key.name)]
        } else if key.resource == Lease::RESOURCE && key.namespace == namespace::NODE_LEASES {
            vec![(**key).clone()]
        } else if **key == ObjectKey::of_namespace(namespace::NODE_LEASES) {
            cache.nodes().all().map(|(_, node_info)| key_of(&node_info.name)).collect()
        } else {
            Vec::new()
        }
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let node = ObjectKey::new(Node::RESOURCE, "", key.name.clone());
        let find_live = |key: &ObjectKey| cache.object(key).filter(|object| !object.terminating());
        let (Some(node), Some(_)) =
            (find_live(&node), find_live(&ObjectKey::of_namespace(namespace::NODE_LEASES)))
        else {
            return Plan::nothing();
        };
        // The Lease of an earlier Node with this name will be garbage-collected.
        if cache.object(key).is_some() {
            return Plan::nothing();
        }
        Plan::from_steps(vec![create(key, node, now)])
    }
}

fn key_of(node: &str) -> ObjectKey {
    ObjectKey::new(Lease::RESOURCE, namespace::NODE_LEASES, node)
}

fn create(key: &ObjectKey, node: &Object, now: Now) -> Step {
    // The heartbeat timeout, in whole seconds and at least one.
    let seconds = Timings::default().heartbeat_timeout.as_secs().max(1);
    let timestamp = format!("{:.6}", now.wall);
    Step::Create {
        resource: Lease::RESOURCE,
        object: json!({
            "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
            "metadata": {
                "name": key.name, "namespace": namespace::NODE_LEASES,
                "ownerReferences": [{
                    "apiVersion": "v1", "kind": "Node", "name": key.name, "uid": node.uid(),
                }],
            },
            "spec": {
                "holderIdentity": key.name, "leaseDurationSeconds": seconds,
                "acquireTime": timestamp, "renewTime": timestamp,
            },
        }),
    }
}
