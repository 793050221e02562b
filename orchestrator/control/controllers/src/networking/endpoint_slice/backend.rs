//! A pod seen as a Service endpoint, without copying its data. Used by the EndpointSlice controller.
//!
//! A large Service has thousands of endpoints, but they change one at a time. Pods are therefore compared with existing
//! endpoints in place, and endpoint objects are built only for slices that must be written.

use podium_types::k8s::api::core::v1::{ObjectReference, Service};
use podium_types::k8s::api::discovery::v1::{Endpoint, EndpointConditions, EndpointHints};
use podium_types::stack_annotations::{self, ALL_PORTS};

use super::topology_hints::TrafficDistribution;
use crate::pod::Pod;

/// A pod that backs a Service.
#[derive(Debug, Clone, Copy)]
pub(super) struct Backend<'a> {
    pod: &'a Pod,
    address: &'a str,
    /// Whether the pod should receive new connections.
    ready: bool,
    hostname: Option<&'a str>,
    zone: Option<&'a str>,
    traffic_distribution: Option<TrafficDistribution>,
}

impl<'a> Backend<'a> {
    /// Describes a pod as an endpoint of `service`. Its hostname is published only if its subdomain is the Service's
    /// name.
    pub(super) fn new(
        service: &Service,
        pod: &'a Pod,
        address: &'a str,
        zone: Option<&'a str>,
    ) -> Self {
        let publish = service.spec.as_ref().and_then(|spec| spec.publish_not_ready_addresses);
        // A terminating pod on a lost machine would otherwise keep its share of the connections.
        let is_withdrawn =
            pod.terminating() && stack_annotations::is_true(&service.metadata, ALL_PORTS);
        let network = &pod.network;
        let is_in_subdomain =
            network.subdomain.is_some() && network.subdomain == service.metadata.name;
        Self {
            pod,
            address,
            ready: (publish == Some(true) && !is_withdrawn) || (pod.ready() && !pod.terminating()),
            hostname: if is_in_subdomain { network.hostname.as_deref() } else { None },
            zone,
            traffic_distribution: TrafficDistribution::from_service(service),
        }
    }

    /// The pod's UID, which identifies the backend.
    pub(super) fn uid(&self) -> &'a str {
        &self.pod.metadata.uid
    }

    fn conditions(&self) -> EndpointConditions {
        EndpointConditions {
            ready: Some(self.ready),
            serving: Some(self.pod.ready()),
            terminating: Some(self.pod.terminating()),
        }
    }

    fn node(&self) -> Option<&str> {
        Some(&*self.pod.node).filter(|node| !node.is_empty())
    }

    fn hints(&self) -> Option<EndpointHints> {
        self.traffic_distribution?.hints(self.node(), self.zone)
    }

    /// Builds the pod's endpoint.
    pub(super) fn endpoint(&self) -> Endpoint {
        let pod = self.pod;
        Endpoint {
            addresses: vec![self.address.to_owned()],
            conditions: Some(self.conditions()),
            hints: self.hints(),
            hostname: self.hostname.map(str::to_owned),
            node_name: self.node().map(str::to_owned),
            target_ref: Some(ObjectReference {
                kind: Some("Pod".to_owned()),
                namespace: Some(pod.key.namespace.clone()),
                name: Some(pod.key.name.clone()),
                uid: Some(self.uid().to_owned()),
                ..ObjectReference::default()
            }),
            zone: self.zone.map(str::to_owned),
            ..Endpoint::default()
        }
    }

    /// Whether `endpoint` equals the result of [`Backend::endpoint`]. The caller has already matched the pod's UID.
    pub(super) fn matches_endpoint(&self, endpoint: &Endpoint) -> bool {
        let Endpoint {
            addresses,
            conditions,
            deprecated_topology: None,
            hints,
            hostname,
            node_name,
            target_ref: Some(target),
            zone,
        } = endpoint
        else {
            return false;
        };
        let pod = &self.pod.key;
        addresses.len() == 1
            && addresses[0] == self.address
            && *conditions == Some(self.conditions())
            && *hints == self.hints()
            && hostname.as_deref() == self.hostname
            && node_name.as_deref() == self.node()
            && zone.as_deref() == self.zone
            && target.name.as_ref() == Some(&pod.name)
            && target.namespace.as_ref() == Some(&pod.namespace)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use podium_types::ObjectKey;
    use podium_types::k8s::api::core::v1::Service;
    use podium_types::kind::resources;

    use super::{Backend, TrafficDistribution};
    use crate::cache::Interner;
    use crate::pod::Pod;

    #[test]
    fn backend_matches_its_endpoint_only_while_all_fields_are_equal() {
        let key = Arc::new(ObjectKey::new(resources::PODS, "default", "web-0"));
        let json =
            br#"{"metadata": {"uid": "u"}, "spec": {"nodeName": "n1", "hostname": "web-0"}}"#;
        let pod = Pod::decode(&key, 1, &json[..].into(), &mut Interner::default()).expect("a pod");
        let service = Service::default();
        let backend = Backend::new(&service, &pod, "10.0.0.7", None);
        let endpoint = backend.endpoint();
        assert!(backend.matches_endpoint(&endpoint));
        let others = [
            Backend { address: "10.0.0.8", ..backend },
            Backend { ready: true, ..backend },
            Backend { hostname: Some("web-0"), ..backend },
            Backend { zone: Some("east"), ..backend },
            Backend { traffic_distribution: Some(TrafficDistribution::Node), ..backend },
        ];
        for other in others {
            assert!(!other.matches_endpoint(&endpoint), "{other:?}");
            assert!(other.matches_endpoint(&other.endpoint()), "{other:?}");
        }
    }
}
