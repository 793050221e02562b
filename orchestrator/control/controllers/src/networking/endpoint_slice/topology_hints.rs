//! EndpointSlice topology hints for `trafficDistribution` (KEP-4444, KEP-3015).
//!
//! The older annotation `topology-mode: Auto` means "same zone" here. Kubernetes instead allocates endpoints by each
//! zone's CPUs, and silently disables hints if it cannot balance them.

use podium_types::k8s::api::core::v1::Service;
use podium_types::k8s::api::discovery::v1::{EndpointHints, ForNode, ForZone};

const ANNOTATIONS: [&str; 2] =
    ["service.kubernetes.io/topology-aware-hints", "service.kubernetes.io/topology-mode"];

/// A Service's traffic locality preference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TrafficDistribution {
    /// The client's zone.
    Zone,
    /// The client's node, else its zone.
    Node,
}

impl TrafficDistribution {
    /// Reads the preference. The annotation takes precedence over the field.
    pub(super) fn from_service(service: &Service) -> Option<Self> {
        let annotations = service.metadata.annotations.as_ref();
        let mode = ANNOTATIONS.iter().find_map(|name| annotations?.get(*name));
        if mode.is_some_and(|mode| mode.eq_ignore_ascii_case("auto")) {
            return Some(Self::Zone);
        }
        match service.spec.as_ref()?.traffic_distribution.as_deref()? {
            "PreferClose" | "PreferSameZone" => Some(Self::Zone),
            "PreferSameNode" => Some(Self::Node),
            _ => None,
        }
    }

    /// The hints for an endpoint on this node and in this zone.
    pub(super) fn hints(self, node: Option<&str>, zone: Option<&str>) -> Option<EndpointHints> {
        let node = node.filter(|_| self == Self::Node);
        (node.is_some() || zone.is_some()).then(|| EndpointHints {
            for_nodes: node.map(|name| vec![ForNode { name: name.to_owned() }]),
            for_zones: zone.map(|name| vec![ForZone { name: name.to_owned() }]),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn hints(distribution: Option<&str>, mode: &str, zone: Option<&str>) -> Value {
        let service = json!({"metadata": {"annotations": {ANNOTATIONS[1]: mode}}, "spec": {"trafficDistribution": distribution}});
        let nearness =
            TrafficDistribution::from_service(&serde_json::from_value(service).expect("a Service"));
        json!(nearness.and_then(|nearness| nearness.hints(Some("n1"), zone)))
    }

    #[test]
    fn hints_follow_service_traffic_distribution() {
        let (east, zone) = (Some("east"), json!({"forZones": [{"name": "east"}]}));
        assert_eq!(hints(None, "Disabled", east), Value::Null);
        assert_eq!(hints(None, "Auto", east), zone);
        assert_eq!(hints(Some("PreferClose"), "", east), zone);
        assert_eq!(hints(Some("PreferSameZone"), "", None), Value::Null);
        assert_eq!(hints(Some("PreferSameNode"), "", None), json!({"forNodes": [{"name": "n1"}]}));
        assert_eq!(hints(Some("PreferSameNode"), "Auto", east), zone);
    }
}
