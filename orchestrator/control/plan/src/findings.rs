//! Collects the findings of a `podium plan` simulation: blockers, warnings, and effects that cannot be predicted. Also
//! detects Service and volume outages while the simulation runs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use podium_controllers::Cache;
use podium_controllers::pod::Pod;
use podium_controllers::volumes::storage::availability::{VolumeImpact, affected_claims};
use podium_diagnostics::plan::Finding;
use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::Service;

/// The reason of a listed object that the action deletes.
pub(crate) const OBJECT_DELETED: &str = "ObjectDeleted";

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
    /// What the action takes away although it is in use. These are blockers, beside any other of their object.
    pub(crate) blocking_losses: BTreeSet<Finding>,
    /// What else it takes away.
    pub(crate) other_losses: BTreeSet<Finding>,
    pub(crate) unknowns: BTreeSet<String>,
    /// What is assumed about operators, each with the namespace of its workload.
    pub(crate) operator_notes: BTreeSet<(String, String)>,
    /// Each pod whose node would have to pull an image, with that image.
    pub(crate) pulled_images: BTreeSet<(ObjectKey, String)>,
    /// See [`podium_diagnostics::plan::PlanReport::claim_nodes`].
    pub(crate) claim_nodes: BTreeMap<String, String>,
    /// The Services that had no Ready pod at some point.
    pub(crate) interrupted_services: BTreeSet<ObjectKey>,
    /// The scheduled pods that cannot start, and why.
    pub(crate) stalled_pods: BTreeMap<ObjectKey, (podium_diagnostics::Reason, String)>,
}

impl Findings {
    pub(crate) fn block(&mut self, reason: &str, object: String, message: String) {
        self.blockers.insert(Finding { reason: reason.to_owned(), object, message });
    }

    pub(crate) fn warn(&mut self, reason: &str, object: String, message: String) {
        self.warnings.insert(Finding { reason: reason.to_owned(), object, message });
    }

    pub(crate) fn block_loss(&mut self, reason: &str, object: String, message: String) {
        self.blocking_losses.insert(Finding { reason: reason.to_owned(), object, message });
    }

    pub(crate) fn list_loss(&mut self, reason: &str, object: String, message: String) {
        self.other_losses.insert(Finding { reason: reason.to_owned(), object, message });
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
    match cache.get::<Service>(key).filter(|service| find_selector(service).is_some()) {
        None => Endpoints::Unmanaged,
        Some(service) if find_serving_pod(cache, &key.namespace, service, is_up).is_some() => {
            Endpoints::Ready
        }
        Some(_) => Endpoints::Empty,
    }
}

/// Returns a Ready pod on a running node that a Service selects.
pub(crate) fn find_serving_pod(
    cache: &Cache,
    namespace: &str,
    service: &Service,
    is_up: IsUp<'_>,
) -> Option<Arc<Pod>> {
    let selector = find_selector(service)?;
    let groups = cache.pod_counts_matching(namespace, Some(selector));
    let groups = groups.filter(|(group, _)| {
        selector.iter().all(|(name, value)| group.labels.get(name) == Some(value))
    });
    let mut pods = groups.flat_map(|(_, counts)| counts.pods());
    pods.find(|pod| is_serving(pod, is_up)).cloned()
}

fn find_selector(service: &Service) -> Option<&BTreeMap<String, String>> {
    service.spec.as_ref()?.selector.as_ref().filter(|selector| !selector.is_empty())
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
