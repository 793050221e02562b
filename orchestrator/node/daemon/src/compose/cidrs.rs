//! Pod and Service CIDRs, derived from the machine config and the node's pod CIDR.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::bail;
use podium_api::admission::pod_security::Level;
use podium_api::authentication::tokens::ISSUER;
use podium_api::pipeline::{AllocatableCidr, Config as PipelineConfig, PodRange};
use podium_dataplane::FamilyConfig;
use podium_init::config::{MachineConfig, PodSecurity};
use podium_link::Cidr;
use podium_types::kinds::podium::pod_network::NODE_PREFIX;

/// Offset of the cluster DNS address within the Service CIDR.
const DNS_OFFSET: u32 = 10;

/// CIDRs and well-known addresses of this node.
#[derive(Clone, Copy)]
pub(super) struct Ranges {
    pub(super) node_pods: Cidr,
    /// The smallest cluster pod CIDR that covers both the config and this node. The store may specify a larger one.
    pub(super) cluster_pods: Cidr,
    pub(super) services: Cidr,
    /// The node's own address in its pod CIDR.
    pub(super) node: Ipv4Addr,
    pub(super) kubernetes: Ipv4Addr,
    pub(super) dns: Ipv4Addr,
}

impl Ranges {
    pub(super) fn new(config: &MachineConfig, node_pods: Cidr) -> anyhow::Result<Self> {
        let services = config.cluster.service_cidr.network();
        let pods_first = to_ipv4_number(node_pods, "the node's pod CIDR")?;
        let services_first = to_ipv4_number(services, "cluster.serviceCIDR")?;
        Ok(Self {
            node_pods,
            cluster_pods: covering_cidr(config.cluster.pod_cidr, node_pods),
            services,
            node: Ipv4Addr::from(pods_first.saturating_add(1)),
            kubernetes: Ipv4Addr::from(services_first.saturating_add(1)),
            dns: Ipv4Addr::from(services_first.saturating_add(DNS_OFFSET)),
        })
    }

    /// The initial IPv4 configuration of the data path.
    pub(super) fn ipv4(self) -> FamilyConfig {
        let Self { node_pods, cluster_pods, services, dns, .. } = self;
        FamilyConfig { node_pods, cluster_pods, services, dns: Some(dns.into()) }
    }
}

/// Returns the smallest network that contains both the configured pod CIDR and this node's, which may come from an
/// enlarged range.
fn covering_cidr(first: Cidr, part: Cidr) -> Cidr {
    let lengths = (0..=first.prefix_length).rev();
    let mut larger = lengths.map(|length| Cidr::new(first.address, length).network());
    larger.find(|network| network.contains(part.address)).unwrap_or(first)
}

fn to_ipv4_number(cidr: Cidr, what: &str) -> anyhow::Result<u32> {
    match cidr.address {
        IpAddr::V4(address) => Ok(u32::from(address)),
        IpAddr::V6(_) => bail!("{what}: {cidr} is not IPv4"),
    }
}

/// API server settings from the machine config: allocation ranges, storage quota and Pod Security level.
pub(super) fn pipeline_config(config: &MachineConfig) -> anyhow::Result<PipelineConfig> {
    let pods = config.cluster.pod_cidr.network();
    let services = config.cluster.service_cidr.network();
    let services_first = to_ipv4_number(services, "cluster.serviceCIDR")?;
    let pods_first = to_ipv4_number(pods, "cluster.podCIDR")?;
    Ok(PipelineConfig {
        service_cidr: AllocatableCidr::new(Ipv4Addr::from(services_first), services.prefix_length),
        reserved: vec![Ipv4Addr::from(services_first.saturating_add(DNS_OFFSET))],
        pods: Some(PodRange {
            cidr: AllocatableCidr::new(Ipv4Addr::from(pods_first), pods.prefix_length),
            node_prefix: NODE_PREFIX.max(pods.prefix_length),
        }),
        store_bytes: config.cluster.store_mib.map(|mib| u64::from(mib) << 20),
        pod_security: match config.cluster.pod_security {
            None | Some(PodSecurity::Privileged) => Level::Privileged,
            Some(PodSecurity::Baseline) => Level::Baseline,
            Some(PodSecurity::Restricted) => Level::Restricted,
        },
        issuer: config.cluster.issuer.clone().unwrap_or_else(|| ISSUER.to_owned()),
    })
}
