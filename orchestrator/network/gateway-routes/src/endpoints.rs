//! Backend endpoint resolution: reads the pod addresses of a Service port from EndpointSlices.

use std::net::SocketAddr;

use podium_types::ObjectKey;
use serde_json::Value;

use crate::Cluster;
use crate::builder::{items, text};

/// The Service port behind a backend of the route table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePort {
    pub service: ObjectKey,
    /// The port name, which may be empty.
    pub(crate) port: String,
}

impl ServicePort {
    /// Returns the ready endpoints or, if there are none, the terminating ones that are still serving. Uses one IP family, so that no pod
    /// counts twice.
    #[must_use]
    pub fn endpoints(&self, cluster: &dyn Cluster) -> Vec<SocketAddr> {
        let slices = cluster.slices(&self.service);
        let is_ready = |it: &Value| it["ready"] != false;
        let still_serves = |it: &Value| it["serving"] == true && it["terminating"] == true;
        let mut found = self.filter_endpoints(&slices, is_ready);
        if found.is_empty() {
            found = self.filter_endpoints(&slices, still_serves);
        }
        if found.iter().any(SocketAddr::is_ipv4) {
            found.retain(SocketAddr::is_ipv4);
        }
        found.sort();
        found.dedup();
        found
    }

    fn filter_endpoints(&self, slices: &[Value], counts: fn(&Value) -> bool) -> Vec<SocketAddr> {
        let mut found = Vec::new();
        for slice in slices {
            let port = items(slice, "ports").iter().find(|it| text(it, "name") == self.port);
            let port = port.and_then(|it| u16::try_from(it["port"].as_u64()?).ok());
            let chosen = items(slice, "endpoints").iter().filter(|it| counts(&it["conditions"]));
            let address = |it: &Value| it["addresses"][0].as_str()?.parse().ok();
            found.extend(chosen.filter_map(|it| Some(SocketAddr::new(address(it)?, port?))));
        }
        found
    }
}
