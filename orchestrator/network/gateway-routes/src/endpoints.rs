//! Where a backend is: the addresses of the pods behind a port of a Service.

use std::net::SocketAddr;

use podium_types::ObjectKey;
use serde_json::Value;

use crate::Cluster;
use crate::builder::{items, text};

/// What a backend of the table stands for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePort {
    /// The Service.
    pub service: ObjectKey,
    /// The name of its port, which may be empty.
    pub(crate) port: String,
}

impl ServicePort {
    /// Those that are ready, or without any those that serve while they end; in one family, so that no pod counts twice.
    #[must_use]
    pub fn endpoints(&self, cluster: &dyn Cluster) -> Vec<SocketAddr> {
        let slices = cluster.slices(&self.service);
        let is_ready = |it: &Value| it["ready"] != false;
        let still_serves = |it: &Value| it["serving"] == true && it["terminating"] == true;
        let mut found = self.among(&slices, is_ready);
        if found.is_empty() {
            found = self.among(&slices, still_serves);
        }
        if found.iter().any(SocketAddr::is_ipv4) {
            found.retain(SocketAddr::is_ipv4);
        }
        found.sort();
        found.dedup();
        found
    }

    fn among(&self, slices: &[Value], counts: fn(&Value) -> bool) -> Vec<SocketAddr> {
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
