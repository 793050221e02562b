//! Admission plugin for the PodNetwork, the object that enlarges the cluster CIDR. The new range must contain the range in the machine
//! config and every node's pod CIDR, and must not overlap other known addresses.
//!
//! A PodNetwork that was created by mistake can be shrunk or deleted, as long as no node has a pod CIDR in the added range.

use std::net::Ipv4Addr;

use futures::future::BoxFuture;
use podium_types::cidr::Cidr;
use podium_types::kind::resources;
use podium_types::kinds::networking::service_cidr;
use podium_types::kinds::podium::pod_network;
use podium_types::object;
use podium_types::validation::Cause;
use serde_json::Value;

use super::address_pools::{all, invalid, overlap, owned, pools};
use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::pipeline::PodRange;
use crate::pipeline::pod_cidrs::allocated;
use crate::status::Status;

const FIELD: &str = "spec.cidr";

#[derive(Debug)]
pub struct PodNetworkAdmission;

impl ValidatingPlugin for PodNetworkAdmission {
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        network: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let is_meant = *review.resource.stored_as() == resources::POD_NETWORKS;
            let Some(pods) = review.pipeline.config().pods.filter(|_| is_meant) else {
                return Ok(());
            };
            let name = object::name(network);
            if review.operation == Operation::Delete {
                let refuse = |why: String| Status::forbidden(&review.resource.names, name, &why);
                return excluded_pod_cidr(review, pods.cidr).map(refuse).map_or(Ok(()), Err);
            }
            let cause = pod_network::cidr(network).and_then(|cidr| check(review, pods, cidr));
            cause.map_or(Ok(()), |it| Err(Status::invalid(&review.resource.kind, name, &[it])))
        })
    }
}

fn check(review: AdmissionRequest<'_>, pods: PodRange, cidr: Cidr) -> Option<Cause> {
    let refuse = |why: String| invalid(FIELD, &format!("\"{cidr}\": {why}"));
    if !cidr.contains(pods.cidr) {
        return Some(refuse(format!("must contain {}, the config's cluster.podCIDR", pods.cidr)));
    }
    if pods.network(review.state).contains(cidr) {
        return excluded_pod_cidr(review, cidr).map(refuse);
    }
    let ranges = all(review, &resources::SERVICE_CIDRS);
    let services = ranges.iter().flat_map(service_cidr::ranges);
    let services = services.chain([review.pipeline.config().service_cidr]);
    let mut others = pools(review, "");
    others.extend(services.filter_map(|range| owned(range, "Services")));
    overlap(FIELD, &Vec::from_iter(owned(cidr, "pods")), &others)
        .or_else(|| machine_in(review, cidr).map(refuse))
}

/// Returns an error message if a node's pod CIDR is outside `network`.
fn excluded_pod_cidr(review: AdmissionRequest<'_>, network: Cidr) -> Option<String> {
    let part = allocated(review.state).find(|part| !network.contains(*part))?;
    Some(format!("a node has {part} for its pods, which is not in {network}"))
}

/// Returns an error message if a node's own address is inside `network`.
fn machine_in(review: AdmissionRequest<'_>, network: Cidr) -> Option<String> {
    let prefix = podium_types::ObjectKey::prefix(&resources::NODES, None);
    let mut nodes = review.state.range(&prefix);
    nodes.find_map(|record| {
        let node: Value = serde_json::from_slice(&record.value).ok()?;
        let addresses = object::list_at(&node, &["status", "addresses"]).iter();
        let mut addresses = addresses.filter_map(|it| it["address"].as_str()?.parse().ok());
        let address: Ipv4Addr = addresses.find(|address| network.is_allocatable(*address))?;
        Some(format!("contains {address}, the address of node {}", object::name(&node)))
    })
}
