//! The way to other nodes' pods, kept as the Machines and Nodes of the cluster say.
//!
//! ```text
//!  Machine (key, endpoint, addresses) ─┐
//!  Node (its part of the pod network) ─┴─ Peers ─► Overlay ─► kernel: tunnel, routes
//!                                                     └─ largest packet ─► pods' links
//! ```
//!
//! [`Peers`] is pure. The loop around it programs the kernel after every change of what it follows, of the machine's
//! addresses, and of its links; it says up to which revision it has, and tries again what was refused. After a start it
//! touches nothing until this node knows the cluster's present state: an old view would take tunnels away that are in use.
//!
//! Pods get the largest packet that passes between all machines: each says in its Machine where it has found a limit
//! (`podium_node_health::problem_detector`). A machine behind NAT is reached through the tunnel that it keeps open, by its peers' sessions too.
//!
//! The key that others encrypt to is made once and kept on STATE; [`OverlayEndpoint`] is what the Machine object says of it.

mod peers;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use futures::future::BoxFuture;
use podium_dataplane::FamilyConfig;
use podium_dataplane::overlay::{Overlay, OverlayConfig, OverlayMode, PrivateKey};
use podium_init::config::Overlay as ConfiguredOverlay;
use podium_link::Cidr;
use podium_link::netlink::LinkWatch;
use podium_node_common::atomic_file;
use podium_store::{Revision, Role, StoreError, StoreHandle};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_uplink::informer::Informer;
use serde_json::{Map, Value};
use tokio::sync::watch;

use crate::ip_families::{self, ClusterCidrs};
use crate::overlay::peers::{Peers, Table};
use crate::pod_network::SharedDataplane;

/// The kernel's modules come while the node starts; later it refuses only what is wrong, and that may be mended.
const RETRY: Duration = Duration::from_secs(1);
/// By then the modules are there, on an emulated machine too; what is still refused is worth a person's attention.
const QUIET_TRIES: u32 = 10;
/// Links change in bursts, when a pod comes or goes; one look after the burst is enough.
const SETTLE: Duration = Duration::from_millis(200);
/// The key's file in the folder of the machine's identity.
const KEY_FILE: &str = "overlay.key";

/// How this node reaches others' pods, with the key in `identity`, which is made if it is not there.
pub fn mode(wanted: ConfiguredOverlay, identity: &Path) -> anyhow::Result<OverlayMode> {
    Ok(match wanted {
        ConfiguredOverlay::WireGuard => OverlayMode::WireGuard(key(&identity.join(KEY_FILE))?),
        ConfiguredOverlay::Vxlan => OverlayMode::Vxlan,
        ConfiguredOverlay::Routes => OverlayMode::Routes,
    })
}

fn key(file: &Path) -> anyhow::Result<PrivateKey> {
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

/// What a Machine's spec says so that others reach its pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverlayEndpoint {
    public_key: Option<String>,
    port: Option<u16>,
}

impl OverlayEndpoint {
    /// Of a node in this mode.
    pub fn new(mode: &OverlayMode) -> Self {
        let public_key = match mode {
            OverlayMode::WireGuard(key) => Some(key.public().to_string()),
            OverlayMode::Vxlan | OverlayMode::Routes => None,
        };
        Self { public_key, port: mode.port() }
    }

    /// Writes the fields that are the overlay's into a Machine's spec; says whether one was different.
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
        let mut different = false;
        for (field, value) in fields {
            different |= spec.get(field) != value.as_ref();
            match value {
                Some(value) => drop(spec.insert(field.to_owned(), value)),
                None => drop(spec.remove(field)),
            }
        }
        different
    }
}

/// What the loop needs.
pub struct OverlayContext {
    pub store: Arc<dyn StoreHandle>,
    /// This node's name.
    pub name: String,
    pub config: OverlayConfig,
    pub dataplane: SharedDataplane,
    /// The machine's own addresses, the one that others reach first.
    pub addresses: watch::Receiver<Vec<IpAddr>>,
    pub families: watch::Receiver<ClusterCidrs>,
    /// Told of the ways to machines behind NAT.
    pub machines: Arc<podium_peer::Peers>,
    /// Told whether this kernel has what it takes. That it refuses what a single machine says of itself is another matter.
    pub works: watch::Sender<bool>,
}

/// Keeps the kernel's ways to other nodes as the store says; never returns.
pub fn run(mut following: OverlayContext) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (overlay, mut links) = open(&following.config).await;
        caught_up(&*following.store).await;
        let follow = |resource| {
            Informer::new(Arc::clone(&following.store), ObjectKey::prefix(&resource, None))
        };
        let (mut machines, mut nodes) = (follow(resources::MACHINES), follow(resources::NODES));
        let (mut has_machines, mut has_nodes) = (false, false);
        let mut peers = Peers::new(following.name.clone(), &following.config);
        let mut complaint = "it is not programmed yet".to_owned();
        let mut refusals = 0_u32;
        loop {
            let mut has_other_links = false;
            let is_news = tokio::select! {
                news = machines.next() => {
                    has_machines = true;
                    peers.machines(&news)
                }
                news = nodes.next() => {
                    has_nodes = true;
                    peers.nodes(&news)
                }
                Ok(()) = following.addresses.changed() => true,
                Ok(()) = following.families.changed() => true,
                () = changed(&mut links, &mut has_other_links) => true,
                () = tokio::time::sleep(RETRY), if refusals > 0 => true,
            };
            if !is_news && !has_other_links && refusals == 0 {
                continue;
            }
            let addresses = following.addresses.borrow_and_update().clone();
            let (true, true, Some(&own)) = (has_machines, has_nodes, addresses.first()) else {
                continue;
            };
            // What has come of both kinds is in the table.
            let revision = machines.progress().min(nodes.progress());
            let view = following.store.local();
            let ipv6 = ip_families::ipv6(&view, following.config.node_pods);
            let network = ip_families::network(&view, following.config.cluster_pods);
            drop(view);
            peers.cluster_pods = network;
            let mut table = peers.table(&addresses, ipv6.map(|it| it.cluster_pods));
            following.machines.set_detours(std::mem::take(&mut table.detours));
            let programmed =
                program(&overlay, &following.dataplane, (own, network, ipv6), table).await;
            following.works.send_replace(programmed.is_ok());
            let found = programmed.unwrap_or_else(|error| format!("{error:#}"));
            refusals = if found.is_empty() { 0 } else { refusals.saturating_add(1) };
            if found != complaint || refusals == QUIET_TRIES {
                match refusals {
                    0 => tracing::info!(%revision, "the way to other nodes' pods is whole"),
                    1..QUIET_TRIES => {
                        tracing::debug!(%found, "the way to other nodes' pods is not whole");
                    }
                    _ => tracing::warn!("the way to other nodes' pods is not whole: {found}"),
                }
                complaint = found;
            }
            tracing::debug!(%revision, "the way to other nodes' pods is programmed");
        }
    })
}

type Shared = Arc<Mutex<Overlay>>;

/// Both fail only for lack of memory or of descriptors, which may pass.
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

/// Changes when one of the machine's links does. The thread ends with the process.
fn watch_links() -> anyhow::Result<watch::Receiver<()>> {
    let mut links = LinkWatch::open()?;
    let (sender, receiver) = watch::channel(());
    std::thread::Builder::new().name("links".to_owned()).spawn(move || {
        loop {
            match links.wait() {
                Ok(()) => drop(sender.send(())),
                Err(error) => {
                    tracing::error!("links are not watched: {:#}", anyhow!(error));
                    return;
                }
            }
        }
    })?;
    Ok(receiver)
}

/// Waits until this node's view of the store is no older than this moment, as far as it can know. Where nobody leads it is taken as it
/// is: pods reach each other all the same.
pub(crate) async fn caught_up(store: &dyn StoreHandle) {
    loop {
        let status = store.status();
        // A node without a replica cannot ask, but what it gets at first is the whole of its share.
        if status.role == Role::Learner && status.applied > Revision(0) {
            return;
        }
        match store.read().await {
            Ok(_) | Err(StoreError::Timeout) => return,
            Err(error) => tracing::debug!(%error, "the store cannot be read yet"),
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Done when links have changed and are at rest again. `has_changed` is for who does not wait for that.
async fn changed(links: &mut watch::Receiver<()>, has_changed: &mut bool) {
    match links.changed().await {
        Ok(()) => {
            *has_changed = true;
            tokio::time::sleep(SETTLE).await;
            links.borrow_and_update();
        }
        // Nobody watches any more.
        Err(_) => std::future::pending().await,
    }
}

/// Brings the kernel to the table; what it refused of that comes back as text, which is empty if all is well.
async fn program(
    overlay: &Shared,
    dataplane: &SharedDataplane,
    (own, network, ipv6): (IpAddr, Cidr, Option<FamilyConfig>),
    table: Table,
) -> anyhow::Result<String> {
    let (overlay, dataplane) = (Arc::clone(overlay), Arc::clone(dataplane));
    let done = tokio::task::spawn_blocking(move || {
        let mut problems = table.ignored;
        let mut overlay = overlay.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(ipv6) = ipv6 {
            // IPv4 does not wait for what fails here.
            let added = dataplane.lock().unwrap_or_else(PoisonError::into_inner).add_family(ipv6);
            problems.extend(added.err().map(|error| format!("IPv6: {:#}", anyhow!(error))));
            overlay.add_ipv6(ipv6.cluster_pods);
        }
        // Before there is a way to a pod, what goes there is not masqueraded.
        dataplane.lock().unwrap_or_else(PoisonError::into_inner).apply_network(network)?;
        overlay.set_network(network);
        overlay.set_underlay(table.underlay);
        let applied = overlay.apply(own, &table.peers).map_err(anyhow::Error::from)?;
        problems.extend(applied.refused.into_iter().map(|it| format!("{:#}", anyhow!(it))));
        if applied.changed > 0 {
            let (peers, changed, mtu) = (table.peers.len(), applied.changed, applied.mtu_bytes);
            tracing::info!(peers, changed, mtu, "the way to other nodes' pods has changed");
        }
        // No answer would find its way through NAT to a pod's own address.
        let peers = table.peers.values().filter(|_| !table.underlay.behind_nat);
        let nodes: BTreeSet<IpAddr> = peers.flat_map(|peer| &peer.addresses).copied().collect();
        let mut dataplane = dataplane.lock().unwrap_or_else(PoisonError::into_inner);
        dataplane.apply_nodes(&nodes)?;
        dataplane.apply_mtu(applied.mtu_bytes)?;
        Ok(problems.join("; "))
    });
    done.await?
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_key_is_made_once() {
        let folder = tempfile::tempdir().expect("a folder");
        let made = mode(ConfiguredOverlay::WireGuard, folder.path()).expect("made");
        assert_eq!(mode(ConfiguredOverlay::WireGuard, folder.path()).expect("read"), made);
        std::fs::write(folder.path().join(KEY_FILE), "nonsense").expect("write");
        let error = mode(ConfiguredOverlay::WireGuard, folder.path()).expect_err("no key");
        assert!(format!("{error:#}").contains(KEY_FILE), "{error:#}");
    }

    #[test]
    fn no_key_is_made_for_what_is_not_encrypted() {
        let folder = tempfile::tempdir().expect("a folder");
        assert_eq!(
            mode(ConfiguredOverlay::Vxlan, folder.path()).expect("a mode"),
            OverlayMode::Vxlan
        );
        assert_eq!(std::fs::read_dir(folder.path()).expect("the folder").count(), 0);
    }

    #[test]
    fn what_is_published_follows_the_address_and_leaves_other_fields_alone() {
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
