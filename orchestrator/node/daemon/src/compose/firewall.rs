//! Programs `cluster.firewall` before any port opens, and keeps the cluster's machines allowed.
//!
//! Voters must reach each other before they can read the list of machines, so a file caches it.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use podium_control_plane::API_PORT;
use podium_dataplane::Protocol::{self, Sctp, Tcp, Udp};
use podium_dataplane::network_policy::Ports;
use podium_dataplane::network_policy::host::{self, HostRule};
use podium_dataplane::overlay::{VXLAN_PORT, WIREGUARD_PORT};
use podium_init::config::{Cidr, IpProtocol, MachineConfig, PEER_PORT};
use podium_node_common::atomic_file;
use podium_node_network::ip_families::ClusterCidrs;
use podium_peer::maintenance::PORT as MAINTENANCE_PORT;
use podium_types::problem::PortRule;
use podium_uplink::machine_directory::MachineDirectory;
use tokio::sync::watch;

/// The machines' addresses and the pod CIDRs, one per line. It is kept up to date without a firewall too, so that one
/// can be turned on.
const CACHE: &str = "/var/lib/podium/cluster-addresses";
const RETRY: Duration = Duration::from_secs(1);

pub(super) struct HostFirewall {
    rules: Vec<HostRule>,
    cluster: BTreeSet<Cidr>,
}

impl HostFirewall {
    pub(super) fn open(config: &MachineConfig) -> anyhow::Result<Self> {
        let cluster = read_cache().unwrap_or_else(|error| {
            tracing::warn!("{CACHE}: {error:#}; until the machines are known, the firewall allows only its configured networks");
            BTreeSet::new()
        });
        let rules = build_rules(config);
        host::apply(&rules, &cluster).context("cluster.firewall")?;
        Ok(Self { rules, cluster })
    }

    /// Keeps the firewall open to the addresses of the cluster's machines and pods as they change.
    pub(super) async fn follow(
        mut self,
        mut directory: watch::Receiver<MachineDirectory>,
        mut families: watch::Receiver<ClusterCidrs>,
    ) {
        loop {
            let mut cluster_cidrs: BTreeSet<Cidr> = directory
                .borrow_and_update()
                .values()
                .filter(|machine| !machine.key.is_empty())
                .flat_map(|machine| &machine.addresses)
                .copied()
                .map(Cidr::host)
                .collect();
            // The directory is empty until the first sync.
            let is_synced = !cluster_cidrs.is_empty();
            cluster_cidrs.extend(&families.borrow_and_update().cluster_pods);
            if is_synced
                && cluster_cidrs != self.cluster
                && let Err(error) = self.update(cluster_cidrs).await
            {
                tracing::warn!("cannot update the host firewall: {error:#}");
                tokio::time::sleep(RETRY).await;
                continue;
            }
            tokio::select! {
                Ok(()) = directory.changed() => {}
                Ok(()) = families.changed() => {}
                else => return,
            }
        }
    }

    async fn update(&mut self, cluster: BTreeSet<Cidr>) -> anyhow::Result<()> {
        let rules = self.rules.clone();
        let write = move || {
            if !rules.is_empty() {
                host::apply(&rules, &cluster)?;
            }
            let lines: String = cluster.iter().map(|network| format!("{network}\n")).collect();
            atomic_file::replace(Path::new(CACHE), lines.as_bytes()).context(CACHE)?;
            anyhow::Ok(cluster)
        };
        self.cluster = podium_tasks::spawn_blocking(write).await??;
        Ok(())
    }
}

/// Returns the value of the Node's annotation for `podium why`.
pub(super) fn encode_port_rules(config: &MachineConfig) -> Option<String> {
    let summarize = |rule: &podium_init::config::FirewallRule| PortRule {
        protocols: rule
            .protocols
            .iter()
            .map(|protocol| format!("{protocol:?}").to_uppercase())
            .collect(),
        ports: rule.first_port..=rule.last_port,
        open: !rule.from.is_empty(),
    };
    let rules: Vec<PortRule> =
        config.cluster.firewall.as_ref()?.rules.iter().map(summarize).collect();
    rules.iter().any(|rule| !rule.open).then(|| serde_json::json!(rules).to_string())
}

fn read_cache() -> anyhow::Result<BTreeSet<Cidr>> {
    let bytes = atomic_file::read(Path::new(CACHE))?.unwrap_or_default();
    Ok(String::from_utf8(bytes)?.lines().map(str::parse).collect::<Result<_, _>>()?)
}

/// Translates `cluster.firewall` into rules for the administrators' ports, the ports between machines, and the
/// configured ports.
fn build_rules(config: &MachineConfig) -> Vec<HostRule> {
    let Some(firewall) = &config.cluster.firewall else { return Vec::new() };
    let port = |protocol: Protocol, number: u16| Ports { protocol, first: number, last: number };
    let mut system_ports = vec![
        port(Tcp, PEER_PORT),
        Ports { protocol: Tcp, first: MAINTENANCE_PORT + 1, last: podium_backup::wire::COPY_PORT },
        port(Tcp, podium_api::http::kubelet::PORT),
        port(Udp, PEER_PORT),
        port(Udp, podium_uplink::heartbeat::datagram::PORT),
        port(Udp, VXLAN_PORT),
        port(Udp, WIREGUARD_PORT),
    ];
    if config.netboot.is_some() {
        system_ports.extend([
            port(Udp, podium_link::tftp::PORT),
            port(Udp, podium_link::pxe::BOOT_SERVICE_PORT),
        ]);
    }
    let mut join_from = firewall.join_from.clone();
    join_from.extend(config.cluster.peers.iter().map(|peer| Cidr::host(peer.ip())));
    let mut rules = vec![
        HostRule {
            ports: vec![port(Tcp, API_PORT), port(Tcp, MAINTENANCE_PORT)],
            from: firewall.api_from.clone(),
            covers_published: false,
        },
        HostRule { ports: system_ports, from: join_from, covers_published: false },
    ];
    for rule in &firewall.rules {
        let protocols = rule.protocols.iter().map(|protocol| match protocol {
            IpProtocol::Tcp => Tcp,
            IpProtocol::Udp => Udp,
            IpProtocol::Sctp => Sctp,
        });
        let ports = protocols
            .map(|protocol| Ports { protocol, first: rule.first_port, last: rule.last_port })
            .collect();
        rules.push(HostRule { ports, from: rule.from.clone(), covers_published: true });
    }
    rules
}
