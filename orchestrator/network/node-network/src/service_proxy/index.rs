//! The Service proxy's cache of Services, EndpointSlices and nodes. It turns watch events into changes to the node's
//! forwarding entries (compare kube-proxy's change trackers). Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use podium_dataplane::ServiceChanges;
use podium_node_common::quarantine;
use podium_types::ObjectKey;
use podium_types::backends::{SERVICE_LABEL, ZONE_LABEL};
use podium_types::k8s::api::core::v1::{NodeAddress, Service};
use podium_types::k8s::api::discovery::v1::EndpointSlice;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use podium_types::kind::resources;
use podium_types::kinds::core::service::SOURCE_RANGES;
use podium_types::kinds::podium::announcement::Announcement;
use podium_types::stack_annotations::ALL_PORTS;
use podium_uplink::informer::{Id, InformerEvent, with_deletions};
use serde::Deserialize;

use super::entries::{ServiceEntries, ThisNode};
use super::health_check_node_port::Checks;
use super::host_ports::HostPorts;
use super::port_conflicts::{Owner, Reservations};

#[derive(Default)]
pub(super) struct ServiceIndex {
    this_node: ThisNode,
    nodes: BTreeMap<Id, Vec<IpAddr>>,
    services: BTreeMap<Id, Box<Service>>,
    /// The slices of each Service.
    slices: BTreeMap<Id, Vec<EndpointSlice>>,
    /// The Service that owns each EndpointSlice.
    owners: BTreeMap<Id, String>,
    /// Services with external or load balancer IPs. Only these depend on other nodes' addresses.
    external: BTreeSet<Id>,
    /// Services whose service table entries must be recomputed.
    touched: BTreeSet<Id>,
    host_ports: HostPorts,
    reservations: Reservations,
    checks: Checks,
}

/// The decoded subset of a Node. Full Nodes are large and change often.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Node {
    metadata: NodeLabels,
    status: NodeAddresses,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeLabels {
    labels: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeAddresses {
    addresses: Vec<NodeAddress>,
}

/// Marks a Service that another proxy implements.
const OTHER_PROXY_LABEL: &str = "service.kubernetes.io/service-proxy-name";
const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";

fn has_label(metadata: &ObjectMeta, key: &str) -> bool {
    metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(key))
}

impl ServiceIndex {
    pub(super) fn new(here: ThisNode) -> Self {
        Self { this_node: here, ..Self::default() }
    }

    /// Updates the local node's properties. A change causes every Service's entries to be recomputed.
    pub(super) fn update_local_node(&mut self, change: impl FnOnce(&mut ThisNode)) {
        let before = self.this_node.clone();
        change(&mut self.this_node);
        if self.this_node != before {
            self.touched.extend(self.services.keys().cloned());
            self.host_ports.touch_all();
            self.reservations.set(Owner::Api, self.this_node.api_reservations());
        }
    }

    pub(super) fn observe_services(&mut self, event: &InformerEvent) {
        for (id, service) in with_deletions(event, self.services.keys()) {
            self.update_service(id, service);
        }
    }

    pub(super) fn observe_slices(&mut self, event: &InformerEvent) {
        for (id, slice) in with_deletions(event, self.owners.keys()) {
            self.update_slice(id, slice);
        }
    }

    pub(super) fn observe_nodes(&mut self, event: &InformerEvent) {
        for (id, node) in with_deletions(event, self.nodes.keys()) {
            self.update_node(id, node);
        }
    }

    pub(super) fn observe_announcements(&mut self, event: &InformerEvent) {
        for (id, announcement) in
            with_deletions::<Announcement>(event, self.this_node.api_addresses.keys())
        {
            let address = announcement
                .filter(|announcement| announcement.spec.service.is_none())
                .and_then(|announcement| announcement.address());
            self.update_local_node(|here| {
                here.api_addresses.remove(&id);
                here.api_addresses.extend(address.map(|address| (id, address)));
            });
        }
    }

    pub(super) fn observe_pods(&mut self, event: &InformerEvent) {
        self.host_ports.observe_pods(&self.this_node.name, event);
    }

    /// Returns the service table entries that may have changed since the previous call.
    pub(super) fn changes(&mut self) -> ServiceChanges {
        for id in std::mem::take(&mut self.touched) {
            self.refresh(id);
        }
        self.host_ports.update_reservations(&self.this_node.addresses, &mut self.reservations);
        self.reservations.changes()
    }

    /// Returns the health checks that may have changed, as of the last [`ServiceIndex::changes`].
    pub(super) fn checks(&mut self) -> Checks {
        std::mem::take(&mut self.checks)
    }

    /// Stores a Service, or removes it if it is deleted (`None`) or belongs to another proxy. Only the metadata that
    /// its entries need is kept.
    fn update_service(&mut self, id: Id, service: Option<Service>) {
        self.touched.insert(id.clone());
        let Some(mut service) =
            service.filter(|service| !has_label(&service.metadata, OTHER_PROXY_LABEL))
        else {
            self.services.remove(&id);
            return;
        };
        let ObjectMeta { creation_timestamp, annotations, .. } =
            std::mem::take(&mut service.metadata);
        let needed = annotations.into_iter().flatten();
        let needed = needed.filter(|(key, _)| [SOURCE_RANGES, ALL_PORTS].contains(&key.as_str()));
        let annotations = Some(needed.collect());
        service.metadata = ObjectMeta { annotations, creation_timestamp, ..ObjectMeta::default() };
        self.services.insert(id, Box::new(service));
    }

    /// Replaces an EndpointSlice, or removes it if it is deleted (`None`) or headless. Marks its old and new Service as
    /// changed.
    fn update_slice(&mut self, id: Id, slice: Option<EndpointSlice>) {
        let (namespace, name) = &id;
        if let Some(owner) = self.owners.remove(&id) {
            let service = (namespace.clone(), owner);
            if let Some(slices) = self.slices.get_mut(&service) {
                slices.retain(|slice| slice.metadata.name.as_ref() != Some(name));
                if slices.is_empty() {
                    self.slices.remove(&service);
                }
            }
            self.touched.insert(service);
        }
        let Some(mut slice) = slice.filter(|slice| !has_label(&slice.metadata, HEADLESS_LABEL))
        else {
            return;
        };
        let labels = std::mem::take(&mut slice.metadata).labels;
        let Some(owner) = labels.and_then(|mut labels| labels.remove(SERVICE_LABEL)) else {
            return;
        };
        // Every node holds all EndpointSlices, so keep only the fields that entries need.
        slice.metadata.name = Some(name.clone());
        slice.endpoints.iter_mut().flatten().for_each(|endpoint| endpoint.target_ref = None);
        slice.endpoints.iter_mut().for_each(Vec::shrink_to_fit);
        let service = (namespace.clone(), owner.clone());
        let slices = self.slices.entry(service.clone()).or_default();
        slices.reserve_exact(1);
        slices.push(slice);
        self.owners.insert(id, owner);
        self.touched.insert(service);
    }

    /// Records a node's addresses, and its zone if it is the local node. If the addresses changed, marks the Services
    /// with external addresses as changed.
    fn update_node(&mut self, id: Id, node: Option<Node>) {
        let (_, name) = &id;
        if *name == self.this_node.name {
            let zone = node.as_ref().and_then(|node| node.metadata.labels.get(ZONE_LABEL).cloned());
            self.update_local_node(|here| here.zone = zone);
        }
        let parsed = |node: Node| {
            node.status.addresses.iter().filter_map(|entry| entry.address.parse().ok()).collect()
        };
        let addresses: Option<Vec<IpAddr>> = node.map(parsed);
        if self.nodes.get(&id) != addresses.as_ref() {
            self.touched.extend(self.external.iter().cloned());
            self.nodes.remove(&id);
            if let Some(addresses) = addresses {
                self.nodes.insert(id, addresses);
            }
        }
    }

    /// Recomputes the service table entries and the health check of one Service.
    fn refresh(&mut self, id: Id) {
        let entries = self.services.get(&id).and_then(|service| {
            let slices = self.slices.get(&id).map_or(&[][..], Vec::as_slice);
            Some(ServiceEntries {
                id: &id,
                service,
                spec: service.spec.as_ref()?,
                slices,
                this_node: &self.this_node,
                nodes: &self.nodes,
            })
        });
        let key = ObjectKey::new(resources::SERVICES, &id.0, &id.1);
        let derive = || {
            entries.map(|entries| (entries.reservations(), entries.check(), entries.is_external()))
        };
        // After a panic the Service has no entries: old ones could lead to addresses that other pods have by now.
        let (reservations, health_check, is_external) =
            quarantine::attempt("kube-proxy", key, derive).flatten().unwrap_or_default();
        self.checks.insert(id.clone(), health_check);
        if is_external {
            self.external.insert(id.clone());
        } else {
            self.external.remove(&id);
        }
        self.reservations.set(Owner::Service(id), reservations);
    }
}

#[cfg(test)]
mod tests;
