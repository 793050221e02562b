//! Pod CIDR allocator for nodes (Kubernetes' node IPAM). Allocates from the cluster CIDR in the machine config, or from
//! the larger range in the PodNetwork object if there is one.
//!
//! A small cluster allocates the lowest free subnet, from the configured network first. A large one starts at a random
//! subnet, which needs few probes at any size and avoids conflicts between concurrent joins.
//!
//! An allocation outside the configured range commits only if the PodNetwork is unchanged. It also writes a key that
//! every change to the PodNetwork checks, so it cannot race with an update that shrinks the network.

use std::sync::Arc;

use podium_store::{Guard, View};
use podium_types::cidr::AllocatableCidr;
use podium_types::kind::resources;
use podium_types::kinds::podium::pod_network;
use podium_types::validation::Cause;
use podium_types::{GroupResource, object};
use serde_json::{Value, json};

use super::allocation::{find_stored, invalid};
use super::ip_families;
use super::write::PendingWrite;

const CLAIMS: &str = "/claims/pod-cidr/";
/// Store key that records the last node to be allocated a pod CIDR outside the configured cluster CIDR.
const LAST_BEYOND: &str = "/claims/pod-network";
/// Number of nodes below which allocation picks the lowest free pod CIDR. It equals the capacity of the default pod
/// network.
const FEW: usize = 256;

/// The cluster CIDR, and how it is divided into per-node pod CIDRs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PodRange {
    /// The cluster CIDR, unless a PodNetwork extends it.
    pub cidr: AllocatableCidr,
    /// The prefix length of a node's subnet; not shorter than that of `cidr`.
    pub node_prefix: u8,
}

impl PodRange {
    /// Returns the effective pod network.
    pub(crate) fn network(self, view: &View) -> AllocatableCidr {
        let record = view.get(&pod_network::key().storage_key());
        pod_network::effective(self.cidr, record.map(|record| &record.value[..]))
    }

    /// Iterates over all node subnets, starting at `from` and wrapping around.
    #[allow(
        clippy::arithmetic_side_effects,
        reason = "the node prefix is validated, and `count` is not 0"
    )]
    fn subnets(
        self,
        network: AllocatableCidr,
        from: u128,
    ) -> impl Iterator<Item = AllocatableCidr> {
        let count = 1u64 << self.node_prefix.saturating_sub(network.prefix()).min(31);
        let size = 1u32.checked_shl(32 - u32::from(self.node_prefix)).unwrap_or_default();
        let from = (from % u128::from(count)) as u64;
        let indexes = (from..count).chain(0..from);
        indexes.map(move |index| {
            AllocatableCidr::new(network.at(index as u32 * size), self.node_prefix)
        })
    }

    /// Returns node subnets in the order in which allocation tries them. `taken` is the number already allocated,
    /// capped at [`FEW`].
    fn candidates(
        self,
        network: AllocatableCidr,
        taken: usize,
        random: u128,
    ) -> impl Iterator<Item = AllocatableCidr> {
        let (configured_count, start) = if taken < FEW { (usize::MAX, 0) } else { (0, random) };
        self.subnets(self.cidr, 0).take(configured_count).chain(self.subnets(network, start))
    }

    fn find_free_subnet(self, view: &View, random: u128) -> Result<AllocatableCidr, Cause> {
        let network = self.network(view);
        let taken = allocated(view).take(FEW).count();
        let is_free = |subnet: &AllocatableCidr| view.get(&claim(&subnet.to_string())).is_none();
        self.candidates(network, taken, random).find(is_free).ok_or_else(|| {
            let detail = format!(
                "cannot allocate a pod CIDR: {network} is full; a PodNetwork makes it larger, see `podium why pod-network`"
            );
            invalid("spec.podCIDRs", &Value::Null, &detail)
        })
    }
}

/// Returns the store key that reserves a node subnet.
pub(super) fn claim(subnet: &str) -> String {
    format!("{CLAIMS}{subnet}")
}

/// Returns the allocated IPv4 subnets.
pub(crate) fn allocated(view: &View) -> impl Iterator<Item = AllocatableCidr> {
    view.range(CLAIMS).filter_map(|record| parse_claim(&record.key))
}

fn parse_claim(claim: &str) -> Option<AllocatableCidr> {
    claim.strip_prefix(CLAIMS)?.parse().ok().filter(|subnet: &AllocatableCidr| !subnet.is_ipv6())
}

/// Allocates a Node's pod CIDR, or checks that no other Node has the specified one. The IPv6 CIDR is derived from the
/// IPv4 one.
pub(super) fn assign(
    node: &mut Value,
    pods: PodRange,
    view: &View,
    random: u128,
) -> Result<(), Cause> {
    let stored = find_stored(resources::NODES, node, view);
    let current = object::list_at(&stored, &["spec", "podCIDRs"]).to_vec();
    let requested = object::list_at(node, &["spec", "podCIDRs"]).to_vec();
    if requested.is_empty() {
        let ranges = if current.is_empty() {
            vec![json!(pods.find_free_subnet(view, random)?.to_string())]
        } else {
            current
        };
        let spec = object::child_mut(object::ensure_map(node), "spec");
        spec.insert("podCIDR".to_owned(), ranges[0].clone());
        spec.insert("podCIDRs".to_owned(), ranges.into());
        return Ok(());
    }
    for range in requested.iter().filter(|range| !current.contains(range)) {
        let text = range.as_str().unwrap_or_default();
        let is_derived_ipv6 = requested.get(1) == Some(range)
            && derive_ipv6_cidr(&requested[0], view).as_deref() == Some(text);
        if is_derived_ipv6 {
            continue;
        }
        let network = pods.network(view);
        let is_node_subnet = text.parse::<AllocatableCidr>().is_ok_and(|subnet| {
            network.contains(subnet)
                && subnet.prefix() == pods.node_prefix
                && subnet.to_string() == text
        });
        if !is_node_subnet {
            let detail = format!("must be a /{} of {network}", pods.node_prefix);
            return Err(invalid("spec.podCIDRs", range, &detail));
        }
        if view.get(&claim(text)).is_some() {
            return Err(invalid("spec.podCIDRs", range, "is already allocated to another node"));
        }
    }
    Ok(())
}

fn derive_ipv6_cidr(subnet: &Value, view: &View) -> Option<String> {
    Some(ip_families::ipv6_pods(view)?.embed_ipv4(subnet.as_str()?.parse().ok()?)?.to_string())
}

/// Adds transaction preconditions, so that a PodNetwork change cannot race with an allocation outside the configured
/// cluster CIDR. `new_claims` are the store keys that reserve the new allocations of the object `owner`. Each such
/// allocation writes the key `LAST_BEYOND`, which a PodNetwork change requires to be unchanged.
pub(super) fn guard_pod_network<'a>(
    pods: PodRange,
    (resource, owner): (&GroupResource, &Arc<str>),
    mut new_claims: impl Iterator<Item = &'a String>,
    view: &View,
    write: &mut PendingWrite,
) {
    let mut require_unchanged = |key: &str| match view.get(key) {
        Some(record) => write.guard_unchanged(record),
        None => write.guard(Guard::Absent(key.into())),
    };
    if *resource == resources::POD_NETWORKS {
        require_unchanged(LAST_BEYOND);
    } else if new_claims
        .any(|claim| parse_claim(claim).is_some_and(|subnet| !pods.cidr.contains(subnet)))
    {
        require_unchanged(&pod_network::key().storage_key());
        write.put(LAST_BEYOND.into(), owner.as_bytes().to_vec());
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{AllocatableCidr, FEW, PodRange};

    fn cidr(text: &str) -> AllocatableCidr {
        text.parse().expect("a range")
    }

    #[test]
    fn pod_cidrs_are_allocated_lowest_first() {
        let pods = PodRange { cidr: cidr("10.244.0.0/16"), node_prefix: 24 };
        let subnets = |network| pods.subnets(cidr(network), 0).collect::<Vec<_>>();
        let all = subnets("10.244.0.0/16");
        assert_eq!(
            (all.len(), all[0], all[255]),
            (256, cidr("10.244.0.0/24"), cidr("10.244.255.0/24"))
        );
        assert_eq!(subnets("10.244.0.0/24"), [cidr("10.244.0.0/24")]);
        assert_eq!(subnets("10.0.0.0/8").len(), 65536);
    }

    #[test]
    fn large_cluster_allocates_in_few_probes_until_exhausted() {
        let pods = PodRange { cidr: cidr("10.244.0.0/16"), node_prefix: 24 };
        let (network, mut taken, mut looks) = (cidr("10.192.0.0/10"), BTreeSet::new(), 0);
        let mut random = 1_u128;
        for node in 0..1 << 14 {
            random = random.wrapping_mul(0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645).wrapping_add(1);
            let mut candidates = pods.candidates(network, node.min(FEW), random >> 64).enumerate();
            let (tried, subnet) =
                candidates.find(|(_, subnet)| !taken.contains(subnet)).expect("a part");
            assert!(if node < FEW { pods.cidr } else { network }.contains(subnet), "{subnet}");
            looks += if (FEW..10_000).contains(&node) { tried + 1 } else { 0 };
            taken.insert(subnet);
        }
        assert!(looks < 100_000, "{looks}");
        assert!(pods.candidates(network, FEW, 7).all(|subnet| taken.contains(&subnet)));
    }
}
