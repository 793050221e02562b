//! The node's part of shared volumes: replicated volumes that their primary serves over NFS.
//!
//! ```text
//! ReplicatedVolumes ──► exports ──┬──► nftables rules: where the clients connect, and who may reach the servers
//!                                 └──► client: one mount per volume, for the agent
//! the volume's task ─────────────────► server
//! ```
//!
//! Servers, mounts and rules are kernel state, so a restart of `node` interrupts no I/O.

mod client;
mod server;
mod shutdown;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use podium_agent::DriverError;
use podium_dataplane::DataplaneError;
use podium_dataplane::shared_volumes::ExportRules;
use podium_init::replicated_volumes::named;
use podium_std_ext::MutexExt as _;
use podium_types::kinds::podium::replicated_volume::export::NfsExport;
use tokio::sync::Notify;

use crate::NfsDriver;
pub use shutdown::release_shared_volumes;

/// The directory that exists once this machine has had rules since it booted.
const RUN_DIRECTORY: &str = "/run/podium/nfs";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// What shared volumes need to know about their node.
#[derive(Debug, Clone)]
pub struct NodeSettings {
    pub name: String,
    /// The node's own address in its pod CIDR.
    pub address: Ipv4Addr,
    /// The multiplier of all timeouts.
    pub factor: u32,
}

/// The servers and the mounts of shared volumes on this node.
pub struct SharedVolumes {
    node: NodeSettings,
    nfs: Arc<NfsDriver>,
    /// The exports that name this node, by volume handle. `None` until the node's cache is filled.
    exports: Mutex<Option<BTreeMap<String, NfsExport>>>,
    changed: Notify,
    /// The rules that this process has last applied.
    applied: Mutex<Option<ExportRules>>,
    servers: Mutex<server::ServerStates>,
}

/// A directory in which a file per volume has the port that this node uses for it.
struct PortFiles(&'static str);

/// The volumes that this node has mounted as a client, or is mounting.
const MOUNTED: PortFiles = PortFiles("/run/podium/nfs/mounted");
/// The volumes whose server may be connected on this node.
const SERVED: PortFiles = PortFiles("/run/podium/nfs/served");

impl SharedVolumes {
    #[must_use]
    pub fn new(node: NodeSettings, nfs: Arc<NfsDriver>) -> Self {
        Self {
            node,
            nfs,
            exports: Mutex::default(),
            changed: Notify::new(),
            applied: Mutex::default(),
            servers: Mutex::default(),
        }
    }

    /// Keeps the rules current forever.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            loop {
                self.changed.notified().await;
                let volumes = Arc::clone(&self);
                let applied = podium_tasks::spawn_blocking(move || volumes.apply_rules()).await;
                if let Ok(Err(error)) = applied {
                    tracing::warn!(%error, "cannot update the rules of shared volumes");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    self.changed.notify_one();
                }
            }
        })
    }

    /// Records the exports of changed volumes. If `is_complete`, no other volumes exist.
    pub(crate) fn observe<'a>(
        &self,
        changes: impl Iterator<Item = (&'a str, Option<&'a NfsExport>)>,
        is_complete: bool,
    ) {
        let name = self.node.name.as_str();
        let names_this_node =
            |export: &&NfsExport| export.has_client(name) || export.server_name() == Some(name);
        let mut known = self.exports.lock_unpoisoned();
        let mut exports = known.clone().filter(|_| !is_complete).unwrap_or_default();
        for (handle, export) in changes {
            match export.filter(names_this_node) {
                Some(export) => exports.insert(handle.to_owned(), export.clone()),
                None => exports.remove(handle),
            };
        }
        if known.as_ref() != Some(&exports) {
            *known = Some(exports);
            self.changed.notify_one();
        }
    }

    fn apply_rules(&self) -> Result<(), DriverError> {
        let mut applied = self.applied.lock_unpoisoned();
        let Some(exports) = self.exports.lock_unpoisoned().clone() else { return Ok(()) };
        let directory = Path::new(RUN_DIRECTORY);
        if exports.is_empty() && !directory.exists() {
            return Ok(());
        }
        fs::create_dir_all(directory).map_err(DriverError::from_io("create", directory))?;
        let rules = build_rules(&self.node, &exports, &MOUNTED.list());
        if applied.as_ref() != Some(&rules) {
            *applied = None;
            rules.apply().map_err(network_error)?;
            *applied = Some(rules);
        }
        Ok(())
    }
}

/// Derives the node's rules. A mount leads only to the server of its own volume, even if its port has gone to another.
fn build_rules(
    node: &NodeSettings,
    exports: &BTreeMap<String, NfsExport>,
    mounted_ports: &BTreeMap<String, u16>,
) -> ExportRules {
    let (mut mounted, mut served) = (BTreeMap::new(), BTreeMap::new());
    for (handle, export) in exports {
        let Some(server) = &export.server else { continue };
        if mounted_ports.get(handle) == Some(&export.port) && export.has_client(&node.name) {
            mounted.insert(export.port, server.address);
        }
        if server.node_name == node.name {
            let clients: BTreeSet<Ipv4Addr> =
                export.clients.iter().map(|client| client.address).collect();
            served.insert(export.port, clients);
        }
    }
    ExportRules { node: node.address, mounted, served }
}

impl PortFiles {
    fn list(&self) -> BTreeMap<String, u16> {
        let handles = named(Path::new(self.0), "").into_iter();
        handles.filter_map(|handle| Some((handle.clone(), self.get(&handle)?))).collect()
    }

    fn get(&self, handle: &str) -> Option<u16> {
        fs::read_link(Path::new(self.0).join(handle)).ok()?.to_str()?.parse().ok()
    }

    /// Records a volume's port, unless the volume has another one or the port another volume.
    fn insert(&self, handle: &str, port: u16) -> Result<(), DriverError> {
        let ports = self.list();
        let conflict = ports.iter().find(|(other, used)| (*other == handle) != (**used == port));
        if let Some((other, used)) = conflict {
            return Err(DriverError::new(format!(
                "volume {other} still uses port {used} on this node"
            )));
        }
        if ports.contains_key(handle) {
            return Ok(());
        }
        // A symlink appears with its content.
        let path = Path::new(self.0).join(handle);
        fs::create_dir_all(self.0)
            .and_then(|()| std::os::unix::fs::symlink(port.to_string(), &path))
            .map_err(DriverError::from_io("create", &path))
    }

    fn remove(&self, handle: &str) -> Result<(), DriverError> {
        let path = Path::new(self.0).join(handle);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(DriverError::from_io("remove", &path)),
        }
    }
}

fn network_error(error: DataplaneError) -> DriverError {
    DriverError::new(format!("{:#}", anyhow::Error::from(error)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn mount_follows_its_own_volume_and_only_clients_are_admitted() {
        let describe = |number: u8| json!({"nodeName": format!("n{number}"), "address": format!("10.244.{number}.1")});
        let export = |port: u16, server, clients: &[u8]| {
            let clients: Vec<_> = clients.iter().map(|number| describe(*number)).collect();
            let export = json!({"port": port, "server": describe(server), "clients": clients});
            serde_json::from_value(export).expect("an export")
        };
        let exports = BTreeMap::from([
            ("remote".to_owned(), export(28_672, 2, &[1, 3])),
            ("local".to_owned(), export(28_673, 1, &[3])),
            ("successor".to_owned(), export(28_674, 2, &[1])),
        ]);
        let mounted = [("remote", 28_672), ("local", 28_673), ("deleted", 28_674)];
        let mounted = mounted.map(|(handle, port)| (handle.to_owned(), port)).into();
        let address = |number| Ipv4Addr::new(10, 244, number, 1);
        let node = NodeSettings { name: "n1".to_owned(), address: address(1), factor: 1 };
        let rules = build_rules(&node, &exports, &mounted);
        assert_eq!(rules.mounted, [(28_672, address(2))].into());
        assert_eq!(rules.served, [(28_673, [address(3)].into())].into());
    }

    #[test]
    fn dataplane_guards_the_ports_that_the_api_allows() {
        use podium_dataplane::shared_volumes::{FIRST_PORT, LAST_PORT};
        use podium_types::kinds::podium::replicated_volume::export::PORTS;
        assert_eq!(PORTS, FIRST_PORT..=LAST_PORT);
    }
}
