//! Backend endpoint resolution: reads the pod addresses of a Service port from EndpointSlices.

use std::net::{IpAddr, SocketAddr};

use podium_types::ObjectKey;
use podium_types::k8s::api::discovery::v1::{EndpointConditions, EndpointPort};
use serde::Deserialize;

use crate::Cluster;
use crate::decode::decode_built_in;

/// The Service port behind a backend of the route table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePort {
    pub service: ObjectKey,
    /// The port name, which may be empty.
    pub(crate) port: String,
}

/// The fields of an EndpointSlice that routing needs.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct EndpointSlice {
    ports: Vec<EndpointPort>,
    pub(crate) endpoints: Vec<Endpoint>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Endpoint {
    addresses: Vec<String>,
    conditions: EndpointConditions,
}

impl Endpoint {
    /// Returns the first address, unless it is a domain name.
    pub(crate) fn ip(&self) -> Option<IpAddr> {
        self.addresses.first()?.parse().ok()
    }

    fn is_ready(&self) -> bool {
        self.conditions.ready != Some(false)
    }

    fn is_draining(&self) -> bool {
        self.conditions.serving == Some(true) && self.conditions.terminating == Some(true)
    }
}

impl ServicePort {
    /// Returns the ready endpoints or, if there are none, the terminating ones that are still serving. Uses one IP
    /// family, so that no pod counts twice.
    #[must_use]
    pub fn endpoints(&self, cluster: &dyn Cluster) -> Vec<SocketAddr> {
        let slices = cluster.slices(&self.service);
        let slices: Vec<EndpointSlice> =
            slices.iter().map(|slice| decode_built_in(slice, &[])).collect();
        let mut addresses = self.filter_endpoints(&slices, Endpoint::is_ready);
        if addresses.is_empty() {
            addresses = self.filter_endpoints(&slices, Endpoint::is_draining);
        }
        if addresses.iter().any(SocketAddr::is_ipv4) {
            addresses.retain(SocketAddr::is_ipv4);
        }
        addresses.sort();
        addresses.dedup();
        addresses
    }

    /// Returns the selected endpoints of the slices that have this port.
    fn filter_endpoints(
        &self,
        slices: &[EndpointSlice],
        is_selected: fn(&Endpoint) -> bool,
    ) -> Vec<SocketAddr> {
        let mut addresses = Vec::new();
        for slice in slices {
            let port = slice
                .ports
                .iter()
                .find(|port| port.name.as_deref().unwrap_or_default() == self.port);
            let Some(port) = port.and_then(|port| u16::try_from(port.port?).ok()) else { continue };
            let ips = slice
                .endpoints
                .iter()
                .filter(|endpoint| is_selected(endpoint))
                .filter_map(Endpoint::ip);
            addresses.extend(ips.map(|ip| SocketAddr::new(ip, port)));
        }
        addresses
    }
}
