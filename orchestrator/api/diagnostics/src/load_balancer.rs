//! Diagnosis of LoadBalancer Services that are unreachable from outside the cluster, because they have no address, another controller
//! overwrites it, or no node announces it.

use podium_types::kind::resources;
use podium_types::kinds::podium::address_pool::{ADDRESS_ASSIGNED, CLASS, PUBLISHED, Publication};
use podium_types::object::{self, list_at};
use serde_json::Value;

use crate::namespace::NamespaceView;
use crate::summary::text;
use crate::trouble::{Finding, Trouble, quote};
use crate::{Reason, stalled};

/// Grace period for address assignment. An AddressPool assigns almost immediately; a cloud provider takes minutes.
const ADDRESS_GRACE_SECONDS: i64 = 5;

/// Returns the problem that blocks external traffic to a LoadBalancer Service, if any.
pub(crate) fn of(view: &NamespaceView<'_>, service: &Value) -> Option<Trouble> {
    if service["spec"]["type"] != "LoadBalancer" {
        return None;
    }
    let about = view.about("Service", object::name(service));
    if let Some(finding) = find_conflict(view, service) {
        return Some(
            finding.into_trouble(&about, &format!("{about} has two load balancer controllers")),
        );
    }
    match no_address(view, service) {
        Some(finding) => Some(
            finding.into_trouble(&about, &format!("{about} is waiting for an external address")),
        ),
        None => {
            Some(unannounced(view, service)?.into_trouble(
                &about,
                &format!("{about} is not reachable from outside the cluster"),
            ))
        }
    }
}

fn ingress(service: &Value) -> &[Value] {
    list_at(service, &["status", "loadBalancer", "ingress"])
}

fn find_conflict(view: &NamespaceView<'_>, service: &Value) -> Option<Finding> {
    let annotation = text(service, &["metadata", "annotations", PUBLISHED]);
    let publication = Publication::parse(annotation, view.cache.context.now)?;
    let shown = ingress(service).iter().map(|entry| text(entry, &["ip"]).parse().ok());
    if !publication.is_contested() || shown.eq(publication.addresses.iter().copied().map(Some)) {
        return None;
    }
    let because =
        "another one keeps overwriting the address from the AddressPool, so Podium has backed off";
    let next = format!(
        "Choose one: recreate the Service with the loadBalancerClass {CLASS} or the other controller's, or set onRequest on the \
         AddressPools and remove the Service's podium.dev annotations"
    );
    Some(Finding::new(Reason::AddressConflict, because, next))
}

fn no_address(view: &NamespaceView<'_>, service: &Value) -> Option<Finding> {
    let conditions = list_at(service, &["status", "conditions"]);
    if let Some(lack) = conditions.iter().find(|it| it["type"] == ADDRESS_ASSIGNED) {
        let next =
            "Request another address, or enlarge a pool: `kubectl get addresspools,announcements`";
        return Some(Finding::new(Reason::NoAddress, quote(text(lack, &["message"])), next));
    }
    // If the allocator has stalled, that is reported instead of a guess about the pools.
    if !ingress(service).is_empty()
        || !stalled::one(view.cache, view.name, "service", object::name(service)).is_empty()
    {
        return None;
    }
    let (because, next) = match service["spec"]["loadBalancerClass"].as_str() {
        Some(class) if class != CLASS => (
            format!("no controller for loadBalancerClass {} has assigned one", quote(class)),
            "Check that the controller is running",
        ),
        _ => (
            "no AddressPool selects it, and no cloud provider has assigned one".to_owned(),
            "Create an AddressPool that selects the Service; until then, use its node ports",
        ),
    };
    let created = object::creation_timestamp(service);
    let severity = view.cache.severity_after_grace(ADDRESS_GRACE_SECONDS, created);
    Some(Finding::new(Reason::NoAddress, because, next).with(severity).since(created))
}

fn unannounced(view: &NamespaceView<'_>, service: &Value) -> Option<Finding> {
    let given = |entry| view.cache.get(resources::ANNOUNCEMENTS, "", text(entry, &["ip"]));
    let given = ingress(service)
        .iter()
        .filter_map(given)
        .find(|given| list_at(given, &["spec", "nodes"]).is_empty())?;
    let (lacks, next) = match text(&given, &["spec", "announce"]) {
        "BGP" => (
            "a BGP session with a router",
            "Check the BGP sessions: `kubectl get bgppeers -o yaml`",
        ),
        _ => (
            "an interface in that subnet",
            "Choose the pool's addresses from a subnet that the machines are attached to",
        ),
    };
    let is_local = service["spec"]["externalTrafficPolicy"] == "Local";
    let and = if is_local { " and one of the Service's pods" } else { "" };
    let address = object::name(&given);
    let because = format!("no node that may announce {address} has {lacks}{and}");
    let created = object::creation_timestamp(&given);
    let severity = view.cache.severity_after_grace(ADDRESS_GRACE_SECONDS, created);
    Some(Finding::new(Reason::NotAnnounced, because, next).with(severity))
}
