//! Informational Lease `kube-system/podium-leader`, which shows users and tools the current leader.
//!
//! It is not used for leader election: the store elects its leader, and each write carries the leader's term. The Lease
//! is written only when the leader changes. Renewing it every few seconds, as Kubernetes does, would keep an idle
//! cluster's disks busy. It therefore has no duration, and names a dead leader until a successor takes over.

use podium_types::k8s::api::coordination::v1::Lease;
use podium_types::{Now, ObjectKey, Step, namespace};
use serde_json::json;

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::{Object, Typed};
use crate::plan::Plan;

/// The name of the Lease.
pub const NAME: &str = podium_types::kinds::coordination::lease::LEADER;

/// The controller that maintains the leader Lease.
#[derive(Debug, Clone, Default)]
pub struct LeaderLease {
    /// The leader's node name. If it is empty, the Lease is left unchanged.
    pub holder: String,
}

impl Controller for LeaderLease {
    fn name(&self) -> &'static str {
        "leader-lease-controller"
    }

    fn keys_for(&self, _: &Cache, change: &Change) -> Vec<ObjectKey> {
        if *change.key == key() || *change.key == ObjectKey::of_namespace(namespace::SYSTEM) {
            vec![key()]
        } else {
            Vec::new()
        }
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let home = cache.object(&ObjectKey::of_namespace(namespace::SYSTEM));
        if self.holder.is_empty() || home.is_none_or(Object::terminating) {
            return Plan::nothing();
        }
        let steps = match (cache.object(key), cache.get::<Lease>(key)) {
            (None, _) => vec![self.create(now)],
            (Some(object), Some(lease)) if !object.terminating() => {
                self.take_over(key, lease, now).into_iter().collect()
            }
            (Some(_), _) => Vec::new(),
        };
        Plan::from_steps(steps)
    }
}

pub(crate) fn key() -> ObjectKey {
    ObjectKey::new(Lease::RESOURCE, namespace::SYSTEM, NAME)
}

impl LeaderLease {
    fn create(&self, now: Now) -> Step {
        Step::Create {
            resource: Lease::RESOURCE,
            object: json!({
                "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
                "metadata": {"name": NAME, "namespace": namespace::SYSTEM},
                "spec": self.spec(0, now),
            }),
        }
    }

    fn take_over(&self, key: &ObjectKey, lease: &Lease, now: Now) -> Option<Step> {
        let spec = lease.spec.as_ref();
        if spec.and_then(|spec| spec.holder_identity.as_ref()) == Some(&self.holder) {
            return None;
        }
        let transitions = spec.and_then(|spec| spec.lease_transitions).unwrap_or_default();
        Some(Step::Patch {
            key: key.clone(),
            subresource: None,
            patch: json!({
                "metadata": {
                    "uid": lease.metadata.uid, "resourceVersion": lease.metadata.resource_version,
                },
                "spec": self.spec(transitions.saturating_add(1), now),
            }),
        })
    }

    fn spec(&self, transitions: i32, now: Now) -> serde_json::Value {
        let moment = format!("{:.6}", now.wall);
        json!({
            "holderIdentity": self.holder, "leaseTransitions": transitions,
            "acquireTime": moment, "renewTime": moment,
        })
    }
}
