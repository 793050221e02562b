//! Admission plugin that prevents overlap between AddressPools (IP ranges for LoadBalancer Services), Service CIDRs and pod CIDRs.
//!
//! Two overlapping ranges that are written concurrently may both be admitted. Even then no address is allocated twice, because each
//! allocated address is recorded in an Announcement object that is named after the address.

use futures::future::BoxFuture;
use podium_types::cidr::Cidr;
use podium_types::kind::resources;
use podium_types::kinds::networking::service_cidr;
use podium_types::kinds::podium::address_pool::{AddressPool, AddressRange};
use podium_types::kinds::podium::announcement::Announcement;
use podium_types::validation::{Cause, CauseReason};
use podium_types::{GroupResource, ObjectKey, from_value, object};
use serde_json::Value;

use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::status::Status;

/// An address range and a description of its owner.
type OwnedRange = (AddressRange, String);

#[derive(Debug)]
pub struct AddressPools;

impl ValidatingPlugin for AddressPools {
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let is_other = || review.old.is_none_or(|old| old["spec"] != object["spec"]);
            let refusal = if review.creates(&resources::SERVICE_CIDRS) {
                overlap("spec.cidrs", &of_range(object), &pools(review, ""))
            } else if *review.resource.stored_as() == resources::ADDRESS_POOLS
                && review.operation != Operation::Delete
                && is_other()
            {
                check_pool(review, object)
            } else {
                None
            };
            refusal.map_or(Ok(()), |cause| {
                Err(Status::invalid(&review.resource.kind, object::name(object), &[cause]))
            })
        })
    }
}

fn check_pool(review: AdmissionRequest<'_>, pool: &Value) -> Option<Cause> {
    let config = review.pipeline.config();
    let mut others = pools(review, object::name(pool));
    others.extend(owned(config.service_cidr, "Services"));
    others.extend(config.pods.and_then(|pods| owned(pods.network(review.state), "pods")));
    others.extend(all(review, &resources::SERVICE_CIDRS).iter().flat_map(of_range));
    overlap("spec.addresses", &of_pool(pool), &others).or_else(|| check_api(review, pool))
}

/// Rejects an API address that a Service or node already uses.
fn check_api(review: AdmissionRequest<'_>, pool: &Value) -> Option<Cause> {
    let address = from_value::<AddressPool>(pool).ok()?.spec.api_address?;
    let given = review.state.get(&Announcement::key(address).storage_key());
    let given = given.and_then(|it| serde_json::from_slice::<Announcement>(&it.value).ok());
    let has_it = |node: &Value| {
        let addresses = object::list_at(node, &["status", "addresses"]);
        addresses.iter().any(|it| it["address"] == address.to_string())
    };
    let owner = match given {
        Some(given) => given.spec.service.map(|it| format!("Service {}/{}", it.namespace, it.name)),
        None => {
            let node = all(review, &resources::NODES).into_iter().find(has_it);
            node.map(|node| format!("node {}", object::name(&node)))
        }
    }?;
    Some(invalid("spec.apiAddress", &format!("\"{address}\": already in use by {owner}")))
}

pub(super) fn overlap(field: &str, own: &[OwnedRange], others: &[OwnedRange]) -> Option<Cause> {
    own.iter().find_map(|(span, _)| {
        let (other, range_owner) = others.iter().find(|(other, _)| other.overlaps(*span))?;
        Some(invalid(
            field,
            &format!("\"{span}\": overlaps {other}, the addresses of {range_owner}"),
        ))
    })
}

pub(super) fn invalid(field: &str, why: &str) -> Cause {
    let message = format!("Invalid value: {why}");
    Cause { reason: CauseReason::Invalid, field: field.to_owned(), message }
}

/// Returns the ranges of all pools except the named one.
pub(super) fn pools(review: AdmissionRequest<'_>, except: &str) -> Vec<OwnedRange> {
    let pools = all(review, &resources::ADDRESS_POOLS);
    pools.iter().filter(|pool| object::name(pool) != except).flat_map(of_pool).collect()
}

fn of_pool(pool: &Value) -> Vec<OwnedRange> {
    let spec = from_value::<AddressPool>(pool).unwrap_or_default().spec;
    spec.spans().map(|span| (span, format!("the AddressPool {}", object::name(pool)))).collect()
}

fn of_range(range: &Value) -> Vec<OwnedRange> {
    let services = service_cidr::ranges(range).filter_map(|it| owned(it, "Services"));
    services.chain(service_cidr::pod_range(range).and_then(|it| owned(it, "pods"))).collect()
}

pub(super) fn owned(range: Cidr, range_owner: &str) -> Option<OwnedRange> {
    Some((AddressRange::network(&range.to_string())?, range_owner.to_owned()))
}

pub(super) fn all(review: AdmissionRequest<'_>, resource: &GroupResource) -> Vec<Value> {
    let prefix = ObjectKey::prefix(resource, None);
    let records = review.state.range(&prefix);
    records.filter_map(|record| serde_json::from_slice(&record.value).ok()).collect()
}
