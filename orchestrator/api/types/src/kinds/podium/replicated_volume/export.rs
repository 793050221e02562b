//! The NFS export of a shared volume: a replicated volume with the access mode `ReadWriteMany` or `ReadOnlyMany`.
//!
//! The leader names the server and its clients. The server's node becomes the volume's primary, which fences the one
//! before it, so a wrong or late choice costs only time.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// The TCP ports of the exports, at a node's own address in its pod CIDR. All higher ports belong to Services, to
/// Linux's ephemeral range or to Gateways.
pub const PORTS: RangeInclusive<u16> = 28_672..=29_695;

/// The desired NFS server of a volume, and the nodes that may use it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NfsExport {
    /// One of [`PORTS`], which no other volume has.
    pub port: u16,
    /// The node that mounts and serves the volume. `None` without clients, and while the previous server stops.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server: Option<NfsNode>,
    /// The nodes to which the volume is attached.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub clients: Vec<NfsNode>,
    /// The PersistentVolume's options, for the file system on the server.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mount_options: Vec<String>,
}

/// The server or a client of an export.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NfsNode {
    pub node_name: String,
    /// The node's own address in its pod CIDR.
    pub address: Ipv4Addr,
}

impl NfsExport {
    #[must_use]
    pub fn server_name(&self) -> Option<&str> {
        self.server.as_ref().map(|server| server.node_name.as_str())
    }

    #[must_use]
    pub fn has_client(&self, node: &str) -> bool {
        self.clients.iter().any(|client| client.node_name == node)
    }
}
