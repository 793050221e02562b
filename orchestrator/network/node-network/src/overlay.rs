//! Overlay network reconciler (comparable to flannel): programs WireGuard, VXLAN or direct routes to other nodes' pods
//! from Machines and Nodes.
//!
//! ```text
//! Machine (key, endpoint, addresses) ─┐
//! Node (pod CIDR) ────────────────────┴─ Peers ─► Overlay ─► kernel: tunnel, routes, MTU of pod interfaces
//! ```
//!
//! [`Peers`] does no I/O. The loop programs the kernel whenever the watched objects or the machine's addresses or
//! interfaces change, logs the applied revision, and retries failures. After startup it changes nothing until the node
//! has caught up with the cluster, because a stale view would remove tunnels that are in use.
//!
//! The pod MTU follows the smallest path MTU between machines, which each reports in its Machine
//! (`podium_node_health::problem_detector`). A machine behind NAT is reached through the tunnel that it keeps open,
//! which also carries the machine-to-machine sessions.
//!
//! The WireGuard key is generated once and stored on the STATE partition. [`OverlayEndpoint`] is the part published in
//! the Machine.

mod peers;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use futures::future::BoxFuture;
use podium_dataplane::FamilyConfig;
use podium_dataplane::overlay::{Overlay, OverlayConfig, OverlayMode, PrivateKey};
use podium_init::config::Overlay as ConfiguredOverlay;
use podium_link::Cidr;
use podium_link::netlink::LinkWatch;
use podium_node_common::atomic_file;
use podium_std_ext::MutexExt as _;
use podium_store::{Revision, Role, StoreError, StoreHandle};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_uplink::informer::Informer;
use serde_json::{Map, Value};
use tokio::sync::watch;

use crate::ip_families::{self, ClusterCidrs};
use crate::overlay::peers::{Peers, Table};
use crate::pod_network::SharedDataplane;

/// Retry interval. Kernel modules load during node startup; later failures come from invalid configuration, which may
/// get fixed.
const RETRY: Duration = Duration::from_secs(1);
/// Failed attempts before a warning is logged. By then kernel modules have loaded, even on an emulated machine.
const FAILURES_BEFORE_WARNING: u32 = 10;
/// Delay before reacting to interface changes, which come in bursts when a pod is added or removed.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// The file name of the WireGuard key in the machine identity directory.
const KEY_FILE: &str = "overlay.key";

/// Returns the overlay mode. For WireGuard, loads the key from `identity` or generates it.
pub fn mode(configured: ConfiguredOverlay, identity: &Path) -> anyhow::Result<OverlayMode> {
    Ok(match configured {
        ConfiguredOverlay::WireGuard => {
            OverlayMode::WireGuard(load_or_create_key(&identity.join(KEY_FILE))?)
        }
        ConfiguredOverlay::Vxlan => OverlayMode::Vxlan,
        ConfiguredOverlay::Routes => OverlayMode::Routes,
    })
}

fn load_or_create_key(file: &Path) -> anyhow::Result<PrivateKey> {
    if let Some(bytes) = atomic_file::read(file).with_context(|| file.display().to_string())? {
        let text = String::from_utf8_lossy(&bytes);
        return text.parse().with_context(|| file.display().to_string());
    }
    let mut random = [0; 32];
    getrandom::fill(&mut random)?;
    let key = PrivateKey::new(random);
    let text = format!("{}\n", key.to_text());
    atomic_file::replace(file, text.as_bytes()).with_context(|| file.display().to_string())?;
    Ok(key)
}

/// The overlay fields of a Machine's spec, which other nodes use to reach its pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverlayEndpoint {
    public_key: Option<String>,
    port: Option<u16>,
}

impl OverlayEndpoint {
    pub fn new(mode: &OverlayMode) -> Self {
        let public_key = match mode {
            OverlayMode::WireGuard(key) => Some(key.public().to_string()),
            OverlayMode::Vxlan | OverlayMode::Routes => None,
        };
        Self { public_key, port: mode.port() }
    }

    /// Writes the overlay fields into a Machine's spec and returns whether any changed.
    pub fn write(
        &self,
        spec: &mut Map<String, Value>,
        addresses: &[IpAddr],
        path_mtu: Option<u16>,
    ) -> bool {
        let endpoint = addresses.first().zip(self.port);
        let endpoint = endpoint.map(|(address, port)| SocketAddr::new(*address, port).to_string());
        let fields = [
            ("publicKey", self.public_key.clone().map(Value::String)),
            ("endpoint", endpoint.map(Value::String)),
            ("pathMTU", path_mtu.map(Value::from)),
        ];
        let mut has_changed = false;
        for (field, value) in fields {
            has_changed |= spec.get(field) != value.as_ref();
            match value {
                Some(value) => drop(spec.insert(field.to_owned(), value)),
                None => drop(spec.remove(field)),
            }
        }
        has_changed
    }
}

/// The dependencies of the overlay loop.
pub struct OverlayContext {
    pub store: Arc<dyn StoreHandle>,
    /// This node's name.
    pub name: String,
    pub config: OverlayConfig,
    pub dataplane: SharedDataplane,
    /// The machine's own addresses, starting with the one that other machines use.
    pub addresses: watch::Receiver<Vec<IpAddr>>,
    pub families: watch::Receiver<ClusterCidrs>,
    /// The peer connection layer, which is given the tunnel addresses of machines behind NAT.
    pub machines: Arc<podium_peer::Peers>,
    /// Publishes whether the kernel supports the overlay. Rejected settings of an individual peer do not count as a
    /// failure.
    pub is_supported: watch::Sender<bool>,
}

/// Keeps the kernel's tunnels and routes in sync with the store. Publishes on `context.is_supported` whether the kernel
/// could be programmed. Never returns.
pub fn run(mut context: OverlayContext) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (overlay, mut links) = open(&context.config).await;
        caught_up(&*context.store).await;
        let follow = |resource| {
            Informer::new(Arc::clone(&context.store), ObjectKey::prefix(&resource, None))
        };
        let mut machines = follow(resources::MACHINES);
        let mut nodes = follow(resources::NODES);
        let mut has_machines = false;
        let mut has_nodes = false;
        let mut peers = Peers::new(context.name.clone(), &context.config);
        let mut last_problem = Some("not programmed yet".to_owned());
        let mut failures = 0_u32;
        let cleaner = context.dataplane.lock_unpoisoned().flow_cleaner();
        let mut routed_addresses = BTreeSet::new();
        loop {
            let mut have_links_changed = false;
            let needs_sync = tokio::select! {
                event = machines.next() => {
                    has_machines = true;
                    peers.observe_machines(&event)
                }
                event = nodes.next() => {
                    has_nodes = true;
                    peers.observe_nodes(&event)
                }
                Ok(()) = context.addresses.changed() => true,
                Ok(()) = context.families.changed() => true,
                () = wait_for_link_change(&mut links, &mut have_links_changed) => true,
                () = tokio::time::sleep(RETRY), if failures > 0 => true,
            };
            if !needs_sync && !have_links_changed && failures == 0 {
                continue;
            }
            let addresses = context.addresses.borrow_and_update().clone();
            if !has_machines || !has_nodes {
                continue;
            }
            let Some(&machine_address) = addresses.first() else { continue };
            // The table reflects both kinds up to this revision.
            let revision = machines.progress().min(nodes.progress());
            let view = context.store.local();
            let ipv6 = ip_families::ipv6(&view, context.config.node_pods);
            let network = ip_families::network(&view, context.config.cluster_pods);
            drop(view);
            peers.cluster_pods = network;
            let mut table = peers.build_table(&addresses, ipv6.map(|ipv6| ipv6.cluster_pods));
            context.machines.set_fallback_addresses(std::mem::take(&mut table.fallback_addresses));
            let peer_addresses = table.list_peer_addresses();
            let local = LocalNetwork { machine_address, cluster_pods: network, ipv6 };
            let result = program(&overlay, &context.dataplane, local, table).await;
            let is_programmed = result.is_ok();
            context.is_supported.send_replace(is_programmed);
            if is_programmed {
                // Remove the conntrack entries of the addresses that are no longer routed.
                cleaner.add_remote_pods(routed_addresses.difference(&peer_addresses).copied());
                routed_addresses = peer_addresses;
            }
            let problem = match result {
                Ok(rejected_entries) if rejected_entries.is_empty() => None,
                Ok(rejected_entries) => Some(rejected_entries.join("; ")),
                Err(error) => Some(format!("{error:#}")),
            };
            failures = if problem.is_none() { 0 } else { failures.saturating_add(1) };
            if problem != last_problem || failures == FAILURES_BEFORE_WARNING {
                match &problem {
                    None => tracing::info!(%revision, "overlay network is in sync"),
                    Some(problem) if failures < FAILURES_BEFORE_WARNING => {
                        tracing::debug!(found = %problem, "overlay network is incomplete");
                    }
                    Some(problem) => tracing::warn!("overlay network is incomplete: {problem}"),
                }
                last_problem = problem;
            }
            tracing::debug!(%revision, "overlay network programmed");
        }
    })
}

type Shared = Arc<Mutex<Overlay>>;

/// Opens the overlay and the interface watch, with retries. Both fail only for lack of memory or file descriptors,
/// which may be temporary.
async fn open(config: &OverlayConfig) -> (Shared, watch::Receiver<()>) {
    loop {
        let opened = Overlay::open(config.clone()).map_err(anyhow::Error::from);
        match opened.and_then(|overlay| Ok((Arc::new(Mutex::new(overlay)), watch_links()?))) {
            Ok(opened) => return opened,
            Err(error) => tracing::error!("cannot open the overlay: {error:#}"),
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Returns a receiver that signals network interface changes. Its thread runs until the process exits.
fn watch_links() -> anyhow::Result<watch::Receiver<()>> {
    let mut links = LinkWatch::open()?;
    let (sender, receiver) = watch::channel(());
    std::thread::Builder::new().name("links".to_owned()).spawn(move || {
        loop {
            match links.wait() {
                Ok(()) => drop(sender.send(())),
                Err(error) => {
                    tracing::error!("cannot watch network interfaces: {:#}", anyhow!(error));
                    return;
                }
            }
        }
    })?;
    Ok(receiver)
}

/// Waits until the local store is up to date, as far as the node can tell. Without a leader the local state is used as
/// is, so that pods stay connected.
pub(crate) async fn caught_up(store: &dyn StoreHandle) {
    loop {
        let status = store.status();
        // A node without a replica cannot do a consistent read, but its initial sync is a complete node-scoped
        // snapshot.
        if status.role == Role::Learner && status.applied > Revision(0) {
            return;
        }
        match store.read().await {
            Ok(_) | Err(StoreError::Timeout) => return,
            Err(error) => tracing::debug!(%error, "cannot read the cluster state yet"),
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Waits until interfaces have changed and settled. `has_changed` is set immediately, for callers that cancel the wait.
async fn wait_for_link_change(links: &mut watch::Receiver<()>, has_changed: &mut bool) {
    match links.changed().await {
        Ok(()) => {
            *has_changed = true;
            tokio::time::sleep(DEBOUNCE).await;
            links.borrow_and_update();
        }
        // The watcher thread has exited.
        Err(_) => std::future::pending().await,
    }
}

/// This machine's address and the cluster's pod ranges.
struct LocalNetwork {
    machine_address: IpAddr,
    cluster_pods: Cidr,
    ipv6: Option<FamilyConfig>,
}

/// Runs [`program_blocking`] on a blocking thread.
async fn program(
    overlay: &Shared,
    dataplane: &SharedDataplane,
    local: LocalNetwork,
    table: Table,
) -> anyhow::Result<Vec<String>> {
    let overlay = Arc::clone(overlay);
    let dataplane = Arc::clone(dataplane);
    podium_tasks::spawn_blocking(move || program_blocking(&overlay, &dataplane, &local, table))
        .await?
}

/// Programs the table into the kernel. Returns a description of each entry that was ignored or rejected.
fn program_blocking(
    overlay: &Shared,
    dataplane: &SharedDataplane,
    local: &LocalNetwork,
    table: Table,
) -> anyhow::Result<Vec<String>> {
    let peer_addresses = table.list_peer_addresses();
    let mut problems = table.ignored;
    let mut overlay = overlay.lock_unpoisoned();
    if let Some(ipv6) = local.ipv6 {
        // An IPv6 failure must not block IPv4.
        let added = dataplane.lock_unpoisoned().add_family(ipv6);
        if let Err(error) = added {
            problems.push(format!("IPv6: {:#}", anyhow!(error)));
        }
        overlay.add_ipv6(ipv6.cluster_pods);
    }
    // Exempt the pod network from masquerading before adding routes to it.
    dataplane.lock_unpoisoned().apply_network(local.cluster_pods)?;
    overlay.set_network(local.cluster_pods);
    overlay.set_underlay(table.underlay);
    let applied = overlay.apply(local.machine_address, &table.peers)?;
    problems.extend(applied.errors.into_iter().map(|error| format!("{:#}", anyhow!(error))));
    if applied.changed > 0 {
        tracing::info!(
            peers = table.peers.len(),
            changed = applied.changed,
            mtu = applied.mtu_bytes,
            "overlay network updated"
        );
    }
    // Only with direct routes does the underlay carry pod addresses, and replies to them could not pass through NAT.
    let is_direct = !overlay.is_tunnel() && !table.underlay.behind_nat;
    let nodes = if is_direct { peer_addresses } else { BTreeSet::new() };
    let mut dataplane = dataplane.lock_unpoisoned();
    dataplane.apply_nodes(&nodes)?;
    dataplane.apply_mtu(applied.mtu_bytes)?;
    Ok(problems)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn wireguard_key_is_generated_once() {
        let directory = tempfile::tempdir().expect("a folder");
        let made = mode(ConfiguredOverlay::WireGuard, directory.path()).expect("made");
        assert_eq!(mode(ConfiguredOverlay::WireGuard, directory.path()).expect("read"), made);
        std::fs::write(directory.path().join(KEY_FILE), "nonsense").expect("write");
        let error = mode(ConfiguredOverlay::WireGuard, directory.path()).expect_err("no key");
        assert!(format!("{error:#}").contains(KEY_FILE), "{error:#}");
    }

    #[test]
    fn unencrypted_overlay_generates_no_key() {
        let directory = tempfile::tempdir().expect("a folder");
        assert_eq!(
            mode(ConfiguredOverlay::Vxlan, directory.path()).expect("a mode"),
            OverlayMode::Vxlan
        );
        assert_eq!(std::fs::read_dir(directory.path()).expect("the folder").count(), 0);
    }

    #[test]
    fn published_endpoint_tracks_address_and_preserves_other_fields() {
        let published = OverlayEndpoint::new(&OverlayMode::Vxlan);
        let mut spec = Map::from_iter([
            ("identityKey".to_owned(), json!("k")),
            ("publicKey".to_owned(), json!("of another mode")),
        ]);
        let first = [IpAddr::from([10, 77, 0, 11])];
        assert!(published.write(&mut spec, &first, None));
        assert!(!published.write(&mut spec, &first, None));
        assert_eq!(
            Value::Object(spec.clone()),
            json!({"identityKey": "k", "endpoint": "10.77.0.11:4789"})
        );
        assert!(published.write(&mut spec, &[IpAddr::from([10, 77, 0, 12])], Some(1400)));
        assert_eq!(
            (&spec["endpoint"], &spec["pathMTU"]),
            (&json!("10.77.0.12:4789"), &json!(1400))
        );
        assert!(published.write(&mut spec, &first, None) && !spec.contains_key("pathMTU"));
    }
}
