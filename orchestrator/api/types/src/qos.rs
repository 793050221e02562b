//! Pod quality of service (QoS) classes, which determine the eviction order when a node runs out of memory.

use std::fmt;

use serde_json::Value;

use crate::object::list_at;
use crate::quantity;

/// A pod's QoS class, ordered from evicted last to evicted first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum QosClass {
    /// Every container has CPU and memory limits, and equal requests.
    Guaranteed,
    /// Some container requests or limits something.
    Burstable,
    /// No container has requests or limits.
    BestEffort,
}

impl QosClass {
    /// Returns the value used in `status.qosClass`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Guaranteed => "Guaranteed",
            Self::Burstable => "Burstable",
            Self::BestEffort => "BestEffort",
        }
    }

    /// Parses the class name that the API server assigned at pod creation.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        [Self::Guaranteed, Self::Burstable, Self::BestEffort]
            .into_iter()
            .find(|class| class.as_str() == name)
    }
}

impl fmt::Display for QosClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Computes the QoS class from the containers' CPU and memory, or from pod-level resources if they are set.
#[must_use]
pub fn class_of(spec: &Value) -> QosClass {
    let is_set = |list: &Value| list.as_object().is_some_and(|amounts| !amounts.is_empty());
    let pod_level = spec
        .get("resources")
        .filter(|resources| is_set(&resources["limits"]) || is_set(&resources["requests"]));
    let containers =
        ["initContainers", "containers"].into_iter().flat_map(|list| list_at(spec, &[list]));
    let requirements: Vec<Option<&Value>> = match pod_level {
        Some(resources) => vec![Some(resources)],
        None => containers.map(|container| container.get("resources")).collect(),
    };
    let mut has_any = false;
    let mut is_guaranteed = true;
    for resources in requirements {
        let amount = |list: &str, name: &str| {
            let amount = resources?.get(list)?.get(name)?;
            quantity::from_value(amount).filter(|amount| !amount.is_zero())
        };
        for name in ["cpu", "memory"] {
            let limit = amount("limits", name);
            let request = amount("requests", name);
            has_any |= limit.is_some() || request.is_some();
            is_guaranteed &= limit.is_some() && (request.is_none() || request == limit);
        }
    }
    match (has_any, is_guaranteed) {
        (false, _) => QosClass::BestEffort,
        (true, true) => QosClass::Guaranteed,
        (true, false) => QosClass::Burstable,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::class_of;

    #[test]
    fn qos_class_follows_requests_and_limits_of_all_containers() {
        let class = |resources: &[Value]| {
            let containers: Vec<Value> =
                resources.iter().map(|resources| json!({"resources": resources})).collect();
            class_of(&json!({"containers": containers})).as_str()
        };
        let full = json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1000m", "memory": "1024Mi"}});
        assert_eq!(class(&[json!({})]), "BestEffort");
        assert_eq!(class(&[json!({"requests": {"cpu": "0"}})]), "BestEffort");
        assert_eq!(class(std::slice::from_ref(&full)), "Guaranteed");
        assert_eq!(class(&[full.clone(), json!({})]), "Burstable");
        assert_eq!(
            class(&[json!({"limits": {"cpu": "1"}, "requests": {"cpu": "1"}})]),
            "Burstable"
        );
        assert_eq!(
            class(&[
                full,
                json!({"limits": {"cpu": "1", "memory": "1"}, "requests": {"cpu": "1", "memory": "0"}})
            ]),
            "Guaranteed"
        );
    }
}
