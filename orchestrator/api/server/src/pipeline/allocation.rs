//! Allocation of exclusive resources: Service cluster IPs, node ports, and node pod CIDRs.
//!
//! Each allocated value is recorded as a separate store key, called a *claim*, which points to the owning object. The
//! transaction that writes the owner also creates the claim, on the condition that the claim does not exist yet. The
//! transaction that deletes the owner, or ends its use of the value, deletes the claim. Concurrent writes therefore
//! never allocate a value twice.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use podium_store::{Guard, View};
use podium_types::kind::resources;
use podium_types::kinds::networking::service_cidr;
use podium_types::validation::{Cause, CauseReason};
use podium_types::{GroupResource, Resource, object};
use serde_json::Value;

use super::cluster_ips::{self, Allocator};
use super::write::ObjectChange;
use super::write::PendingWrite;
use super::{Config, Pipeline, ip_families, node_ports, pod_cidrs};
use crate::planted_bugs::{self, Bug};
use crate::status::Status;

/// Returns the store keys that reserve an object's allocations: cluster IPs, node ports and pod CIDRs. [`cluster_ips`]
/// handles the reservations of an IPAddress.
pub(super) fn list_allocation_keys(resource: &GroupResource, object: &Value) -> BTreeSet<String> {
    if *resource == resources::NODES {
        let ranges = object::list_at(object, &["spec", "podCIDRs"]).iter();
        return ranges.filter_map(Value::as_str).map(pod_cidrs::claim).collect();
    }
    if *resource == resources::SERVICE_CIDRS && service_cidr::pod_range(object).is_some() {
        return BTreeSet::from([ip_families::CLAIM.to_owned()]);
    }
    if *resource != resources::SERVICES {
        return BTreeSet::new();
    }
    let spec = object::at(object, &["spec"]);
    let addresses = object::list_at(spec, &["clusterIPs"]).iter().filter_map(Value::as_str);
    let primary_address = object::str_at(spec, &["clusterIP"]);
    let addresses = addresses.chain(primary_address).filter_map(|text| text.parse::<IpAddr>().ok());
    let addresses = addresses.map(|address| cluster_ips::claim(&address.to_string()));
    addresses.chain(node_ports::list_node_ports(spec).map(node_ports::key)).collect()
}

/// Allocates the addresses, ports and CIDRs that an object leaves unspecified, and validates those that it specifies.
pub(super) fn allocate(
    resource: &Resource,
    object: &mut Value,
    config: &Config,
    view: &View,
    random: u128,
) -> Result<(), Status> {
    let stored_as = resource.storage_resource();
    let causes = if *stored_as == resources::NODES {
        let cause =
            config.pods.and_then(|pods| pod_cidrs::assign(object, pods, view, random).err());
        cause.into_iter().collect()
    } else if *stored_as == resources::SERVICES {
        allocate_for_service(object, config, view, random)
    } else if *stored_as == resources::SERVICE_CIDRS {
        let cause = cluster_ips::check_range(object, config, view);
        cause.or_else(|| ip_families::check_range(object, view)).into_iter().collect()
    } else if *stored_as == resources::IP_ADDRESSES {
        return cluster_ips::check_holder(object, view);
    } else {
        Vec::new()
    };
    match causes.as_slice() {
        [] => Ok(()),
        causes => Err(Status::invalid(&resource.kind, object::name(object), causes)),
    }
}

/// Allocates a Service's cluster IPs and node ports, and returns the validation errors of those that it specifies. A
/// claim is the store key that reserves one address or port.
fn allocate_for_service(
    service: &mut Value,
    config: &Config,
    view: &View,
    random: u128,
) -> Vec<Cause> {
    let stored = find_stored(resources::SERVICES, service, view);
    let mut own_claims = list_allocation_keys(&resources::SERVICES, &stored);
    let is_dns_service = object::namespace(service) == podium_types::namespace::SYSTEM
        && object::name(service) == "kube-dns";
    if is_dns_service {
        // Only this Service may use the reserved addresses.
        let reserved =
            config.reserved.iter().map(|address| cluster_ips::claim(&address.to_string()));
        own_claims.extend(reserved.filter(|claim| view.get(claim).is_none()));
    }
    let allocator = Allocator::new(config, view, random, &own_claims);
    let mut causes = allocator.assign(service, &stored["spec"]);
    let is_free = |port| allocator.is_unclaimed(&node_ports::key(u64::from(port)));
    if let Some(spec) = service.get_mut("spec") {
        causes.extend(node_ports::assign(spec, random >> 32, is_free));
    }
    causes
}

/// Returns the stored object with the same name as `object`, or null if there is none.
pub(super) fn find_stored(resource: GroupResource, object: &Value, view: &View) -> Value {
    let record = view.get(&object::key_of(resource, object).storage_key());
    record.map(|record| super::served_object::parse(record)).unwrap_or_default()
}

/// Builds a validation error for a value.
pub(super) fn invalid(field: &str, value: &Value, detail: &str) -> Cause {
    let message = match value {
        Value::Null => format!("Internal error: {detail}"),
        value => format!("Invalid value: {value}: {detail}"),
    };
    Cause { reason: CauseReason::Invalid, field: field.to_owned(), message }
}

impl Pipeline {
    /// Adds store operations that reserve the allocations of `new` for `owner`, and release those that only `old` has.
    /// An allocation is a cluster IP, node port or pod CIDR; its claim is a store key whose value is `owner`, the store
    /// key of the object. Also adds the revocations that follow from removing a user or machine.
    pub(super) fn update_allocations(
        &self,
        resource: &GroupResource,
        owner: &Arc<str>,
        ObjectChange { old, new }: ObjectChange<'_>,
        view: &View,
        write: &mut PendingWrite,
    ) {
        super::join::add_revocations(resource, (old, new), view, write);
        if *resource == resources::IP_ADDRESSES {
            return cluster_ips::update_ip_address_claim(owner, (old, new), view, write);
        }
        let old_claims = old.map(|old| list_allocation_keys(resource, old)).unwrap_or_default();
        let new_claims = new.map(|new| list_allocation_keys(resource, new)).unwrap_or_default();
        if let Some(pods) = self.config.pods {
            pod_cidrs::guard_pod_network(
                pods,
                (resource, owner),
                new_claims.difference(&old_claims),
                view,
                write,
            );
        }
        for key in new_claims.difference(&old_claims) {
            let key: Arc<str> = key.as_str().into();
            write.put(key.clone(), owner.as_bytes().to_vec());
            if planted_bugs::active(Bug::AddressReused) {
                continue;
            }
            write.guard(Guard::Absent(key.clone()));
            if let (Some(address), Some(service)) = (cluster_ips::address_of(&key), new) {
                self.put_ip_address(address, service, view, write);
            }
        }
        for key in old_claims.difference(&new_claims) {
            write.delete(key.as_str().into());
            if let Some(address) = cluster_ips::address_of(key) {
                write.delete(cluster_ips::record_key(address));
            }
        }
    }
}
