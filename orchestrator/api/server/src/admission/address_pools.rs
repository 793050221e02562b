//! Admission plugin that prevents overlap between AddressPools (IP ranges for LoadBalancer Services), Service CIDRs and
//! pod CIDRs.
//!
//! Two overlapping ranges that are written concurrently may both be admitted. Even then no address is allocated twice,
//! because each allocated address is recorded in an Announcement object that is named after the address.

use futures::future::BoxFuture;
use podium_types::cidr::AllocatableCidr;
use podium_types::kind::resources;
use podium_types::kinds::networking::service_cidr;
use podium_types::kinds::podium::address_pool::{AddressPool, AddressRange};
use podium_types::kinds::podium::announcement::Announcement;
use podium_types::validation::{Cause, CauseReason};
use podium_types::{GroupResource, ObjectKey, from_value, object};
use serde_json::Value;

use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::status::Status;

/// An address range that is in use.
pub(super) struct OwnedRange {
    range: AddressRange,
    /// A description of the owner, for messages.
    owner: String,
}

#[derive(Debug)]
pub struct AddressPools;

impl ValidatingPlugin for AddressPools {
    /// Rejects a new ServiceCIDR, or a new or changed AddressPool, whose addresses are already in use.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let is_spec_changed = || review.old.is_none_or(|old| old["spec"] != object["spec"]);
            let cause = if review.creates(&resources::SERVICE_CIDRS) {
                find_overlap(
                    "spec.cidrs",
                    &list_service_cidr_ranges(object),
                    &list_ranges_of_pools(review, ""),
                )
            } else if *review.resource.storage_resource() == resources::ADDRESS_POOLS
                && review.operation != Operation::Delete
                && is_spec_changed()
            {
                check_pool(review, object)
            } else {
                None
            };
            cause.map_or(Ok(()), |cause| {
                Err(Status::invalid(&review.resource.kind, object::name(object), &[cause]))
            })
        })
    }
}

fn check_pool(review: AdmissionRequest<'_>, pool: &Value) -> Option<Cause> {
    let config = review.pipeline.config();
    let mut others = list_ranges_of_pools(review, object::name(pool));
    others.extend(owned_range(config.service_cidr, "Services"));
    others.extend(config.pods.and_then(|pods| owned_range(pods.network(review.state), "pods")));
    others.extend(
        read_all(review, &resources::SERVICE_CIDRS).iter().flat_map(list_service_cidr_ranges),
    );
    find_overlap("spec.addresses", &list_pool_ranges(pool), &others)
        .or_else(|| check_api_address(review, pool))
}

/// Rejects a pool whose address for the API server is already used by a Service or node.
fn check_api_address(review: AdmissionRequest<'_>, pool: &Value) -> Option<Cause> {
    let address = from_value::<AddressPool>(pool).ok()?.spec.api_address?;
    let record = review.state.get(&Announcement::key(address).storage_key());
    let announcement =
        record.and_then(|record| serde_json::from_slice::<Announcement>(&record.value).ok());
    let has_address = |node: &Value| {
        let entries = object::list_at(node, &["status", "addresses"]);
        entries.iter().any(|entry| entry["address"] == address.to_string())
    };
    let owner = if let Some(announcement) = announcement {
        let service = announcement.spec.service?;
        format!("Service {}/{}", service.namespace, service.name)
    } else {
        let node = read_all(review, &resources::NODES).into_iter().find(has_address)?;
        format!("node {}", object::name(&node))
    };
    Some(invalid("spec.apiAddress", &format!("\"{address}\": already in use by {owner}")))
}

/// Returns an error for `field` if one of the `requested` ranges overlaps one that is in use.
pub(super) fn find_overlap(
    field: &str,
    requested: &[OwnedRange],
    in_use: &[OwnedRange],
) -> Option<Cause> {
    requested.iter().find_map(|OwnedRange { range, .. }| {
        let OwnedRange { range: other, owner } =
            in_use.iter().find(|used| used.range.overlaps(*range))?;
        Some(invalid(field, &format!("\"{range}\": overlaps {other}, the addresses of {owner}")))
    })
}

pub(super) fn invalid(field: &str, detail: &str) -> Cause {
    let message = format!("Invalid value: {detail}");
    Cause { reason: CauseReason::Invalid, field: field.to_owned(), message }
}

/// Returns the ranges of all pools except the named one.
pub(super) fn list_ranges_of_pools(review: AdmissionRequest<'_>, except: &str) -> Vec<OwnedRange> {
    let pools = read_all(review, &resources::ADDRESS_POOLS);
    pools.iter().filter(|pool| object::name(pool) != except).flat_map(list_pool_ranges).collect()
}

fn list_pool_ranges(pool: &Value) -> Vec<OwnedRange> {
    // No address is allocated from a pool that cannot be read, so it has no ranges.
    let spec = from_value::<AddressPool>(pool).unwrap_or_default().spec;
    spec.spans()
        .map(|range| OwnedRange { range, owner: format!("the AddressPool {}", object::name(pool)) })
        .collect()
}

fn list_service_cidr_ranges(object: &Value) -> Vec<OwnedRange> {
    let services = service_cidr::ranges(object).filter_map(|cidr| owned_range(cidr, "Services"));
    services
        .chain(service_cidr::pod_range(object).and_then(|cidr| owned_range(cidr, "pods")))
        .collect()
}

pub(super) fn owned_range(range: AllocatableCidr, owner: &str) -> Option<OwnedRange> {
    Some(OwnedRange { range: AddressRange::network(&range.to_string())?, owner: owner.to_owned() })
}

pub(super) fn read_all(review: AdmissionRequest<'_>, resource: &GroupResource) -> Vec<Value> {
    let prefix = ObjectKey::prefix(resource, None);
    let records = review.state.range(&prefix);
    records.filter_map(|record| serde_json::from_slice(&record.value).ok()).collect()
}
