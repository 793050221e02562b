//! Cluster IP allocator for Services, based on ServiceCIDR and IPAddress objects.
//!
//! ```text
//!   ServiceCIDR ── provides ──► claim ◄── guard ── Service
//!                                 │
//!                                 └── mirrored by ──► IPAddress      Service, claim and IPAddress: one transaction
//! ```
//!
//! Each allocated IP is recorded in an internal store key (the *claim*), which is authoritative. The IPAddress object
//! only makes the claim visible to clients, so a missing IPAddress is harmless: older releases create none, and a
//! controller adds it later. An IPAddress that a user creates owns the claim for its address until it is deleted.
//!
//! No addresses are allocated from a terminating ServiceCIDR, and each allocation commits only if the ServiceCIDR is
//! unchanged. A ServiceCIDR that is terminating and unused therefore stays unused.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use podium_store::{Guard, Record, View};
use podium_types::cidr::AllocatableCidr;
use podium_types::kind::resources;
use podium_types::kinds::networking::{ip_address, service_cidr};
use podium_types::validation::Cause;
use podium_types::{ObjectKey, canonical, object};
use serde_json::{Value, json};

use super::allocation::invalid;
use super::served_object::parse;
use super::write::PendingWrite;
use super::{Config, Pipeline, ip_families};
use crate::host_traits;
use crate::planted_bugs::{self, Bug};
use crate::status::Status;

const CLAIMS: &str = "/claims/cluster-ip/";
/// Maximum size of the static band: the first addresses of a range, preferred for explicit requests.
const STATIC_BAND_MAX: u32 = 256;
/// Minimum size of the static band. Between the bounds, it is a sixteenth of the range.
const STATIC_BAND_MIN: u32 = 16;
/// Number of random addresses to try before a linear scan. One of them is free unless the range is nearly full.
const RANDOM_PROBES: usize = 16;
/// Multiplier for deriving further random numbers: odd, with about half of its bits set.
const MIX_MULTIPLIER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

/// Returns the store key that reserves an address.
pub(super) fn claim(address: &str) -> String {
    format!("{CLAIMS}{address}")
}

/// Returns the address that a reservation's store key refers to.
pub(super) fn address_of(claim: &str) -> Option<&str> {
    claim.strip_prefix(CLAIMS)
}

/// Returns the store key of an IPAddress.
pub(super) fn record_key(address: &str) -> Arc<str> {
    ObjectKey::new(resources::IP_ADDRESSES, "", address).storage_key().into()
}

/// Returns the size of a range's static band: its first addresses, which are preferred for explicit requests.
fn static_band_size(range: AllocatableCidr) -> u32 {
    let size = range.last_offset();
    (size / 16).clamp(STATIC_BAND_MIN, STATIC_BAND_MAX).min(size / 2)
}

/// Returns the number of addresses that follow a range's static band.
#[allow(clippy::arithmetic_side_effects, reason = "the static band is at most half of the range")]
fn dynamic_band_size(range: AllocatableCidr) -> u128 {
    u128::from(range.last_offset() - static_band_size(range))
}

/// Returns the address at `index` in the concatenated dynamic bands of these ranges.
#[allow(clippy::arithmetic_side_effects, reason = "the offset is within the range")]
fn find_dynamic_address(ranges: &[AllocatableCidr], mut index: u128) -> Option<IpAddr> {
    for range in ranges {
        match index.checked_sub(dynamic_band_size(*range)) {
            Some(remainder) => index = remainder,
            None => return Some(range.at(static_band_size(*range) + 1 + index as u32)),
        }
    }
    None
}

/// A range from which cluster IPs may be allocated.
struct ActiveRange {
    cidr: AllocatableCidr,
    /// The ServiceCIDR. `None` for the configured range while it has no object.
    record: Option<Arc<Record>>,
}

/// Returns the ranges of all non-terminating ServiceCIDRs. The configured range applies even without an object, since
/// older releases create none.
fn list_active_ranges(config: &Config, view: &View) -> Vec<ActiveRange> {
    let default = ObjectKey::new(resources::SERVICE_CIDRS, "", service_cidr::DEFAULT).storage_key();
    let mut ranges = Vec::new();
    if view.get(&default).is_none() {
        ranges.push(ActiveRange { cidr: config.service_cidr, record: None });
    }
    for record in view.range(&ObjectKey::prefix(&resources::SERVICE_CIDRS, None)) {
        let object = parse(record);
        if object::deletion_timestamp(&object).is_none() {
            for cidr in service_cidr::ranges(&object) {
                ranges.push(ActiveRange { cidr, record: Some(Arc::clone(record)) });
            }
        }
    }
    ranges
}

/// Allocates one address per IP family for a Service.
pub(super) struct Allocator<'a> {
    config: &'a Config,
    view: &'a View,
    random: u128,
    /// The store keys of the reservations that the Service already holds.
    owned: &'a BTreeSet<String>,
    ranges: Vec<AllocatableCidr>,
}

impl<'a> Allocator<'a> {
    pub(super) fn new(
        config: &'a Config,
        view: &'a View,
        random: u128,
        owned: &'a BTreeSet<String>,
    ) -> Self {
        let ranges = list_active_ranges(config, view).into_iter().map(|range| range.cidr).collect();
        Self { config, view, random, owned, ranges }
    }

    /// Allocates or validates the cluster IPs. `old` is the stored spec, or null.
    pub(super) fn assign(&self, service: &mut Value, old: &Value) -> Vec<Cause> {
        let Some(spec) = service.get_mut("spec").filter(|spec| spec.is_object()) else {
            return Vec::new();
        };
        if spec["type"] == "ExternalName" {
            object::ensure_map(spec).retain(|field, _| !field.starts_with("ipFamil"));
            return Vec::new();
        }
        let is_dual_stack = self.view.get(ip_families::CLAIM).is_some();
        if let Err(cause) = ip_families::assign(spec, old, is_dual_stack) {
            return vec![cause];
        }
        if spec["clusterIP"] == "None" {
            return Vec::new();
        }
        let mut addresses = object::list_at(spec, &["clusterIPs"]).to_vec();
        let requested = addresses.iter().filter_map(Value::as_str);
        let mut causes: Vec<Cause> =
            requested.filter_map(|address| self.check_address(address)).collect();
        for family in object::list_at(spec, &["ipFamilies"]).iter().skip(addresses.len()) {
            let Some(address) = self.find_free_address(family == ip_families::IPV6) else {
                let detail = "failed to allocate a serviceIP: range is full";
                causes.push(invalid("spec.clusterIPs", &Value::Null, detail));
                return causes;
            };
            addresses.push(json!(address));
        }
        // A `clusterIP` that differs from the first of `clusterIPs` is left for validation to report.
        if object::str_at(spec, &["clusterIP"]).is_none_or(str::is_empty) {
            spec["clusterIP"] = addresses.first().cloned().unwrap_or_default();
        }
        spec["clusterIPs"] = addresses.into();
        causes
    }

    fn ranges_of(&self, ipv6: bool) -> Vec<AllocatableCidr> {
        self.ranges.iter().copied().filter(|range| range.is_ipv6() == ipv6).collect()
    }

    /// Picks a free address: at random from the dynamic bands, then by scanning them, and last from the static bands.
    /// The static band is the start of a range, and the dynamic band is the rest.
    #[allow(clippy::arithmetic_side_effects, reason = "offsets have 32 bits, and `size` is not 0")]
    fn find_free_address(&self, ipv6: bool) -> Option<IpAddr> {
        let ranges = self.ranges_of(ipv6);
        if planted_bugs::active(Bug::AddressReused) {
            return ranges.first().map(|range| range.at(static_band_size(*range) + 1));
        }
        let size: u128 = ranges.iter().map(|range| dynamic_band_size(*range)).sum();
        if size == 0 {
            return None;
        }
        let random_indexes = std::iter::successors(Some(self.random), |previous| {
            Some(previous.rotate_left(64).wrapping_mul(MIX_MULTIPLIER))
        });
        let all_indexes = (0..size).map(|step| self.random % size + step);
        let indexes = random_indexes.take(RANDOM_PROBES).chain(all_indexes);
        let dynamic_addresses =
            indexes.filter_map(|index| find_dynamic_address(&ranges, index % size));
        // Use the static band last, to keep it for explicit requests.
        let static_addresses = ranges
            .iter()
            .flat_map(|range| (1..=static_band_size(*range)).map(|offset| range.at(offset)));
        dynamic_addresses.chain(static_addresses).find(|address| self.is_free(*address))
    }

    fn is_free(&self, address: IpAddr) -> bool {
        !self.config.reserved.iter().any(|reserved| *reserved == address)
            && self.view.get(&claim(&address.to_string())).is_none()
    }

    /// Returns true if the reservation with this store key does not exist or belongs to this Service.
    pub(super) fn is_unclaimed(&self, key: &str) -> bool {
        self.owned.contains(key) || self.view.get(key).is_none()
    }

    /// Checks that a requested cluster IP is in range, and free or already this Service's. Validation reports malformed
    /// ones.
    fn check_address(&self, requested: &str) -> Option<Cause> {
        let address: IpAddr = requested.parse().ok()?;
        if self.owned.contains(&claim(requested)) {
            return None;
        }
        let detail = if !self.ranges.iter().any(|range| range.is_allocatable(address)) {
            let ranges: Vec<String> =
                self.ranges_of(address.is_ipv6()).iter().map(AllocatableCidr::to_string).collect();
            format!(
                "failed to allocate IP {requested}: the provided IP ({requested}) is not in the valid range. The range of valid IPs is {}",
                ranges.join(", ")
            )
        } else if self.is_free(address) {
            return None;
        } else {
            format!("failed to allocate IP {requested}: provided IP is already allocated")
        };
        Some(invalid("spec.clusterIPs", &json!([requested]), &detail))
    }
}

impl Pipeline {
    /// Adds an IPAddress for a newly allocated address to the transaction, with a precondition on its ServiceCIDR.
    pub(super) fn put_ip_address(
        &self,
        address: &str,
        service: &Value,
        view: &View,
        write: &mut PendingWrite,
    ) {
        let ranges = list_active_ranges(&self.config, view);
        if let Ok(ip) = address.parse::<IpAddr>()
            && let Some(range) = ranges.iter().find(|range| range.cidr.is_allocatable(ip))
            && let Some(record) = &range.record
        {
            write.guard_unchanged(record);
        }
        let namespace = object::namespace(service);
        let name = object::name(service);
        let mut ip_address = ip_address::of_service(address, namespace, name);
        object::set_metadata(
            &mut ip_address,
            "uid",
            Some(json!(host_traits::uid(self.ids.random()))),
        );
        object::set_metadata(&mut ip_address, "creationTimestamp", Some(json!(self.now().time())));
        // Overwrite any stale IPAddress left by an older release, which frees addresses without deleting it.
        write.put(record_key(address), canonical::encode(&ip_address));
    }
}

/// Rejects a ServiceCIDR that overlaps the pod network.
pub(super) fn check_range(object: &Value, config: &Config, view: &View) -> Option<Cause> {
    let pods = config.pods?.network(view);
    let range = service_cidr::ranges(object).find(|range| range.overlaps(pods))?;
    let detail = format!("overlaps the pods' addresses {pods}");
    Some(invalid("spec.cidrs", &json!([range.to_string()]), &detail))
}

/// Checks that an IPAddress's address is unallocated or belongs to the Service that the IPAddress references. The value
/// of the claim, the store key that reserves the address, is the store key of its holder.
pub(super) fn check_holder(object: &Value, view: &View) -> Result<(), Status> {
    let name = object::name(object);
    let Some(holder) = view.get(&claim(name)) else { return Ok(()) };
    let parent = object::at(object, &["spec", "parentRef"]);
    let parent_field = |field| object::str_at(parent, &[field]).unwrap_or_default();
    let service =
        ObjectKey::new(resources::SERVICES, parent_field("namespace"), parent_field("name"));
    let is_held_by_parent = (parent_field("group"), parent_field("resource")) == ("", "services")
        && holder.value == service.storage_key().as_bytes();
    if is_held_by_parent || holder.value == record_key(name).as_bytes() {
        return Ok(());
    }
    Err(Status::already_exists(&resources::IP_ADDRESSES, name))
}

/// Reserves the address when an IPAddress is created, unless a Service already holds it. Releases it when the IPAddress
/// is deleted. The reservation is a store key whose value names the holder; `owner` is the IPAddress's store key.
pub(super) fn update_ip_address_claim(
    owner: &Arc<str>,
    (old, new): (Option<&Value>, Option<&Value>),
    view: &View,
    write: &mut PendingWrite,
) {
    let Some(address) = new.or(old).map(object::name) else { return };
    let key: Arc<str> = claim(address).into();
    match (old, new, view.get(&key)) {
        (None, Some(_), None) => {
            write.guard(Guard::Absent(key.clone()));
            write.put(key, owner.as_bytes().to_vec());
        }
        (None, Some(_), Some(holder)) => write.guard_unchanged(holder),
        (Some(_), None, Some(holder)) if holder.value == owner.as_bytes() => write.delete(key),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_of_each_range_is_reserved_for_static_allocation() {
        for (range, count) in
            [("10.96.0.0/24", 16), ("10.96.0.0/16", 256), ("10.96.0.0/28", 7), ("10.96.0.0/30", 1)]
        {
            assert_eq!(static_band_size(range.parse().expect("a range")), count, "{range}");
        }
    }
}
