//! Pod quality-of-service (QoS) class, which determines the kernel's reclaim order.

use podium_types::k8s::api::core::v1::Pod;
use podium_types::qos::{self, QosClass};

/// The QoS class from the pod's status, or computed from its spec if the status has none.
#[must_use]
pub fn qos_class(pod: &Pod) -> QosClass {
    let reported = pod.status.as_ref().and_then(|status| status.qos_class.as_deref());
    reported.and_then(QosClass::named).unwrap_or_else(|| {
        let spec = pod.spec.as_ref().and_then(|spec| podium_types::to_value(spec).ok());
        qos::class_of(&spec.unwrap_or_default())
    })
}

#[cfg(test)]
mod tests {
    use podium_types::k8s::api::core::v1::Pod;
    use podium_types::qos::QosClass;
    use serde_json::{Value, json};

    use super::qos_class;

    fn class_of(resources: &[Value]) -> QosClass {
        let containers: Vec<_> = resources
            .iter()
            .enumerate()
            .map(|(index, resources)| json!({"name": format!("c{index}"), "resources": resources}))
            .collect();
        let pod: Pod =
            serde_json::from_value(json!({"spec": {"containers": containers}})).expect("a pod");
        qos_class(&pod)
    }

    #[test]
    fn qos_class_depends_on_requests_and_limits_of_all_containers() {
        let none = json!({});
        let request = json!({"requests": {"cpu": "100m", "memory": "100Mi"}});
        let full = json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1000m", "memory": "1024Mi"}});
        let limits = json!({"limits": {"cpu": "1", "memory": "1Gi"}});
        assert_eq!(class_of(std::slice::from_ref(&none)), QosClass::BestEffort);
        assert_eq!(class_of(&[request]), QosClass::Burstable);
        assert_eq!(class_of(std::slice::from_ref(&full)), QosClass::Guaranteed);
        assert_eq!(class_of(&[limits]), QosClass::Guaranteed);
        assert_eq!(class_of(&[full, none]), QosClass::Burstable);
        assert_eq!(class_of(&[json!({"limits": {"memory": "1Gi"}})]), QosClass::Burstable);
    }
}
