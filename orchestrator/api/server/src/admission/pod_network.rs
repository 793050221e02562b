//! Admission plugin for the PodNetwork, the object that enlarges the cluster CIDR. The new range must contain the range
//! in the machine config and every node's pod CIDR, and must not overlap other known addresses.
//!
//! A PodNetwork that was created by mistake can be shrunk or deleted, as long as no node has a pod CIDR in the added
//! range.

use std::net::Ipv4Addr;

use futures::future::BoxFuture;
use podium_types::cidr::AllocatableCidr;
use podium_types::kind::resources;
use podium_types::kinds::networking::service_cidr;
use podium_types::kinds::podium::pod_network;
use podium_types::object;
use podium_types::validation::Cause;
use serde_json::Value;

use super::address_pools::{find_overlap, invalid, list_ranges_of_pools, owned_range, read_all};
use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::pipeline::PodRange;
use crate::pipeline::pod_cidrs::allocated;
use crate::status::Status;

const FIELD: &str = "spec.cidr";

#[derive(Debug)]
pub struct PodNetworkAdmission;

impl ValidatingPlugin for PodNetworkAdmission {
    /// Validates a PodNetwork's range. Deleting it requires every node's pod CIDR to be in the configured range.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        network: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if *review.resource.storage_resource() != resources::POD_NETWORKS {
                return Ok(());
            }
            let Some(pods) = review.pipeline.config().pods else { return Ok(()) };
            let name = object::name(network);
            if review.operation == Operation::Delete {
                let refuse =
                    |detail: String| Status::forbidden(&review.resource.names, name, &detail);
                return find_excluded_pod_cidr(review, pods.cidr).map(refuse).map_or(Ok(()), Err);
            }
            let cause = pod_network::cidr(network).and_then(|cidr| check(review, pods, cidr));
            cause
                .map_or(Ok(()), |cause| Err(Status::invalid(&review.resource.kind, name, &[cause])))
        })
    }
}

/// Validates a new pod network. One that shrinks must keep every node's pod CIDR, and one that grows must not overlap
/// other addresses.
fn check(review: AdmissionRequest<'_>, pods: PodRange, cidr: AllocatableCidr) -> Option<Cause> {
    let refuse = |detail: String| invalid(FIELD, &format!("\"{cidr}\": {detail}"));
    if !cidr.contains(pods.cidr) {
        return Some(refuse(format!("must contain {}, the config's cluster.podCIDR", pods.cidr)));
    }
    if pods.network(review.state).contains(cidr) {
        return find_excluded_pod_cidr(review, cidr).map(refuse);
    }
    let ranges = read_all(review, &resources::SERVICE_CIDRS);
    let services = ranges.iter().flat_map(service_cidr::ranges);
    let services = services.chain([review.pipeline.config().service_cidr]);
    let mut others = list_ranges_of_pools(review, "");
    others.extend(services.filter_map(|range| owned_range(range, "Services")));
    find_overlap(FIELD, &Vec::from_iter(owned_range(cidr, "pods")), &others)
        .or_else(|| find_node_inside(review, cidr).map(refuse))
}

/// Returns an error message if a node's pod CIDR is outside `network`.
fn find_excluded_pod_cidr(
    review: AdmissionRequest<'_>,
    network: AllocatableCidr,
) -> Option<String> {
    let subnet = allocated(review.state).find(|subnet| !network.contains(*subnet))?;
    Some(format!("a node has {subnet} for its pods, which is not in {network}"))
}

/// Returns an error message if a node's own address is inside `network`.
fn find_node_inside(review: AdmissionRequest<'_>, network: AllocatableCidr) -> Option<String> {
    let prefix = podium_types::ObjectKey::prefix(&resources::NODES, None);
    let mut nodes = review.state.range(&prefix);
    nodes.find_map(|record| {
        let node: Value = serde_json::from_slice(&record.value).ok()?;
        let addresses = object::list_at(&node, &["status", "addresses"]).iter();
        let mut addresses = addresses.filter_map(|entry| entry["address"].as_str()?.parse().ok());
        let address: Ipv4Addr = addresses.find(|address| network.is_allocatable(*address))?;
        Some(format!("contains {address}, the address of node {}", object::name(&node)))
    })
}
