//! Collects the findings of a `podium plan` simulation: blockers, warnings, and effects that cannot be predicted. Also
//! detects Service and volume outages while the simulation runs.

use std::collections::BTreeSet;

use podium_controllers::Cache;
use podium_controllers::pod::Pod;
use podium_controllers::volumes::storage::availability::{VolumeImpact, affected_claims};
use podium_diagnostics::plan::Finding;
use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::Service;

/// Tells whether the named node is running.
pub(crate) type IsUp<'a> = &'a dyn Fn(&str) -> bool;

/// Why machines are down.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outage {
    Permanent,
    Reboot,
}

/// Whether a Service selects a Ready pod on a running node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Endpoints {
    Ready,
    Empty,
    /// There is no such Service, or it has no selector.
    Unmanaged,
}

#[derive(Default)]
pub(crate) struct Findings {
    pub(crate) blockers: BTreeSet<Finding>,
    pub(crate) warnings: BTreeSet<Finding>,
    /// What `podium why` finds in the result. These are blockers of the objects that have no other.
    pub(crate) diagnosed: Vec<Finding>,
    pub(crate) unknowns: BTreeSet<String>,
    /// The namespace and name of each image that a node would have to pull.
    pub(crate) pulled_images: BTreeSet<(String, String)>,
    /// See [`podium_diagnostics::plan::PlanReport::claim_nodes`].
    pub(crate) claim_nodes: std::collections::BTreeMap<String, String>,
    /// The Services that had no Ready pod at some point.
    pub(crate) interrupted_services: BTreeSet<ObjectKey>,
    /// The scheduled pods that cannot start, and why.
    pub(crate) stalled_pods:
        std::collections::BTreeMap<ObjectKey, (podium_diagnostics::Reason, String)>,
}

impl Findings {
    pub(crate) fn block(&mut self, reason: &str, object: String, message: String) {
        self.blockers.insert(Finding { reason: reason.to_owned(), object, message });
    }

    pub(crate) fn warn(&mut self, reason: &str, object: String, message: String) {
        self.warnings.insert(Finding { reason: reason.to_owned(), object, message });
    }

    /// Records the warnings that kubectl would print for a write.
    pub(crate) fn add_api_warnings(&mut self, object: &str, warnings: Vec<String>) {
        for warning in warnings {
            self.warn("APIWarning", object.to_owned(), format!("gets a warning: {warning}"));
        }
    }

    /// Records the Services that select `pod` and have no Ready pod left.
    pub(crate) fn check_services(&mut self, cache: &Cache, pod: &Pod, is_up: IsUp<'_>) {
        for (key, _) in cache.selecting::<Service>(&pod.key.namespace, &pod.pod_class.labels) {
            if read_endpoints(cache, key, is_up) == Endpoints::Empty {
                self.interrupted_services.insert((**key).clone());
            }
        }
    }

    /// Records the immediate effect on Services and volumes when the nodes in `down` fail permanently or reboot.
    pub(crate) fn record_outage(
        &mut self,
        cache: &Cache,
        down: &[String],
        is_up: IsUp<'_>,
        outage: Outage,
    ) {
        for pod in down.iter().flat_map(|node| cache.pods_on(node)) {
            self.check_services(cache, pod, is_up);
        }
        let when = match outage {
            Outage::Permanent => format!("without {}", down.join(", ")),
            Outage::Reboot => format!("during the reboot of {}", down.join(", ")),
        };
        for (key, impact) in affected_claims(cache, down, is_up) {
            let object = describe("PersistentVolumeClaim", key);
            if impact == VolumeImpact::Degraded {
                self.warn("VolumeDegraded", object, format!("has fewer in-sync replicas {when}"));
            } else if outage == Outage::Permanent {
                self.block("VolumeUnavailable", object, format!("is unavailable {when}"));
            } else {
                self.warn("VolumeUnavailable", object, format!("is unavailable {when}"));
            }
        }
    }
}

/// Finds out whether a Service would have endpoints, without waiting for its EndpointSlices.
pub(crate) fn read_endpoints(cache: &Cache, key: &ObjectKey, is_up: IsUp<'_>) -> Endpoints {
    let selector =
        cache.get::<Service>(key).and_then(|service| service.spec.as_ref()?.selector.as_ref());
    let Some(selector) = selector.filter(|selector| !selector.is_empty()) else {
        return Endpoints::Unmanaged;
    };
    let groups = cache.pod_counts_matching(&key.namespace, Some(selector));
    let groups = groups.filter(|(group, _)| {
        selector.iter().all(|(name, value)| group.labels.get(name) == Some(value))
    });
    let mut pods = groups.flat_map(|(_, counts)| counts.pods());
    if pods.any(|pod| is_serving(pod, is_up)) { Endpoints::Ready } else { Endpoints::Empty }
}

pub(crate) fn is_serving(pod: &Pod, is_up: IsUp<'_>) -> bool {
    pod.active() && pod.ready() && is_up(&pod.node)
}

/// Formats an object reference as `Kind namespace/name`, or `Kind name` for a cluster-scoped object.
pub(crate) fn describe(kind: &str, ObjectKey { namespace, name, .. }: &ObjectKey) -> String {
    if namespace.is_empty() {
        format!("{kind} {name}")
    } else {
        format!("{kind} {namespace}/{name}")
    }
}
