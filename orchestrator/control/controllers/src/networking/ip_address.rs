//! IPAddress repair controller: ensures that each Service cluster IP has an IPAddress object.
//!
//! The API server writes both together. Repair is needed only if an IPAddress is deleted, or an older server without
//! IPAddress support creates or deletes a Service.

use std::net::IpAddr;

use podium_types::k8s::api::core::v1::Service;
use podium_types::k8s::api::networking::v1::IPAddress;
use podium_types::kinds::networking::ip_address::{ALLOCATOR, MANAGED_BY, of_service};
use podium_types::{Now, ObjectKey, Step};

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::networking::endpoint_slice::packing;
use crate::object::Typed;
use crate::plan::Plan;

#[derive(Debug, Clone, Copy, Default)]
pub struct AddressController;

impl Controller for AddressController {
    fn name(&self) -> &'static str {
        "service-ip-address-controller"
    }

    /// Enqueues a Service whose cluster IPs changed, with the IPAddresses that it gave up, or a changed IPAddress with
    /// its Service.
    fn keys_for(&self, _: &Cache, change: &Change) -> Vec<ObjectKey> {
        if change.key.resource == Service::RESOURCE {
            let cluster_ips = |service: Option<&std::sync::Arc<Service>>| {
                service.map(|service| addresses(service)).unwrap_or_default()
            };
            let before = cluster_ips(change.before());
            let after = cluster_ips(change.after());
            if before == after {
                return Vec::new();
            }
            let gone = before.iter().filter(|address| !after.contains(address)).map(key_of);
            return gone.chain([(*change.key).clone()]).collect();
        }
        if change.key.resource == IPAddress::RESOURCE {
            let services = change.versions_of().filter_map(|address| service_of(address));
            return services.chain([(*change.key).clone()]).collect();
        }
        Vec::new()
    }

    /// For a Service, creates the missing IPAddress objects of its cluster IPs. For an IPAddress of the built-in
    /// allocator, deletes it if its Service no longer has the address.
    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        if key.resource == Service::RESOURCE {
            let Some(service) = cache.get::<Service>(key) else { return Plan::nothing() };
            let addresses = addresses(service).into_iter();
            let missing = addresses.filter(|address| cache.object(&key_of(address)).is_none());
            let create = |address: IpAddr| Step::Create {
                resource: IPAddress::RESOURCE,
                object: of_service(&address.to_string(), &key.namespace, &key.name),
            };
            return Plan::from_steps(missing.map(create).collect());
        }
        let (Some(object), Some(view)) = (cache.object(key), cache.get::<IPAddress>(key)) else {
            return Plan::nothing();
        };
        let is_managed = object.metadata.labels.get(MANAGED_BY).is_some_and(|by| by == ALLOCATOR);
        let service = service_of(view).and_then(|key| cache.get::<Service>(&key));
        let is_used = service.is_some_and(|service| {
            addresses(service).iter().any(|address| address.to_string() == key.name)
        });
        if !is_managed || is_used || object.terminating() {
            return Plan::nothing();
        }
        Plan::from_steps(vec![packing::delete(object)])
    }
}

fn key_of(address: &IpAddr) -> ObjectKey {
    ObjectKey::new(IPAddress::RESOURCE, "", address.to_string())
}

/// The Service that an IPAddress names.
fn service_of(address: &IPAddress) -> Option<ObjectKey> {
    let parent = &address.spec.parent_ref;
    let is_service =
        parent.resource == "services" && parent.group.as_deref().unwrap_or_default().is_empty();
    let namespace = parent.namespace.clone().unwrap_or_default();
    is_service.then(|| ObjectKey::new(Service::RESOURCE, namespace, parent.name.clone()))
}

/// A Service's cluster IPs.
pub(crate) fn addresses(service: &Service) -> Vec<IpAddr> {
    let addresses = service.spec.iter().flat_map(|spec| spec.cluster_ips.iter().flatten());
    addresses.filter_map(|address| address.parse().ok()).collect()
}
