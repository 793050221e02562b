//! Load balancer IP allocator: allocates pool addresses, publishes them in Service status, and releases them.

use std::net::IpAddr;
use std::sync::Arc;

use podium_types::k8s::api::core::v1::{
    LoadBalancerIngress, LoadBalancerStatus, Namespace, Node, Service, ServiceStatus,
};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use podium_types::kinds::podium::address_pool::{
    ADDRESS_ASSIGNED, AddressPool, PUBLISHED, Publication,
};
use podium_types::kinds::podium::announcement::{AnnouncedService, Announcement, AnnouncementSpec};
use podium_types::{EventRecord, Now, ObjectKey, Propagation, Severity, Step};
use serde_json::json;

use super::pools::{self, AllocationFailure, NO_POOL, NOT_AVAILABLE};
use super::request::{AddressRequest, Family};
use super::sharing::{self, SHARED, is_sharing};
use super::{
    COMPONENT, allocated_to, is_load_balancer, key_of, pool_changed, pool_of, status_addresses,
};
use crate::cache::{Cache, Change, SERVICE_NAME};
use crate::controller::Controller;
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::workload::{annotation, status};

/// The address allocator. It has one key per Service and one for the API server.
#[derive(Debug, Clone, Copy, Default)]
pub struct AddressAllocator;

impl Controller for AddressAllocator {
    fn name(&self) -> &'static str {
        "address-pool-controller"
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let services = |which: &dyn Fn(&ObjectKey, &Service) -> bool| {
            let all =
                cache.all::<Service>().filter(|(key, it)| is_load_balancer(it) && which(key, it));
            all.map(|(key, _)| (**key).clone()).chain([api()]).collect::<Vec<_>>()
        };
        let mut keys = Vec::new();
        let may_hold_address = |service: &Service| {
            is_load_balancer(service)
                || status_addresses(service).next().is_some()
                || annotation(&service.metadata, PUBLISHED).is_some()
        };
        if change.sides_of::<Service>().any(|service| may_hold_address(service)) {
            keys.push((*change.key).clone());
        }
        let holder = |given: &Announcement| given.spec.service.as_ref().map_or_else(api, key_of);
        keys.extend(change.sides_of::<Announcement>().map(|given| holder(given)));
        let of_slices = change
            .sides()
            .filter_map(|side| side.metadata.labels.get(SERVICE_NAME))
            .map(|name| ObjectKey::new(Service::RESOURCE, &change.key.namespace, name));
        keys.extend(of_slices.filter(|key| {
            cache.get::<Service>(key).is_some_and(|service| super::announcers::is_local(service))
        }));
        if pool_changed(change) {
            keys.extend(services(&|_, _| true));
        } else if frees(change) || affects_sharing(change) {
            keys.extend(services(&|_, service| {
                condition(service).is_some() || is_sharing(service)
            }));
        } else if let (Some(before), Some(after)) = (change.before::<Namespace>(), &change.after)
            && before.metadata.labels.as_ref() != Some(&*after.metadata.labels)
        {
            keys.extend(services(&|key, _| key.namespace == change.key.name));
        }
        keys
    }

    /// Serializes all keys, because they allocate from the same pools.
    fn family(&self, _: &Cache, _: &ObjectKey) -> ObjectKey {
        api()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        if *key == api() {
            return Plan::of(for_api(cache));
        }
        let service = cache.get_with_object::<Service>(key);
        let uid = service.map(|(object, _)| object.uid());
        let is_own = |it: &Announcement| it.spec.service.as_ref().map(|it| &*it.uid) == uid;
        let own = allocated_to(cache, Some(key)).filter(|(_, given)| is_own(given));
        let held: Vec<IpAddr> = own.filter_map(|(_, given)| given.address()).collect();
        let mut kept = Vec::new();
        if let Some((object, service)) = service {
            let want = want(cache, object, service, &held);
            if !want.new.is_empty() {
                let (namespace, name) = (key.namespace.clone(), key.name.clone());
                let holder = AnnouncedService { namespace, name, uid: object.uid().to_owned() };
                let give = |address: &IpAddr| allocate(cache, *address, Some(holder.clone()));
                return Plan::of(want.new.iter().filter_map(give).collect());
            }
            if let Some(plan) = publish_status(object, service, (&held, &want), now) {
                return plan;
            }
            kept = want.kept;
        }
        Plan::of(release(cache, Some(key), &kept))
    }
}

/// The desired addresses of a Service.
#[derive(Default)]
struct DesiredAddresses {
    /// Whether this controller manages the Service's status addresses.
    is_ours: bool,
    kept: Vec<IpAddr>,
    new: Vec<IpAddr>,
    lack: Option<AllocationFailure>,
}

fn want(cache: &Cache, object: &Object, service: &Service, held: &[IpAddr]) -> DesiredAddresses {
    let Some(wish) = AddressRequest::of(cache, object, service) else {
        return DesiredAddresses::default();
    };
    let is_of_pools =
        |address: IpAddr| held.contains(&address) || pool_of(cache, address).is_some();
    let is_served_by_others = !is_sharing(service)
        && status_addresses(service).any(|address| !address.is_some_and(is_of_pools));
    if !wish.is_explicit && (is_served_by_others || (held.is_empty() && !wish.is_for_pools(cache)))
    {
        return DesiredAddresses::default();
    }
    if let Some(pool) = wish
        .find_node_pool(cache)
        .filter(|_| !held.iter().any(|address| wish.keeps(cache, *address)))
    {
        let chosen =
            sharing::choose_node_addresses(cache, (&object.key, service), pool, &wish.families);
        return DesiredAddresses {
            is_ours: true,
            lack: chosen.clone().err(),
            kept: chosen.unwrap_or_default(),
            new: Vec::new(),
        };
    }
    let senseless = wish.invalid_entry().map(|text| AllocationFailure {
        reason: NOT_AVAILABLE,
        message: format!("requested address {text:.64} is invalid: specify at most one IP address for each of the Service's ipFamilies"),
    });
    let (mut want, mut lacks) =
        (DesiredAddresses { is_ours: true, ..DesiredAddresses::default() }, Vec::new());
    for family in &wish.families {
        let is_kept = |it: &&IpAddr| Family::of(**it) == *family && wish.keeps(cache, **it);
        match held.iter().find(is_kept) {
            Some(address) => want.kept.push(*address),
            None if senseless.is_some() => {}
            None => match pools::choose(cache, &object.key, &wish, *family) {
                Ok(address) if cache.object(&Announcement::key(address)).is_some() => {
                    want.kept.push(address);
                }
                Ok(address) => want.new.push(address),
                Err(lack) => lacks.push(lack),
            },
        }
    }
    let matters =
        |it: &AllocationFailure| it.reason != NO_POOL || wish.needs_all || want.kept.is_empty();
    want.lack = senseless.or(lacks.into_iter().find(matters));
    want
}

/// Returns a plan that publishes the allocation in the Service's status, if the status is out of date. While another controller keeps
/// overwriting the status, the plan only waits.
fn publish_status(
    object: &Object,
    service: &Service,
    (held, want): (&[IpAddr], &DesiredAddresses),
    now: Now,
) -> Option<Plan> {
    let before = service.status.clone().unwrap_or_default();
    let mut ingress = before.load_balancer.clone().and_then(|it| it.ingress).unwrap_or_default();
    let old = ingress.clone();
    let is_held = |ip: &String| ip.parse::<IpAddr>().is_ok_and(|it| held.contains(&it));
    ingress.retain(|entry| {
        !want.is_ours && !is_sharing(service) && !entry.ip.as_ref().is_some_and(is_held)
    });
    ingress.extend(want.kept.iter().map(|address| LoadBalancerIngress {
        ip: Some(address.to_string()),
        ip_mode: Some("VIP".to_owned()),
        ..LoadBalancerIngress::default()
    }));
    let told = condition(service).map(|it| (&*it.reason, &*it.message));
    let shares = want.kept.iter().any(|address| !held.contains(address));
    let recorded = annotation(&service.metadata, PUBLISHED);
    if ingress == old
        && (want.is_ours || recorded.is_none())
        && shares == is_sharing(service)
        && told == want.lack.as_ref().map(|it| (it.reason, &*it.message))
    {
        return None;
    }
    let last = recorded.and_then(|text| Publication::parse(text, now.wall));
    let publication = want.is_ours.then(|| {
        // A change of the conditions alone is no rewrite.
        Publication::after(last.as_ref().filter(|_| ingress != old), &want.kept, now.wall)
    });
    let is_contested = publication.as_ref().is_some_and(Publication::is_contested);
    if let Some(delay) = last.filter(|_| is_contested).and_then(|last| last.backoff(now.wall)) {
        return Some(Plan::wait(delay));
    }
    let mut conditions = before.conditions.clone().unwrap_or_default();
    conditions.retain(|it| it.type_ != ADDRESS_ASSIGNED && it.type_ != SHARED);
    conditions.extend(shares.then(|| Condition {
        type_: SHARED.to_owned(),
        status: "True".to_owned(),
        reason: "Shared".to_owned(),
        message: "other Services may use other ports of the address".to_owned(),
        last_transition_time: Time(now.wall),
        observed_generation: None,
    }));
    conditions.extend(want.lack.iter().map(|lack| Condition {
        type_: ADDRESS_ASSIGNED.to_owned(),
        status: "False".to_owned(),
        reason: lack.reason.to_owned(),
        message: lack.message.clone(),
        last_transition_time: Time(now.wall),
        observed_generation: None,
    }));
    let after = ServiceStatus {
        conditions: Some(conditions).filter(|it| !it.is_empty()),
        load_balancer: Some(LoadBalancerStatus {
            ingress: Some(ingress).filter(|it| !it.is_empty()),
        }),
    };
    let record = publication.and_then(|publication| serde_json::to_string(&publication).ok());
    let step = status::write_with_annotations(
        object,
        &podium_types::to_value(&before).ok()?,
        podium_types::to_value(&after).ok()?,
        Some(json!({PUBLISHED: record})),
    );
    let mut plan = Plan::nothing();
    plan.push_with_event(step, describe_allocation(object, want, is_contested));
    Some(plan)
}

/// Returns the Event for a write of the Service's status.
fn describe_allocation(
    object: &Object,
    want: &DesiredAddresses,
    is_contested: bool,
) -> EventRecord {
    let addresses = want.kept.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ");
    let (severity, reason, message) = match &want.lack {
        _ if is_contested => (
            Severity::Warning,
            "AddressConflict",
            "Another load balancer controller keeps overwriting the Service's address; backing off. Set spec.loadBalancerClass to choose \
             one controller, or set onRequest on the AddressPools"
                .to_owned(),
        ),
        Some(lack) => (
            Severity::Warning,
            lack.reason,
            format!("Failed to allocate an address: {}", lack.message),
        ),
        None if addresses.is_empty() => (
            Severity::Normal,
            "NoAddressOfPool",
            "The Service no longer has an address from an AddressPool".to_owned(),
        ),
        None => (Severity::Normal, "AddressGiven", format!("Allocated {addresses}")),
    };
    object.notice(COMPONENT, severity, reason, message)
}

fn for_api(cache: &Cache) -> Vec<Step> {
    let wanted = cache.all::<AddressPool>().filter_map(|(_, pool)| pool.spec.api_address);
    let wanted: Vec<IpAddr> = wanted.collect();
    let is_free = |address: &&IpAddr| {
        cache.object(&Announcement::key(**address)).is_none()
            && pools::of_nodes(cache).all(|it| it != **address)
    };
    let new = wanted.iter().filter(is_free).filter_map(|address| allocate(cache, *address, None));
    new.chain(release(cache, None, &wanted)).collect()
}

fn allocate(cache: &Cache, address: IpAddr, service: Option<AnnouncedService>) -> Option<Step> {
    let (name, pool) = pool_of(cache, address)?;
    let spec = AnnouncementSpec {
        pool: name.to_owned(),
        service,
        announce: pool.spec.announce,
        communities: pool.spec.communities.clone(),
        nodes: Vec::new(),
    };
    let object = json!({
        "apiVersion": "podium.dev/v1", "kind": Announcement::KIND,
        "metadata": {"name": address}, "spec": spec,
    });
    Some(Step::Create { resource: Announcement::RESOURCE, object })
}

/// Releases the addresses of a Service or the API server, except `kept`.
fn release(cache: &Cache, service: Option<&ObjectKey>, kept: &[IpAddr]) -> Vec<Step> {
    let is_kept = |given: &Announcement| given.address().is_some_and(|it| kept.contains(&it));
    let surplus = allocated_to(cache, service).filter(|(_, given)| !is_kept(given));
    let objects = surplus.filter_map(|(key, _)| cache.object(key)).filter(|it| !it.terminating());
    objects.map(|object| object.delete(Propagation::Background)).collect()
}

/// Whether a change may have freed an address.
fn frees(change: &Change) -> bool {
    let of_node = |node: &Node| node.status.as_ref().and_then(|it| it.addresses.clone());
    let of_service = |service: &Service| status_addresses(service).collect::<Vec<_>>();
    if let Some(node) = change.before::<Node>() {
        of_node(node) != change.after::<Node>().and_then(|it| of_node(it))
    } else if let Some(service) = change.before::<Service>() {
        let after = change.after::<Service>().map(|it| of_service(it)).unwrap_or_default();
        status_addresses(service).any(|address| !after.contains(&address))
    } else {
        change.before::<Announcement>().is_some() && change.after.is_none()
    }
}

/// Whether a change may alter the usable node addresses, or which Services can share an address.
fn affects_sharing(change: &Change) -> bool {
    let of_node = |node: &Arc<Node>| sharing::list_usable_addresses(node).collect::<Vec<_>>();
    change.before().map(of_node) != change.after().map(of_node)
        || change.before::<Node>().map(|node| &node.metadata.labels)
            != change.after::<Node>().map(|node| &node.metadata.labels)
        || change
            .sides_of::<Service>()
            .any(|service| is_sharing(service) || sharing::find_sharing_key(service).is_some())
}

fn condition(service: &Service) -> Option<&Condition> {
    service.status.as_ref()?.conditions.iter().flatten().find(|it| it.type_ == ADDRESS_ASSIGNED)
}

fn api() -> ObjectKey {
    ObjectKey::new(AddressPool::RESOURCE, "", "")
}

#[cfg(test)]
mod tests {
    #[test]
    fn published_addresses_format_matches_its_fixtures() {
        podium_formats::Format::new("published-addresses", 1)
            .json::<super::Publication>("annotation")
            .check();
    }
}
