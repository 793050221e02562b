//! Backend endpoint resolution: reads the pod addresses of a Service port from EndpointSlices.

use std::net::SocketAddr;

use podium_types::ObjectKey;
use podium_views::{Endpoint, EndpointPort, EndpointSlice};

use crate::Cluster;
use crate::decode::decode_built_in;

/// The Service port behind a backend of the route table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePort {
    pub service: ObjectKey,
    /// The port name, which may be empty.
    pub(crate) port: String,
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
            let port = slice.ports.iter().find(|port| port.name == self.port);
            let Some(port) = port.and_then(EndpointPort::number) else { continue };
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
