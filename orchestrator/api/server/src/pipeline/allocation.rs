//! Allocation of exclusive resources: Service cluster IPs, node ports, and node pod CIDRs.
//!
//! Each allocated value is recorded as a separate store key, called a *claim*, which points to the owning object. The transaction that
//! writes the owner also creates the claim, on the condition that the claim does not exist yet. The transaction that deletes the owner, or
//! ends its use of the value, deletes the claim. Concurrent writes therefore never allocate a value twice.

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
use super::write::PendingWrite;
use super::{Config, Pipeline, ip_families, node_ports, pod_cidrs};
use crate::planted_bugs::{self, Bug};
use crate::status::Status;

/// Returns the store keys that reserve an object's allocations: cluster IPs, node ports and pod CIDRs. [`cluster_ips`] handles the
/// reservations of an IPAddress.
pub(super) fn of(resource: &GroupResource, object: &Value) -> BTreeSet<String> {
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
    let one = object::str_at(spec, &["clusterIP"]);
    let addresses = addresses.chain(one).filter_map(|text| text.parse::<IpAddr>().ok());
    let addresses = addresses.map(|address| cluster_ips::claim(&address.to_string()));
    addresses.chain(node_ports::of(spec).map(node_ports::key)).collect()
}

/// Allocates the addresses, ports and CIDRs that an object leaves unspecified, and validates those that it specifies.
pub(super) fn fill(
    resource: &Resource,
    object: &mut Value,
    config: &Config,
    view: &View,
    random: u128,
) -> Result<(), Status> {
    let stored_as = resource.stored_as();
    let causes = if *stored_as == resources::NODES {
        let cause = config.pods.and_then(|pods| pod_cidrs::fill(object, pods, view, random).err());
        cause.into_iter().collect()
    } else if *stored_as == resources::SERVICES {
        fill_service(object, config, view, random)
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

fn fill_service(service: &mut Value, config: &Config, view: &View, random: u128) -> Vec<Cause> {
    let stored = stored(resources::SERVICES, service, view);
    let mut owned = of(&resources::SERVICES, &stored);
    if (object::namespace(service), object::name(service))
        == (podium_types::namespace::SYSTEM, "kube-dns")
    {
        let reserved = config.reserved.iter().map(|it| cluster_ips::claim(&it.to_string()));
        owned.extend(reserved.filter(|claim| view.get(claim).is_none()));
    }
    let allocator = Allocator::new(config, view, random, &owned);
    let mut causes = allocator.fill(service, &stored["spec"]);
    let free = |port| allocator.is_unclaimed(&node_ports::key(u64::from(port)));
    if let Some(spec) = service.get_mut("spec") {
        causes.extend(node_ports::fill(spec, random >> 32, free));
    }
    causes
}

/// Returns the stored object with the same name as `object`, or null if there is none.
pub(super) fn stored(resource: GroupResource, object: &Value, view: &View) -> Value {
    let record = view.get(&object::key_of(resource, object).storage_key());
    record.map(|record| super::served_object::parse(record)).unwrap_or_default()
}

/// Builds a validation error for a value.
pub(super) fn invalid(field: &str, value: &Value, why: &str) -> Cause {
    let message = match value {
        Value::Null => format!("Internal error: {why}"),
        value => format!("Invalid value: {value}: {why}"),
    };
    Cause { reason: CauseReason::Invalid, field: field.to_owned(), message }
}

impl Pipeline {
    /// Adds store operations that reserve the allocations of `new` for `owner`, and release those that only `old` has.
    pub(super) fn settle_claims(
        &self,
        resource: &GroupResource,
        owner: &Arc<str>,
        (old, new): (Option<&Value>, Option<&Value>),
        view: &View,
        write: &mut PendingWrite,
    ) {
        super::join::settle(resource, (old, new), view, write);
        if *resource == resources::IP_ADDRESSES {
            return cluster_ips::settle_holder(owner, (old, new), view, write);
        }
        let keys = |object: Option<&Value>| object.map(|it| of(resource, it)).unwrap_or_default();
        let (had, has) = (keys(old), keys(new));
        if let Some(pods) = self.config.pods {
            pod_cidrs::settle(pods, (resource, owner), has.difference(&had), view, write);
        }
        for key in has.difference(&had) {
            let key: Arc<str> = key.as_str().into();
            write.put(key.clone(), owner.as_bytes().to_vec());
            if planted_bugs::active(Bug::AddressReused) {
                continue;
            }
            write.guard(Guard::Absent(key.clone()));
            if let (Some(address), Some(service)) = (cluster_ips::address_of(&key), new) {
                self.announce(address, service, view, write);
            }
        }
        for key in had.difference(&has) {
            write.delete(key.as_str().into());
            if let Some(address) = cluster_ips::address_of(key) {
                write.delete(cluster_ips::record_key(address));
            }
        }
    }
}
