//! Fair sharing between tenants by Dominant Resource Fairness (Ghodsi et al., NSDI 2011).
//!
//! A tenant is a namespace with a weight. Its share is its largest fraction of any cluster resource, divided by the
//! weight. At equal priority, pods of the tenant with the smallest share are scheduled first. They may preempt another
//! tenant's pods only if that tenant's share would afterwards still be at least as large as their own, so two tenants
//! never preempt each other in turn. Namespaces without a weight do not take part.

use std::collections::BTreeMap;

use podium_pod_lifecycle::resources::{Resources, Usage};
use podium_types::k8s::api::core::v1::Namespace;
use podium_types::kinds::core::namespace::WEIGHT;

use super::filter;
use crate::cache::Cache;
use crate::pod::Pod;
use crate::workload::annotation;

/// The fixed-point share of a tenant of weight 1 that uses the whole cluster. It is precise enough for one millicore
/// among 10,000 nodes at the maximum weight.
const WHOLE: i128 = 1 << 60;

/// The resource usage of each tenant (a namespace with a fair-share weight), including the current cycle's decisions.
#[derive(Default)]
pub(super) struct FairShares<'a> {
    allocatable: Resources,
    tenants: BTreeMap<&'a str, Tenant>,
}

struct Tenant {
    weight: i128,
    usage: Usage,
}

impl<'a> FairShares<'a> {
    /// Reads the tenants' weights and usage. The result has no tenants unless one of them has pending pods.
    pub(super) fn new(cache: &'a Cache) -> Self {
        let mut waiting: Vec<&str> =
            cache.pending_queues().map(|(pod_class, ..)| &*pod_class.namespace).collect();
        waiting.dedup();
        let mut waiting = waiting.into_iter().filter_map(|name| cache.named::<Namespace>("", name));
        let mut shares = Self::default();
        if !waiting.any(|namespace| read_weight(namespace).is_some()) {
            return shares;
        }
        for (key, namespace) in cache.all::<Namespace>() {
            let Some(weight) = read_weight(namespace) else { continue };
            let usage = cache.nodes().usage_of(&key.name).cloned().unwrap_or_default();
            shares.tenants.insert(&key.name, Tenant { weight, usage });
        }
        let ready = cache
            .nodes()
            .all()
            .filter(|(_, node_info)| node_info.node.as_deref().is_some_and(filter::ready));
        ready.for_each(|(_, node_info)| shares.allocatable.add(&node_info.allocatable));
        shares
    }

    /// A namespace's weighted dominant resource share, or `None` if it has no fair-share weight.
    pub(super) fn dominant_share(&self, namespace: &str) -> Option<i128> {
        self.share_after(namespace, |_| {})
    }

    /// Adds a placed pod to its tenant's usage.
    pub(super) fn add_pod(&mut self, pod: &Pod) {
        if let Some(tenant) = self.tenants.get_mut(&*pod.key.namespace) {
            tenant.usage.take(&pod.spec.resources);
        }
    }

    /// Subtracts a preempted pod from its tenant's usage.
    pub(super) fn remove_pod(&mut self, pod: &Pod) {
        if let Some(tenant) = self.tenants.get_mut(&*pod.key.namespace) {
            tenant.usage.release(&pod.spec.resources);
        }
    }

    /// Whether `pod` may preempt `holder`, in addition to the victims in `others`, without its tenant's share exceeding
    /// that of the holder's tenant.
    pub(super) fn allows_preemption(&self, holder: &Pod, others: &[&Pod], pod: &Pod) -> bool {
        let holder_namespace = &holder.key.namespace;
        let victims = others
            .iter()
            .chain([&holder])
            .filter(|victim| victim.key.namespace == *holder_namespace);
        let holder_share_after = self.share_after(holder_namespace, |usage| {
            victims.for_each(|victim| usage.release(&victim.spec.resources));
        });
        let pod_share_after =
            self.share_after(&pod.key.namespace, |usage| usage.take(&pod.spec.resources));
        pod_share_after.is_some()
            && pod_share_after <= holder_share_after
            && pod_share_after < self.dominant_share(holder_namespace)
    }

    /// A tenant's share after a `change` to its usage.
    fn share_after(&self, namespace: &str, change: impl FnOnce(&mut Usage)) -> Option<i128> {
        let tenant = self.tenants.get(namespace)?;
        let mut usage = tenant.usage.clone();
        change(&mut usage);
        let amounts = usage.requests.iter().chain([("pods", usage.pods.try_into().ok()?)]);
        let part = |(name, amount)| {
            i128::from(amount).saturating_mul(WHOLE).checked_div(self.allocatable.get(name).into())
        };
        amounts.filter_map(part).max().unwrap_or_default().checked_div(tenant.weight)
    }
}

/// A namespace without a valid, positive weight is not a tenant.
fn read_weight(namespace: &Namespace) -> Option<i128> {
    annotation(&namespace.metadata, WEIGHT)?.parse().ok().filter(|weight| *weight > 0)
}
