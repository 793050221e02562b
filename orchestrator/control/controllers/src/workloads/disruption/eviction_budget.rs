//! Predicts whether PodDisruptionBudgets allow a batch of evictions that a controller is planning. It follows the same
//! rules as the Eviction API, which makes the final decision.

use std::collections::BTreeMap;

use podium_types::ObjectKey;
use podium_types::k8s::api::policy::v1::PodDisruptionBudget;

use crate::cache::Cache;
use crate::object::Typed as _;
use crate::pod::{Phase, Pod};
use crate::selector;

/// The disruptions that one plan has consumed from each budget.
#[derive(Debug, Clone, Default)]
pub(crate) struct EvictionBudget<'a>(BTreeMap<&'a ObjectKey, i32>);

/// The reason why a pod cannot be evicted.
pub(crate) enum EvictionBlocker<'a> {
    /// Other pods in this plan have used up the budget.
    Later,
    /// This budget allows no disruption.
    By(&'a ObjectKey),
    /// The pod matches several budgets, which the Eviction API rejects.
    BySeveral,
}

impl<'a> EvictionBudget<'a> {
    /// Charges the eviction of a pod to its budget.
    pub(crate) fn take(&mut self, cache: &'a Cache, pod: &Pod) -> Result<(), EvictionBlocker<'a>> {
        match find_budget(cache, pod) {
            Budget::None => Ok(()),
            Budget::Several => Err(EvictionBlocker::BySeveral),
            Budget::Some { key, allowed: ..=0 } => Err(EvictionBlocker::By(key)),
            Budget::Some { key, allowed } => {
                let taken = self.0.entry(key).or_default();
                if *taken >= allowed {
                    return Err(EvictionBlocker::Later);
                }
                *taken = taken.saturating_add(1);
                Ok(())
            }
        }
    }
}

/// The budget that a pod's eviction is charged to.
pub(crate) enum Budget<'a> {
    None,
    Some { key: &'a ObjectKey, allowed: i32 },
    Several,
}

/// Finds the budget that a pod's eviction would be charged to. An unready pod is free if the budget's policy allows it,
/// and a budget with an outdated status allows nothing.
pub(crate) fn find_budget<'a>(cache: &'a Cache, pod: &Pod) -> Budget<'a> {
    // Evicting a pod that is not running causes no disruption.
    if pod.phase != Phase::Running {
        return Budget::None;
    }
    let labels = &pod.pod_class.labels;
    let selects = |budget: &PodDisruptionBudget| {
        let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        selector.is_some_and(|selector| selector::selects(selector, Some(labels)))
    };
    let budgets = cache.selecting::<PodDisruptionBudget>(&pod.key.namespace, labels);
    let mut budgets = budgets.filter(|(_, budget)| selects(budget));
    let Some((key, budget)) = budgets.next() else { return Budget::None };
    if budgets.next().is_some() {
        return Budget::Several;
    }
    let status = budget.status.clone().unwrap_or_default();
    let healthy = status.current_healthy;
    let desired = status.desired_healthy;
    let policy =
        budget.spec.as_ref().and_then(|spec| spec.unhealthy_pod_eviction_policy.as_deref());
    let is_healthy_enough = healthy >= desired && desired.unwrap_or_default() > 0;
    if !pod.ready() && (policy == Some("AlwaysAllow") || is_healthy_enough) {
        return Budget::None;
    }
    let is_status_current = status.observed_generation >= budget.metadata.generation;
    let allowed =
        if is_status_current { status.disruptions_allowed.unwrap_or_default() } else { 0 };
    Budget::Some { key, allowed }
}

/// Whether a budget covers a pod that is on another node than `node` and is not ready, so that waiting may help.
pub(crate) fn has_unready_pod_elsewhere(cache: &Cache, budget: &ObjectKey, node: &str) -> bool {
    let spec = cache.get::<PodDisruptionBudget>(budget).and_then(|budget| budget.spec.as_ref());
    let Some(selector) = spec.and_then(|spec| spec.selector.as_ref()) else { return false };
    let objects = cache.in_namespace::<Pod>(&budget.namespace);
    objects.filter_map(|object| Pod::from_view(&object.view)).any(|pod| {
        let is_elsewhere = pod.bound() && *pod.node != *node;
        let is_unready = !pod.finished() && !pod.ready();
        is_elsewhere && is_unready && selector::selects(selector, Some(&pod.pod_class.labels))
    })
}
