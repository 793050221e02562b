//! Diagnosis of LoadBalancer Services that are unreachable from outside the cluster, because they have no address,
//! another controller overwrites it, or no node announces it.

use podium_remedy::remedy;
use podium_types::kind::resources;
use podium_types::kinds::podium::address_pool::{ADDRESS_ASSIGNED, CLASS, PUBLISHED, Publication};

use crate::namespace::NamespaceView;
use crate::objects::{Announcement, Service};
use crate::trouble::{Finding, Trouble, quote};
use crate::{Reason, stalled};

/// Grace period for address assignment. An AddressPool assigns almost immediately; a cloud provider takes minutes.
const ADDRESS_GRACE_SECONDS: i64 = 5;

/// Returns the problem that blocks external traffic to a LoadBalancer Service, if any.
pub(crate) fn check(view: &NamespaceView<'_>, service: &Service) -> Option<Trouble> {
    if service.spec.r#type != "LoadBalancer" {
        return None;
    }
    let (state, finding) = if let Some(finding) = find_conflict(view, service) {
        ("has two load balancer controllers", finding)
    } else if let Some(finding) = check_address(view, service) {
        ("is waiting for an external address", finding)
    } else {
        ("is not reachable from outside the cluster", check_announcements(view, service)?)
    };
    let subject = view.object_ref("Service", service.name());
    Some(finding.into_trouble(&subject, &format!("{subject} {state}")))
}

/// Reports that another controller has replaced the addresses that Podium published in the Service's status.
fn find_conflict(view: &NamespaceView<'_>, service: &Service) -> Option<Finding> {
    let annotation = service.metadata.annotation(PUBLISHED).unwrap_or_default();
    let publication = Publication::parse(annotation, view.cache.context.now)?;
    let status_addresses =
        service.status.load_balancer.ingress.iter().map(|entry| entry.ip.parse().ok());
    if !publication.is_contested()
        || status_addresses.eq(publication.addresses.iter().copied().map(Some))
    {
        return None;
    }
    let because =
        "another one keeps overwriting the address from the AddressPool, so Podium has backed off";
    let next = remedy!(
        "Choose one: recreate the Service with the loadBalancerClass {CLASS} or the other controller's, or \
         set onRequest on the \
         AddressPools and remove the Service's podium.dev annotations",
        CLASS
    );
    Some(Finding::new(Reason::AddressConflict, because, next))
}

/// Explains why a LoadBalancer Service has no external address, if it has none.
fn check_address(view: &NamespaceView<'_>, service: &Service) -> Option<Finding> {
    // The allocator sets this condition only while it cannot assign an address.
    if let Some(unassigned) = service.status.conditions.find(ADDRESS_ASSIGNED) {
        let next =
            "Request another address, or enlarge a pool: `kubectl get addresspools,announcements`";
        return Some(Finding::new(Reason::NoAddress, quote(&unassigned.message), next));
    }
    // If the allocator has stalled, that is reported instead of a guess about the pools.
    if !service.status.load_balancer.ingress.is_empty()
        || !stalled::diagnose_one(view.cache, view.name, "service", service.name()).is_empty()
    {
        return None;
    }
    let (because, next) = match service.spec.load_balancer_class.as_deref() {
        Some(class) if class != CLASS => (
            format!("no controller for loadBalancerClass {} has assigned one", quote(class)),
            "Check that the controller is running",
        ),
        _ => (
            "no AddressPool selects it, and no cloud provider has assigned one".to_owned(),
            "Create an AddressPool that selects the Service; until then, use its node ports",
        ),
    };
    let created = service.creation_timestamp();
    let severity = view.cache.severity_after_grace(ADDRESS_GRACE_SECONDS, created);
    Some(Finding::new(Reason::NoAddress, because, next).with_severity(severity).since(created))
}

/// Reports an address of the Service that no node announces.
fn check_announcements(view: &NamespaceView<'_>, service: &Service) -> Option<Finding> {
    let addresses = service.status.load_balancer.ingress.iter();
    let announcement = addresses
        .filter_map(|entry| view.cache.get(resources::ANNOUNCEMENTS, "", &entry.ip))
        .map(Announcement::from)
        .find(|announcement| announcement.spec.nodes.is_empty())?;
    let (requirement, next) = match announcement.spec.announce.as_str() {
        "BGP" => (
            "a BGP session with a router",
            "Check the BGP sessions: `kubectl get bgppeers -o yaml`",
        ),
        _ => (
            "an interface in that subnet",
            "Choose the pool's addresses from a subnet that the machines are attached to",
        ),
    };
    let is_local = service.spec.external_traffic_policy == "Local";
    let pod_requirement = if is_local { " and one of the Service's pods" } else { "" };
    let address = announcement.name();
    let because = format!("no node that may announce {address} has {requirement}{pod_requirement}");
    let severity =
        view.cache.severity_after_grace(ADDRESS_GRACE_SECONDS, announcement.creation_timestamp());
    Some(Finding::new(Reason::NotAnnounced, because, next).with_severity(severity))
}
