//! Service endpoint selection for connections that originate on or enter through a node, as in kube-proxy.
//!
//! Shared by the node, which programs the kernel, and by `podium path`, which explains the result. Implements traffic
//! policies (KEP-2086), terminating endpoints (KEP-1669) and topology hints (KEP-4444, KEP-3015).

use std::net::IpAddr;

use crate::k8s::api::core::v1::ServicePort;
use crate::k8s::api::discovery::v1::{Endpoint, EndpointPort, EndpointSlice};

/// The label that links an EndpointSlice to its Service.
pub const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// The label that holds a node's zone.
pub const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// The node for which endpoints are selected.
#[derive(Debug, Clone, Copy)]
pub struct NodeTopology<'a> {
    pub node: &'a str,
    pub zone: Option<&'a str>,
}

/// An endpoint address and port for one Service port.
#[derive(Debug, Clone, Copy)]
pub struct Backend<'a> {
    /// A pod IP, or any other address listed in the EndpointSlice.
    pub address: IpAddr,
    /// The target port.
    pub port: u16,
    /// The entry in the EndpointSlice.
    pub endpoint: &'a Endpoint,
}

impl Backend<'_> {
    /// Whether the endpoint is ready. An unset condition counts as ready, as specified for EndpointConditions in
    /// discovery/v1.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true)
    }

    /// Whether the endpoint is on `node`.
    #[must_use]
    pub fn is_on(&self, node: &str) -> bool {
        self.endpoint.node_name.as_deref() == Some(node)
    }

    fn is_serving_terminating(&self) -> bool {
        let conditions = self.endpoint.conditions.as_ref();
        conditions.is_some_and(|conditions| {
            conditions.serving != Some(false) && conditions.terminating == Some(true)
        })
    }

    fn nodes(&self) -> Vec<&str> {
        let hints = self.endpoint.hints.iter().flat_map(|hints| hints.for_nodes.iter().flatten());
        hints.map(|hint| hint.name.as_str()).collect()
    }

    fn zones(&self) -> Vec<&str> {
        let hints = self.endpoint.hints.iter().flat_map(|hints| hints.for_zones.iter().flatten());
        hints.map(|hint| hint.name.as_str()).collect()
    }
}

/// The rule that selected the endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SelectionReason {
    /// All ready endpoints.
    Ready,
    /// Ready endpoints with a hint for this node.
    SameNode,
    /// Ready endpoints with a hint for this node's zone.
    SameZone,
    /// Terminating endpoints that are still serving, because none is ready.
    Terminating,
}

/// Returns all endpoints of one IP family for a Service port, ready or not.
pub fn for_port<'a>(
    slices: impl Iterator<Item = &'a EndpointSlice>,
    port: &ServicePort,
    ipv6: bool,
) -> Vec<Backend<'a>> {
    let mut backends = Vec::new();
    for slice in slices.filter(|slice| slice.address_type == if ipv6 { "IPv6" } else { "IPv4" }) {
        let slice_port =
            slice.ports.iter().flatten().find(|candidate| is_same_port(candidate, port));
        let Some(port) = slice_port.and_then(|slice_port| u16::try_from(slice_port.port?).ok())
        else {
            continue;
        };
        for endpoint in slice.endpoints.iter().flatten() {
            let addresses =
                endpoint.addresses.iter().filter_map(|address| address.parse::<IpAddr>().ok());
            let addresses = addresses.filter(|address| address.is_ipv6() == ipv6);
            backends.extend(addresses.map(|address| Backend { address, port, endpoint }));
        }
    }
    backends
}

/// Whether a port of an EndpointSlice has the name and protocol of a Service port.
fn is_same_port(slice_port: &EndpointPort, port: &ServicePort) -> bool {
    slice_port.name.as_deref().unwrap_or_default() == port.name.as_deref().unwrap_or_default()
        && slice_port.protocol.as_deref().unwrap_or("TCP")
            == port.protocol.as_deref().unwrap_or("TCP")
}

/// Selects the endpoints that receive connections under a traffic policy (`Local` or any other). The result may be
/// empty.
#[must_use]
pub fn select<'a>(
    backends: &[Backend<'a>],
    policy: Option<&str>,
    topology: NodeTopology<'_>,
) -> (Vec<Backend<'a>>, SelectionReason) {
    let is_local = policy == Some("Local");
    let allowed =
        backends.iter().filter(|backend| !is_local || backend.is_on(topology.node)).copied();
    let ready: Vec<_> = allowed.clone().filter(Backend::is_ready).collect();
    if ready.is_empty() {
        return (
            allowed.filter(Backend::is_serving_terminating).collect(),
            SelectionReason::Terminating,
        );
    }
    if !is_local {
        if let Some(nearby) = filter_by_hints(&ready, topology.node, Backend::nodes) {
            return (nearby, SelectionReason::SameNode);
        }
        if let Some(nearby) =
            topology.zone.and_then(|zone| filter_by_hints(&ready, zone, Backend::zones))
        {
            return (nearby, SelectionReason::SameZone);
        }
    }
    (ready, SelectionReason::Ready)
}

/// Returns the endpoints with a hint for `location`, a node or a zone. Hints are used only if every endpoint has them
/// (not so while they are being added or removed) and at least one matches.
fn filter_by_hints<'a>(
    ready: &[Backend<'a>],
    location: &str,
    hints: for<'b> fn(&'b Backend<'a>) -> Vec<&'b str>,
) -> Option<Vec<Backend<'a>>> {
    if ready.iter().any(|backend| hints(backend).is_empty()) {
        return None;
    }
    let nearby: Vec<_> =
        ready.iter().filter(|backend| hints(backend).contains(&location)).copied().collect();
    (!nearby.is_empty()).then_some(nearby)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const HERE: NodeTopology<'static> = NodeTopology { node: "n1", zone: Some("east") };

    fn endpoint(last: u8, node: &str, more: Value) -> Value {
        let mut endpoint = more;
        endpoint["addresses"] = json!([format!("10.244.0.{last}")]);
        endpoint["nodeName"] = json!(node);
        endpoint
    }

    fn choose(endpoints: &[Value], policy: &str) -> (String, SelectionReason) {
        let slice = json!({"metadata": {}, "addressType": "IPv4", "endpoints": endpoints, "ports": [{"port": 80}]});
        let slice: EndpointSlice = serde_json::from_value(slice).expect("a slice");
        assert!(for_port([&slice].into_iter(), &ServicePort::default(), true).is_empty());
        let all = for_port([&slice].into_iter(), &ServicePort::default(), false);
        let (chosen, why) = select(&all, Some(policy), HERE);
        (chosen.iter().map(|it| it.address.to_string().replace("10.244.0.", "")).collect(), why)
    }

    #[test]
    fn terminating_endpoints_are_used_only_when_none_is_ready() {
        let ending = json!({"conditions": {"ready": false, "serving": true, "terminating": true}});
        let unready = json!({"conditions": {"ready": false, "serving": false}});
        let all =
            [endpoint(2, "n1", ending), endpoint(3, "n1", unready), endpoint(4, "n2", json!({}))];
        assert_eq!(choose(&all, "Cluster"), ("4".into(), SelectionReason::Ready));
        assert_eq!(choose(&all[..2], "Cluster"), ("2".into(), SelectionReason::Terminating));
        assert_eq!(choose(&all, "Local"), ("2".into(), SelectionReason::Terminating));
        assert_eq!(choose(&all[1..], "Local").0, "");
    }

    #[test]
    fn hints_prefer_node_then_zone_and_must_be_on_all_endpoints() {
        let near = |last, node: &str, zone: &str| {
            endpoint(
                last,
                node,
                json!({"hints": {"forNodes": [{"name": node}], "forZones": [{"name": zone}]}}),
            )
        };
        let all = [
            endpoint(1, "n4", json!({})),
            near(2, "n1", "east"),
            near(3, "n2", "east"),
            near(4, "n3", "west"),
        ];
        assert_eq!(choose(&all, "Cluster"), ("1234".into(), SelectionReason::Ready));
        assert_eq!(choose(&all[1..], "Cluster"), ("2".into(), SelectionReason::SameNode));
        assert_eq!(choose(&all[2..], "Cluster"), ("3".into(), SelectionReason::SameZone));
        assert_eq!(choose(&all[3..], "Cluster"), ("4".into(), SelectionReason::Ready));
    }
}
