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

    /// Enqueues the Services that a change concerns directly. A changed pool concerns all LoadBalancer Services, a
    /// freed or shared address those that lack or share one, and a relabelled namespace its own.
    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let mut keys = Vec::new();
        if change.versions_of::<Service>().any(|service| may_hold_address(service)) {
            keys.push((*change.key).clone());
        }
        let holders =
            change.versions_of::<Announcement>().map(|announcement| &announcement.spec.service);
        keys.extend(holders.map(|holder| holder.as_ref().map_or_else(api_key, key_of)));
        let slice_owners = change
            .versions()
            .filter_map(|side| side.metadata.labels.get(SERVICE_NAME))
            .map(|name| ObjectKey::new(Service::RESOURCE, &change.key.namespace, name));
        keys.extend(slice_owners.filter(|key| {
            cache.get::<Service>(key).is_some_and(|service| super::announcers::is_local(service))
        }));
        if pool_changed(change) {
            keys.extend(select_keys(cache, &|_, _| true));
        } else if may_free_address(change) || affects_sharing(change) {
            keys.extend(select_keys(cache, &|_, service| {
                find_failure_condition(service).is_some() || is_sharing(service)
            }));
        } else if let (Some(before), Some(after)) = (change.before::<Namespace>(), &change.after)
            && before.metadata.labels.as_ref() != Some(&*after.metadata.labels)
        {
            keys.extend(select_keys(cache, &|key, _| key.namespace == change.key.name));
        }
        keys
    }

    /// Serializes all keys, because they allocate from the same pools.
    fn family(&self, _: &Cache, _: &ObjectKey) -> ObjectKey {
        api_key()
    }

    /// Takes a Service's next step: create the Announcements of new addresses, then publish the addresses in its
    /// status, then release those that it no longer needs.
    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        if *key == api_key() {
            return Plan::from_steps(plan_api_addresses(cache));
        }
        let service = cache.get_with_object::<Service>(key);
        let uid = service.map(|(object, _)| object.uid());
        // An Announcement with another UID belongs to a deleted Service of the same name.
        let held: Vec<IpAddr> = allocated_to(cache, Some(key))
            .filter(|(_, announcement)| {
                announcement.spec.service.as_ref().map(|holder| &*holder.uid) == uid
            })
            .filter_map(|(_, announcement)| announcement.address())
            .collect();
        let Some((object, service)) = service else {
            return Plan::from_steps(release(cache, Some(key), &[]));
        };
        let desired = choose_addresses(cache, object, service, &held);
        if !desired.new.is_empty() {
            let holder = AnnouncedService {
                namespace: key.namespace.clone(),
                name: key.name.clone(),
                uid: object.uid().to_owned(),
            };
            let steps = desired
                .new
                .iter()
                .filter_map(|address| allocate(cache, *address, Some(holder.clone())));
            return Plan::from_steps(steps.collect());
        }
        if let Some(plan) = publish_status(object, service, &held, &desired, now) {
            return plan;
        }
        Plan::from_steps(release(cache, Some(key), &desired.kept))
    }
}

/// Returns the keys of the LoadBalancer Services that `is_selected` accepts, and the API server's key.
fn select_keys(
    cache: &Cache,
    is_selected: &dyn Fn(&ObjectKey, &Service) -> bool,
) -> Vec<ObjectKey> {
    let services = cache
        .all::<Service>()
        .filter(|(key, service)| is_load_balancer(service) && is_selected(key, service));
    services.map(|(key, _)| (**key).clone()).chain([api_key()]).collect()
}

fn may_hold_address(service: &Service) -> bool {
    is_load_balancer(service)
        || status_addresses(service).next().is_some()
        || annotation(&service.metadata, PUBLISHED).is_some()
}

/// The desired addresses of a Service.
#[derive(Default)]
struct DesiredAddresses {
    /// Whether this controller manages the Service's status addresses.
    is_managed: bool,
    /// The addresses to publish, which need no new Announcement.
    kept: Vec<IpAddr>,
    /// The addresses to allocate.
    new: Vec<IpAddr>,
    failure: Option<AllocationFailure>,
}

/// Chooses a Service's addresses, given those for which it already holds an Announcement: the nodes' own, or one pool
/// address per IP family. Returns the default (unmanaged) if another load balancer is responsible.
fn choose_addresses(
    cache: &Cache,
    object: &Object,
    service: &Service,
    held: &[IpAddr],
) -> DesiredAddresses {
    let Some(request) = AddressRequest::from_service(cache, object, service) else {
        return DesiredAddresses::default();
    };
    let is_pooled = |address: IpAddr| held.contains(&address) || pool_of(cache, address).is_some();
    let has_foreign_address = !is_sharing(service)
        && status_addresses(service).any(|address| !address.is_some_and(is_pooled));
    if !request.is_explicit
        && (has_foreign_address || (held.is_empty() && !request.is_for_pools(cache)))
    {
        return DesiredAddresses::default();
    }
    let mut desired = DesiredAddresses { is_managed: true, ..DesiredAddresses::default() };
    if let Some(pool) = request.find_node_pool(cache)
        && !held.iter().any(|address| request.keeps(cache, *address))
    {
        match sharing::choose_node_addresses(cache, (&object.key, service), pool, &request.families)
        {
            Ok(addresses) => desired.kept = addresses,
            Err(failure) => desired.failure = Some(failure),
        }
        return desired;
    }
    let invalid_request = request.invalid_entry().map(|text| AllocationFailure {
        reason: NOT_AVAILABLE,
        message: format!("requested address {text:.64} is invalid: specify at most one IP address for each of the Service's ipFamilies"),
    });
    let mut failures = Vec::new();
    for family in &request.families {
        let is_kept =
            |address: &&IpAddr| Family::of(**address) == *family && request.keeps(cache, **address);
        match held.iter().find(is_kept) {
            Some(address) => desired.kept.push(*address),
            None if invalid_request.is_some() => {}
            None => match pools::choose(cache, &object.key, &request, *family) {
                Ok(address) if cache.object(&Announcement::key(address)).is_some() => {
                    desired.kept.push(address);
                }
                Ok(address) => desired.new.push(address),
                Err(failure) => failures.push(failure),
            },
        }
    }
    // An optional IP family may lack a pool, if the Service has an address of the other.
    let is_reported = |failure: &AllocationFailure| {
        failure.reason != NO_POOL || request.needs_all_families || desired.kept.is_empty()
    };
    desired.failure = invalid_request.or(failures.into_iter().find(is_reported));
    desired
}

/// Returns a plan that publishes the allocation in the Service's status, if the status is out of date. While another
/// controller keeps overwriting the status, the plan only waits.
fn publish_status(
    object: &Object,
    service: &Service,
    held: &[IpAddr],
    desired: &DesiredAddresses,
    now: Now,
) -> Option<Plan> {
    let old_status = service.status.clone().unwrap_or_default();
    let old_ingress =
        old_status.load_balancer.clone().and_then(|status| status.ingress).unwrap_or_default();
    let ingress = update_ingress(old_ingress.clone(), service, held, desired);
    let is_ingress_changed = ingress != old_ingress;
    let reported_failure =
        find_failure_condition(service).map(|condition| (&*condition.reason, &*condition.message));
    let shares_address = desired.kept.iter().any(|address| !held.contains(address));
    let publication_annotation = annotation(&service.metadata, PUBLISHED);
    let desired_failure =
        desired.failure.as_ref().map(|failure| (failure.reason, &*failure.message));
    let has_stale_annotation = !desired.is_managed && publication_annotation.is_some();
    let are_conditions_changed =
        shares_address != is_sharing(service) || reported_failure != desired_failure;
    if !is_ingress_changed && !has_stale_annotation && !are_conditions_changed {
        return None;
    }

    let last_publication =
        publication_annotation.and_then(|text| Publication::parse(text, now.wall));
    // A change of the conditions alone is no rewrite.
    let rewritten = if is_ingress_changed { last_publication.as_ref() } else { None };
    let publication =
        desired.is_managed.then(|| Publication::next(rewritten, &desired.kept, now.wall));
    let is_contested = publication.as_ref().is_some_and(Publication::is_contested);
    if is_contested && let Some(delay) = last_publication.and_then(|last| last.backoff(now.wall)) {
        return Some(Plan::wait(delay));
    }

    let mut conditions = old_status.conditions.clone().unwrap_or_default();
    update_conditions(&mut conditions, shares_address, desired.failure.as_ref(), now);
    let new_status = ServiceStatus {
        conditions: (!conditions.is_empty()).then_some(conditions),
        load_balancer: Some(LoadBalancerStatus {
            ingress: (!ingress.is_empty()).then_some(ingress),
        }),
    };
    let record = publication.and_then(|publication| serde_json::to_string(&publication).ok());
    let step = status::write_with_annotations(
        object,
        &podium_types::to_value(&old_status).ok()?,
        podium_types::to_value(&new_status).ok()?,
        Some(json!({PUBLISHED: record})),
    );
    let mut plan = Plan::nothing();
    plan.push_with_event(step, describe_allocation(object, desired, is_contested));
    Some(plan)
}

/// Returns the new `status.loadBalancer.ingress`. A Service that another controller manages keeps that controller's
/// entries.
fn update_ingress(
    mut ingress: Vec<LoadBalancerIngress>,
    service: &Service,
    held: &[IpAddr],
    desired: &DesiredAddresses,
) -> Vec<LoadBalancerIngress> {
    let is_held = |ip: &String| ip.parse::<IpAddr>().is_ok_and(|address| held.contains(&address));
    if desired.is_managed || is_sharing(service) {
        ingress.clear();
    } else {
        ingress.retain(|entry| !entry.ip.as_ref().is_some_and(is_held));
    }
    ingress.extend(desired.kept.iter().map(|address| LoadBalancerIngress {
        ip: Some(address.to_string()),
        ip_mode: Some("VIP".to_owned()),
        ..LoadBalancerIngress::default()
    }));
    ingress
}

/// Replaces the Service conditions that this controller owns.
fn update_conditions(
    conditions: &mut Vec<Condition>,
    shares_address: bool,
    failure: Option<&AllocationFailure>,
    now: Now,
) {
    conditions.retain(|condition| condition.type_ != ADDRESS_ASSIGNED && condition.type_ != SHARED);
    if shares_address {
        conditions.push(Condition {
            type_: SHARED.to_owned(),
            status: "True".to_owned(),
            reason: "Shared".to_owned(),
            message: "other Services may use other ports of the address".to_owned(),
            last_transition_time: Time(now.wall),
            observed_generation: None,
        });
    }
    if let Some(failure) = failure {
        conditions.push(Condition {
            type_: ADDRESS_ASSIGNED.to_owned(),
            status: "False".to_owned(),
            reason: failure.reason.to_owned(),
            message: failure.message.clone(),
            last_transition_time: Time(now.wall),
            observed_generation: None,
        });
    }
}

/// Returns the Event for a write of the Service's status.
fn describe_allocation(
    object: &Object,
    desired: &DesiredAddresses,
    is_contested: bool,
) -> EventRecord {
    let addresses = desired.kept.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ");
    let (severity, reason, message) = match &desired.failure {
        _ if is_contested => (
            Severity::Warning,
            "AddressConflict",
            "Another load balancer controller keeps overwriting the Service's address; backing off. Set spec.loadBalancerClass to choose \
             one controller, or set onRequest on the AddressPools"
                .to_owned(),
        ),
        Some(failure) => (
            Severity::Warning,
            failure.reason,
            format!("Failed to allocate an address: {}", failure.message),
        ),
        None if addresses.is_empty() => (
            Severity::Normal,
            "NoAddressOfPool",
            "The Service no longer has an address from an AddressPool".to_owned(),
        ),
        None => (Severity::Normal, "AddressGiven", format!("Allocated {addresses}")),
    };
    object.build_event(COMPONENT, severity, reason, message)
}

/// Allocates the pools' `apiAddress` entries that are free, and releases the API server's other addresses.
fn plan_api_addresses(cache: &Cache) -> Vec<Step> {
    let desired = cache.all::<AddressPool>().filter_map(|(_, pool)| pool.spec.api_address);
    let desired: Vec<IpAddr> = desired.collect();
    let is_free = |address: &&IpAddr| {
        cache.object(&Announcement::key(**address)).is_none()
            && pools::list_node_addresses(cache).all(|node_address| node_address != **address)
    };
    let new = desired.iter().filter(is_free).filter_map(|address| allocate(cache, *address, None));
    new.chain(release(cache, None, &desired)).collect()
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
    let is_kept = |announcement: &Announcement| {
        announcement.address().is_some_and(|address| kept.contains(&address))
    };
    let surplus = allocated_to(cache, service).filter(|(_, announcement)| !is_kept(announcement));
    let objects =
        surplus.filter_map(|(key, _)| cache.object(key)).filter(|object| !object.terminating());
    objects.map(|object| object.delete(Propagation::Background)).collect()
}

/// Whether a change may have freed an address.
fn may_free_address(change: &Change) -> bool {
    let node_addresses =
        |node: &Node| node.status.as_ref().and_then(|status| status.addresses.clone());
    let service_addresses = |service: &Service| status_addresses(service).collect::<Vec<_>>();
    if let Some(node) = change.before::<Node>() {
        node_addresses(node) != change.after::<Node>().and_then(|after| node_addresses(after))
    } else if let Some(service) = change.before::<Service>() {
        let after =
            change.after::<Service>().map(|after| service_addresses(after)).unwrap_or_default();
        status_addresses(service).any(|address| !after.contains(&address))
    } else {
        change.before::<Announcement>().is_some() && change.after.is_none()
    }
}

/// Whether a change may alter the usable node addresses, or which Services can share an address.
fn affects_sharing(change: &Change) -> bool {
    let usable_addresses =
        |node: &Arc<Node>| sharing::list_usable_addresses(node).collect::<Vec<_>>();
    change.before().map(usable_addresses) != change.after().map(usable_addresses)
        || change.before::<Node>().map(|node| &node.metadata.labels)
            != change.after::<Node>().map(|node| &node.metadata.labels)
        || change
            .versions_of::<Service>()
            .any(|service| is_sharing(service) || sharing::find_sharing_key(service).is_some())
}

/// Returns the condition that is present only while an allocation fails.
fn find_failure_condition(service: &Service) -> Option<&Condition> {
    service
        .status
        .as_ref()?
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == ADDRESS_ASSIGNED)
}

/// The key under which the API server's addresses are reconciled.
fn api_key() -> ObjectKey {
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
