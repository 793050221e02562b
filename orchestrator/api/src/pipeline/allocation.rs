//! What an object takes that only one may have: the cluster addresses of Services and their ports on nodes, the pod addresses
//! of Nodes.
//!
//! An allocation is a key of its own, outside the objects: a claim. Its value is the key of the object that has it. The transaction
//! that writes the object puts the claim under the guard that nobody else has it, and the one that removes the object, or its
//! use, removes the claim. So an address is never given twice, whoever decides at the same time.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use podium_store::{Guard, View};
use podium_types::cidr::Cidr;
use podium_types::kind::resources;
use podium_types::kinds::networking::service_cidr;
use podium_types::validation::{Cause, CauseReason};
use podium_types::{GroupResource, Resource, object};
use serde_json::{Value, json};

use super::cluster_ips::{self, Allocator};
use super::write::Write;
use super::{Config, Pipeline, families, node_ports};
use crate::bugs::Bug;
use crate::status::Status;

const POD_RANGES: &str = "/claims/pod-cidr/";

/// Pod addresses, and how they are divided among nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PodRange {
    /// All of them.
    pub cidr: Cidr,
    /// The prefix length of one node's part; not shorter than that of `cidr`.
    pub node_prefix: u8,
}

impl PodRange {
    /// Every node's part, the lowest first.
    fn parts(self) -> impl Iterator<Item = Cidr> {
        let Self { cidr, node_prefix } = self;
        let bits = u32::from(node_prefix.saturating_sub(cidr.prefix())).min(31);
        let size = 1u32.checked_shl(32 - u32::from(node_prefix)).unwrap_or_default();
        (0..1u32 << bits).map(move |index| Cidr::new(cidr.at(index * size), node_prefix))
    }
}

/// The keys that an object holds. (An IPAddress may hold one, too: [`cluster_ips`] knows.)
pub(super) fn of(resource: &GroupResource, object: &Value) -> BTreeSet<String> {
    if *resource == resources::NODES {
        let ranges = object::list_at(object, &["spec", "podCIDRs"]).iter();
        return ranges.filter_map(Value::as_str).map(range_key).collect();
    }
    if *resource == resources::SERVICE_CIDRS && service_cidr::pod_range(object).is_some() {
        return BTreeSet::from([families::CLAIM.to_owned()]);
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

fn range_key(range: &str) -> String {
    format!("{POD_RANGES}{range}")
}

/// Gives an object what it wants and has not named, and checks what it has.
pub(super) fn fill(
    resource: &Resource,
    object: &mut Value,
    config: &Config,
    view: &View,
    random: u128,
) -> Result<(), Status> {
    let stored_as = resource.stored_as();
    let causes = if *stored_as == resources::NODES {
        config.pods.and_then(|pods| fill_pods(object, pods, view).err()).into_iter().collect()
    } else if *stored_as == resources::SERVICES {
        fill_service(object, config, view, random)
    } else if *stored_as == resources::SERVICE_CIDRS {
        let cause = cluster_ips::check_range(object, config);
        cause.or_else(|| families::check_range(object, view)).into_iter().collect()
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
    let owned = of(&resources::SERVICES, &stored);
    let allocator = Allocator::new(config, view, random, &owned);
    let mut causes = allocator.fill(service, &stored["spec"]);
    let free = |port| allocator.is_unclaimed(&node_ports::key(u64::from(port)));
    if let Some(spec) = service.get_mut("spec") {
        causes.extend(node_ports::fill(spec, random >> 32, free));
    }
    causes
}

/// Gives a Node the lowest free part of the pod addresses; one that it names must be free, or its own. A second one is the
/// twin of the first in IPv6.
fn fill_pods(node: &mut Value, pods: PodRange, view: &View) -> Result<(), Cause> {
    let stored = stored(resources::NODES, node, view);
    let owned = object::list_at(&stored, &["spec", "podCIDRs"]).to_vec();
    let given = object::list_at(node, &["spec", "podCIDRs"]).to_vec();
    let spec = object::child_mut(object::map_of(node), "spec");
    if given.is_empty() {
        let free = |part: &Cidr| view.get(&range_key(&part.to_string())).is_none();
        let ranges = match owned.is_empty() {
            false => owned,
            true => {
                pods.parts().find(free).map(|part| json!(part.to_string())).into_iter().collect()
            }
        };
        let Some(first) = ranges.first().cloned() else {
            return Err(invalid(
                "spec.podCIDRs",
                &Value::Null,
                "all pod addresses are given to nodes",
            ));
        };
        spec.insert("podCIDR".to_owned(), first);
        spec.insert("podCIDRs".to_owned(), ranges.into());
        return Ok(());
    }
    for range in given.iter().filter(|range| !owned.contains(range)) {
        let text = range.as_str().unwrap_or_default();
        if given.get(1) == Some(range) && twin(&given[0], view).as_deref() == Some(text) {
            continue;
        }
        let part = text.parse::<Cidr>().ok().filter(|part| pods.cidr.holds(*part));
        if part.is_none_or(|part| part.prefix() != pods.node_prefix || part.to_string() != text) {
            let why = format!("must be a /{} of {}", pods.node_prefix, pods.cidr);
            return Err(invalid("spec.podCIDRs", range, &why));
        }
        if view.get(&range_key(text)).is_some() {
            return Err(invalid("spec.podCIDRs", range, "belongs to another node"));
        }
    }
    Ok(())
}

fn twin(part: &Value, view: &View) -> Option<String> {
    Some(families::ipv6_pods(view)?.twin(part.as_str()?.parse().ok()?)?.to_string())
}

/// The stored object of that name; null if there is none.
fn stored(resource: GroupResource, object: &Value, view: &View) -> Value {
    let record = view.get(&object::key_of(resource, object).storage_key());
    record.map(|record| super::served::parse(record)).unwrap_or_default()
}

/// A rule that a value breaks.
pub(super) fn invalid(field: &str, value: &Value, why: &str) -> Cause {
    let message = match value {
        Value::Null => format!("Internal error: {why}"),
        value => format!("Invalid value: {value}: {why}"),
    };
    Cause { reason: CauseReason::Invalid, field: field.to_owned(), message }
}

impl Pipeline {
    /// Adds to a transaction what the object at `owner` takes when it becomes `new`, and gives back what only `old` had.
    pub(super) fn settle_claims(
        &self,
        resource: &GroupResource,
        owner: &Arc<str>,
        (old, new): (Option<&Value>, Option<&Value>),
        view: &View,
        write: &mut Write,
    ) {
        if *resource == resources::IP_ADDRESSES {
            return cluster_ips::settle_holder(owner, (old, new), view, write);
        }
        let keys = |object: Option<&Value>| object.map(|it| of(resource, it)).unwrap_or_default();
        let (had, has) = (keys(old), keys(new));
        for key in has.difference(&had) {
            let key: Arc<str> = key.as_str().into();
            if !self.config.bugs.has(Bug::AddressReused) {
                write.guard(Guard::Absent(key.clone()));
            }
            write.put(key.clone(), owner.as_bytes().to_vec());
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

#[cfg(test)]
mod tests {
    use super::PodRange;

    #[test]
    fn pod_addresses_are_divided_from_the_lowest() {
        let range = |text: &str, node_prefix| PodRange {
            cidr: text.parse().expect("a range"),
            node_prefix,
        };
        let parts = |range: PodRange| range.parts().map(|it| it.to_string()).collect::<Vec<_>>();
        let all = parts(range("10.244.0.0/16", 24));
        assert_eq!(
            (all.len(), all[0].as_str(), all[255].as_str()),
            (256, "10.244.0.0/24", "10.244.255.0/24")
        );
        assert_eq!(parts(range("10.244.0.0/24", 24)), ["10.244.0.0/24"]);
        assert_eq!(range("10.0.0.0/8", 24).parts().count(), 65536);
    }
}
