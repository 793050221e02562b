//! Memory eviction policy (the kubelet's node-pressure eviction).
//!
//! Pods are evicted one at a time: first those above their request, then by lowest priority, then by largest excess.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use podium_types::k8s::api::core::v1::Pod;
use podium_types::problem::PodFailure;
use podium_types::quantity::Quantity;

use super::{
    CLEANUP_TIMEOUT, Eviction, PRESSURE_TRANSITION_PERIOD, eviction, is_critical, priority, uid_of,
};
use crate::resources::pod_requests;

#[derive(Debug, Clone, Copy)]
pub struct NodeMemory {
    pub available_bytes: u64,
    pub threshold_bytes: u64,
}

#[derive(Debug, Clone)]
pub struct PodMemory {
    pub pod: Arc<Pod>,
    pub working_set_bytes: u64,
}

/// The memory eviction state of one node. All times are monotonic.
#[derive(Debug, Default)]
pub struct MemoryEvictions {
    last_shortage_at: Option<Duration>,
    /// Eviction times of pods that have not stopped yet, by UID.
    evicting: BTreeMap<String, Duration>,
}

impl MemoryEvictions {
    /// Selects the next pod to evict. `measure_pods` is called only if memory is short.
    pub fn decide(
        &mut self,
        now: Duration,
        node: NodeMemory,
        measure_pods: impl FnOnce() -> Vec<PodMemory>,
    ) -> Option<Eviction> {
        if node.available_bytes >= node.threshold_bytes {
            return None;
        }
        self.last_shortage_at = Some(now);
        let pods = measure_pods();
        self.evicting.retain(|uid, _| pods.iter().any(|usage| uid_of(&usage.pod) == uid));
        if self.evicting.values().any(|since| now.saturating_sub(*since) < CLEANUP_TIMEOUT) {
            return None;
        }
        let is_candidate = |usage: &&PodMemory| {
            usage.working_set_bytes > 0
                && !is_critical(&usage.pod)
                && !self.evicting.contains_key(uid_of(&usage.pod))
        };
        let victim = pods.iter().filter(is_candidate).min_by_key(|usage| rank(usage))?;
        self.evicting.insert(uid_of(&victim.pod).to_owned(), now);
        Some(eviction(&victim.pod, describe(victim, node)))
    }

    /// Whether the node has the MemoryPressure condition, which outlasts a shortage so that replacement pods go
    /// elsewhere.
    #[must_use]
    pub fn has_pressure(&self, now: Duration) -> bool {
        self.last_shortage_at.is_some_and(|at| now.saturating_sub(at) < PRESSURE_TRANSITION_PERIOD)
    }
}

fn rank(usage: &PodMemory) -> (bool, i32, Reverse<i64>) {
    let excess_bytes = to_quantity(usage.working_set_bytes)
        .value()
        .saturating_sub(pod_requests(&usage.pod).memory_bytes());
    (excess_bytes <= 0, priority(&usage.pod), Reverse(excess_bytes))
}

fn describe(victim: &PodMemory, node: NodeMemory) -> String {
    let [threshold, available, used] =
        [node.threshold_bytes, node.available_bytes, victim.working_set_bytes].map(to_quantity);
    let request = Quantity::from_bytes(pod_requests(&victim.pod).memory_bytes());
    format!(
        "{} Threshold quantity: {threshold}, available: {available}. The pod was using {used}, request is {request}. ",
        PodFailure::NodeLow { resource: "memory" }
    )
}

/// Rounds down to kibibytes.
fn to_quantity(bytes: u64) -> Quantity {
    Quantity::from_bytes(i64::try_from(bytes & !1023).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const SHORT: NodeMemory = NodeMemory { available_bytes: 99 << 20, threshold_bytes: 100 << 20 };

    fn pod(uid: &str, priority: i32, request: &str, used_mib: u64) -> PodMemory {
        let containers = json!([{"name": "c", "resources": {"requests": {"memory": request}}}]);
        let pod = json!({"metadata": {"uid": uid}, "spec": {"priority": priority, "containers": containers}});
        PodMemory {
            pod: Arc::new(serde_json::from_value(pod).unwrap()),
            working_set_bytes: used_mib << 20,
        }
    }

    #[test]
    fn pods_are_evicted_one_at_a_time_in_the_order_of_the_kubelet() {
        let mut pods = vec![
            pod("critical", 2_000_000_000, "0", 900),
            pod("far-below-request", -1, "1Gi", 500),
            pod("just-below-request", -1, "100Mi", 99),
            pod("important", 10, "0", 800),
            pod("small-excess", 0, "400Mi", 410),
            pod("large-excess", 0, "0", 20),
        ];
        let mut evictions = MemoryEvictions::default();
        while let Some(decided) = evictions.decide(Duration::ZERO, SHORT, || pods.clone()) {
            assert_eq!(evictions.decide(Duration::from_secs(29), SHORT, || pods.clone()), None);
            assert_eq!(decided.uid, uid_of(&pods.pop().unwrap().pod));
            assert!(decided.verdict.message.starts_with(
                "The node was low on resource: memory. Threshold quantity: 100Mi, available: 99Mi."
            ));
        }
        assert_eq!(pods.len(), 1);
    }

    #[test]
    fn pressure_outlasts_the_shortage_but_evicts_nothing() {
        let mut evictions = MemoryEvictions::default();
        assert!(!evictions.has_pressure(Duration::ZERO));
        evictions.decide(Duration::ZERO, SHORT, Vec::new);
        let enough = NodeMemory { available_bytes: 100 << 20, ..SHORT };
        assert_eq!(
            evictions.decide(Duration::from_secs(1), enough, || vec![pod("a", 0, "0", 1)]),
            None
        );
        assert_eq!(
            [299, 300].map(|seconds| evictions.has_pressure(Duration::from_secs(seconds))),
            [true, false]
        );
    }
}
