//! Dual-stack CIDR tracking: the cluster's current pod and Service ranges in IPv4 and IPv6.
//!
//! IPv4 ranges come from the machine config until a PodNetwork object expands the pod range. IPv6 is enabled,
//! permanently, by a ServiceCIDR that specifies a pod range. Node ranges and pod addresses in IPv6 are derived from
//! those in IPv4, so they need no allocation or storage.

use std::sync::Arc;

use podium_dataplane::FamilyConfig;
use podium_link::Cidr;
use podium_store::{StoreHandle, View};
use podium_types::kind::resources;
use podium_types::kinds::networking::service_cidr;
use podium_types::kinds::podium::pod_network;
use podium_types::{ObjectKey, cidr};
use podium_uplink::informer::Informer;
use serde_json::Value;
use tokio::sync::watch;

/// The cluster's address ranges in both IP families, IPv4 first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterCidrs {
    pub cluster_pods: Vec<Cidr>,
    pub node_pods: Vec<Cidr>,
    /// The configured Service range and those of all ServiceCIDRs.
    pub services: Vec<Cidr>,
}

impl ClusterCidrs {
    /// Returns whether these ranges include every IP family and the entire pod network that the store view defines.
    pub(crate) fn covers(&self, view: &View) -> bool {
        let has_families = match self.node_pods[..] {
            [ipv4] => ipv6(view, ipv4).is_none(),
            _ => true,
        };
        has_families && self.cluster_pods.first().is_none_or(|pods| network(view, *pods) == *pods)
    }

    fn from_view(ipv4: FamilyConfig, view: &View) -> Self {
        let cluster_pods = network(view, ipv4.cluster_pods);
        Self::from_objects(FamilyConfig { cluster_pods, ..ipv4 }, &objects(view))
    }

    fn from_objects(ipv4: FamilyConfig, objects: &[Value]) -> Self {
        let families = || std::iter::once(ipv4).chain(ipv6_of(objects, ipv4.node_pods));
        let ranges = objects.iter().flat_map(service_cidr::ranges).map(as_link);
        let mut services: Vec<Cidr> = ranges.chain([ipv4.services]).collect();
        services.sort_unstable();
        services.dedup();
        Self {
            cluster_pods: families().map(|family| family.cluster_pods).collect(),
            node_pods: families().map(|family| family.node_pods).collect(),
            services,
        }
    }
}

/// Returns a receiver with the current ranges and all later changes.
pub fn follow(store: Arc<dyn StoreHandle>, ipv4: FamilyConfig) -> watch::Receiver<ClusterCidrs> {
    let (sender, receiver) = watch::channel(ClusterCidrs::from_view(ipv4, &store.local()));
    let mut ranges = Informer::new(Arc::clone(&store), prefix());
    let mut networks =
        Informer::new(Arc::clone(&store), ObjectKey::prefix(&resources::POD_NETWORKS, None));
    podium_tasks::spawn(async move {
        while !sender.is_closed() {
            tokio::select! {
                _ = ranges.next() => {}
                _ = networks.next() => {}
            }
            let cidrs = ClusterCidrs::from_view(ipv4, &store.local());
            sender.send_if_modified(|current| std::mem::replace(current, cidrs) != *current);
        }
    });
    receiver
}

/// Returns the effective IPv4 pod CIDR, given an already known one. It reads the store view directly, so it never lags
/// behind the store.
pub(crate) fn network(view: &View, configured: Cidr) -> Cidr {
    let stored = view.get(&pod_network::key().storage_key()).map(|record| &record.value[..]);
    as_link(pod_network::effective(
        cidr::AllocatableCidr::new(configured.address, configured.prefix_length),
        stored,
    ))
}

/// Returns the IPv6 configuration of the node with this IPv4 pod CIDR, if the cluster has IPv6. Unlike a receiver from
/// [`follow`], it never lags behind the store.
pub(crate) fn ipv6(view: &View, node_pods: Cidr) -> Option<FamilyConfig> {
    ipv6_of(&objects(view), node_pods)
}

fn ipv6_of(objects: &[Value], node_pods: Cidr) -> Option<FamilyConfig> {
    objects.iter().find_map(|object| {
        let cluster_pods = as_link(service_cidr::pod_range(object)?);
        let services = as_link(service_cidr::ranges(object).find(|range| range.is_ipv6())?);
        let node_pods = cluster_pods.embed_ipv4(node_pods)?;
        Some(FamilyConfig { node_pods, cluster_pods, services, dns: None })
    })
}

fn prefix() -> String {
    ObjectKey::prefix(&resources::SERVICE_CIDRS, None)
}

fn objects(view: &View) -> Vec<Value> {
    view.range(&prefix())
        .filter_map(|record| podium_types::object::from_stored(&record.value).ok())
        .collect()
}

fn as_link(range: cidr::AllocatableCidr) -> Cidr {
    Cidr::new(range.base(), range.prefix())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ipv6_is_enabled_by_service_cidr_with_pod_range() {
        let cidr = |text: &str| text.parse::<Cidr>().expect(text);
        let ipv4 = FamilyConfig {
            node_pods: cidr("10.244.1.0/24"),
            cluster_pods: cidr("10.244.0.0/16"),
            services: cidr("10.96.0.0/16"),
            dns: None,
        };
        let mut objects = vec![json!({"spec": {"cidrs": ["10.96.0.0/16"]}})];
        assert_eq!(ClusterCidrs::from_objects(ipv4, &objects).node_pods, [ipv4.node_pods]);
        objects.push(json!({
            "metadata": {"annotations": {"podium.dev/pod-cidr": "fd00:244::/64"}},
            "spec": {"cidrs": ["fd00:96::/112"]},
        }));
        let expected = ClusterCidrs {
            cluster_pods: vec![ipv4.cluster_pods, cidr("fd00:244::/64")],
            node_pods: vec![ipv4.node_pods, cidr("fd00:244::af4:100/120")],
            services: vec![ipv4.services, cidr("fd00:96::/112")],
        };
        assert_eq!(ClusterCidrs::from_objects(ipv4, &objects), expected);
    }
}
