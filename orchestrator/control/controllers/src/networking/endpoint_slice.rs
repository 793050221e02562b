//! EndpointSlice controller: tracks the pods that back each Service.
//!
//! Every selected pod that has an IP and has not finished is an endpoint. Terminating pods stay listed as not ready
//! until they are gone, which tells every node to stop sending them new connections. Services without a selector are
//! not managed.
//!
//! Endpoints with different ports (a named port may resolve differently per pod) go into different slices. [`packing`]
//! distributes them into slices of at most [`packing::MOST`] with the fewest writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use podium_types::k8s::api::core::v1::{Node, Service, ServicePort};
use podium_types::k8s::api::discovery::v1::{EndpointPort, EndpointSlice};
use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;
use podium_types::{Now, ObjectKey};

use crate::cache::{Cache, Change, ZONE};
use crate::controller::Controller;
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::pod::{Pod, Spec};
use crate::selector::{Labels, includes};

mod backend;
pub mod packing;
mod topology_hints;

use backend::Backend;

const NAME: &str = "endpointslice-controller";

/// The address family and ports shared by a slice's endpoints.
pub(crate) type SliceShape = (String, Vec<EndpointPort>);

#[derive(Debug, Clone, Copy, Default)]
pub struct EndpointSliceController;

impl Controller for EndpointSliceController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let namespace = &change.key.namespace;
        if change.key.resource == Service::RESOURCE {
            return vec![(*change.key).clone()];
        }
        if change.key.resource == EndpointSlice::RESOURCE {
            let names = change.versions().filter_map(service_of);
            return names.map(|name| service_key(namespace, name)).collect();
        }
        if change.key.resource == Pod::RESOURCE && pod_changed(change) {
            return services_of(cache, change.versions_of::<Pod>().map(|pod| &**pod));
        }
        if change.key.resource == Node::RESOURCE && zone_changed(change) {
            return services_of(cache, cache.pods_on(&change.key.name).map(|pod| &**pod));
        }
        Vec::new()
    }

    fn is_high_priority(&self) -> bool {
        true
    }

    fn scan_size(&self, cache: &Cache, key: &ObjectKey) -> usize {
        listed(cache, key)
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        match (cache.object(key), cache.get::<Service>(key)) {
            (Some(object), Some(service)) => plan(cache, object, service),
            _ => Plan::nothing(),
        }
    }
}

pub(crate) fn service_key(namespace: &str, name: &str) -> ObjectKey {
    ObjectKey::new(Service::RESOURCE, namespace, name)
}

/// The total number of endpoints in a Service's slices.
pub(crate) fn listed(cache: &Cache, service: &ObjectKey) -> usize {
    let slices = cache.slices_of(&service.namespace, &service.name);
    let slices = slices.filter_map(|slice| EndpointSlice::from_view(&slice.view));
    slices.map(|slice| slice.endpoints.as_ref().map_or(0, Vec::len)).sum()
}

pub(crate) fn service_of(slice: &Object) -> Option<&str> {
    slice.metadata.labels.get(crate::cache::SERVICE_NAME).map(String::as_str)
}

/// The Services that select any of these pods.
fn services_of<'a>(cache: &Cache, pods: impl Iterator<Item = &'a Pod>) -> Vec<ObjectKey> {
    let mut keys: Vec<ObjectKey> = pods
        .flat_map(|pod| {
            let labels = &pod.pod_class.labels;
            let services = cache.selecting::<Service>(&pod.key.namespace, labels);
            let services = services.filter(|(_, service)| selects(service, labels));
            services.map(|(key, _)| (**key).clone()).collect::<Vec<_>>()
        })
        .collect();
    keys.sort();
    keys.dedup();
    keys
}

/// Whether a Service selects pods with these labels; one without selector selects none.
pub(crate) fn selects(service: &Service, labels: &Labels) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.is_some_and(|selector| !selector.is_empty() && includes(Some(labels), selector))
}

/// Whether a pod change affects its endpoint.
fn pod_changed(change: &Change) -> bool {
    let (Some(before), Some(after)) = (change.before::<Pod>(), change.after::<Pod>()) else {
        return true;
    };
    let state = |pod: &Pod| (pod.ready(), pod.terminating(), pod.finished());
    before.pod_class.labels != after.pod_class.labels
        || before.metadata.uid != after.metadata.uid
        || before.network != after.network
        || before.node != after.node
        || state(before) != state(after)
}

fn zone_changed(change: &Change) -> bool {
    let zone = |node: Option<&Arc<Node>>| {
        node.and_then(|node| node.metadata.labels.as_ref()?.get(ZONE).cloned())
    };
    zone(change.before::<Node>()) != zone(change.after::<Node>())
}

/// Groups the Service's pods by IP family and resolved ports, and packs each group into slices. A family without
/// endpoints gets one empty slice.
fn plan(cache: &Cache, object: &Object, service: &Service) -> Plan {
    let Some(spec) = &service.spec else { return Plan::nothing() };
    let selector = spec.selector.as_ref().filter(|selector| !selector.is_empty());
    let external = spec.type_.as_deref() == Some("ExternalName");
    if selector.is_none() || external || object.terminating() {
        return Plan::nothing();
    }
    let selected = cache.pod_counts_matching(&object.key.namespace, selector);
    let selected = selected.filter(|(pod_class, _)| selects(service, &pod_class.labels));
    let pods: Vec<_> = selected.flat_map(|(_, class_pods)| class_pods.ranked()).collect();
    let mut desired: BTreeMap<ShapeKey, (SliceShape, Vec<Backend<'_>>)> = BTreeMap::new();
    for family in families(service) {
        let mut backends: Vec<(&Arc<Spec>, Vec<Backend<'_>>)> = Vec::new();
        for (rank, pod) in pods.iter().filter(|(_, pod)| !pod.finished()) {
            let address =
                pod.network.addresses.iter().find(|address| is_of_family(address, &family));
            let Some(address) = address else { continue };
            let zone = rank.node().and_then(|node| cache.nodes().zone(node));
            let backend = Backend::new(service, pod, address, zone);
            // Pods of one template have one spec, and so the same ports.
            match backends.last_mut() {
                Some((spec, same_spec)) if Arc::ptr_eq(spec, &pod.spec) => same_spec.push(backend),
                _ => backends.push((&pod.spec, vec![backend])),
            }
        }
        if backends.is_empty() {
            let shape = (family.clone(), Vec::new());
            desired.insert(shape_key(&shape), (shape, Vec::new()));
        }
        for (spec, same_spec) in backends {
            let shape = (family.clone(), resolve_ports(service, spec));
            let (_, shape_backends) =
                desired.entry(shape_key(&shape)).or_insert_with(|| (shape, Vec::new()));
            shape_backends.extend(same_spec);
        }
    }
    Plan::from_steps(packing::pack(cache, object, service, desired.into_values()))
}

/// A sortable form of a slice's family and ports; the port type has no ordering.
pub(crate) type ShapeKey =
    (String, Vec<(Option<String>, Option<String>, Option<i32>, Option<String>)>);

pub(crate) fn shape_key((family, ports): &SliceShape) -> ShapeKey {
    let port = |port: &EndpointPort| {
        (port.name.clone(), port.protocol.clone(), port.port, port.app_protocol.clone())
    };
    (family.clone(), ports.iter().map(port).collect())
}

/// The Service's `ipFamilies`, or else the family of its cluster IP.
pub(crate) fn families(service: &Service) -> Vec<String> {
    let spec = service.spec.as_ref();
    let configured = spec.and_then(|spec| spec.ip_families.clone()).unwrap_or_default();
    if !configured.is_empty() {
        return configured;
    }
    let cluster_ip = spec.and_then(|spec| spec.cluster_ip.as_deref()).unwrap_or_default();
    let family = if cluster_ip.contains(':') { "IPv6" } else { "IPv4" };
    vec![family.to_owned()]
}

fn is_of_family(address: &str, family: &str) -> bool {
    address.contains(':') == (family == "IPv6")
}

/// Resolves the Service's ports for a pod, omitting named ports that the pod lacks.
fn resolve_ports(service: &Service, pod: &Spec) -> Vec<EndpointPort> {
    let ports = service.spec.as_ref().and_then(|spec| spec.ports.as_deref()).unwrap_or_default();
    let mut ports: Vec<EndpointPort> = ports
        .iter()
        .filter_map(|port| {
            Some(EndpointPort {
                name: Some(port.name.clone().unwrap_or_default()),
                protocol: Some(protocol(port.protocol.as_deref()).to_owned()),
                port: Some(resolve_target_port(port, pod)?),
                app_protocol: port.app_protocol.clone(),
            })
        })
        .collect();
    ports.sort_by(|a, b| (&a.name, &a.protocol, a.port).cmp(&(&b.name, &b.protocol, b.port)));
    ports
}

fn resolve_target_port(port: &ServicePort, pod: &Spec) -> Option<i32> {
    let name = match &port.target_port {
        None | Some(IntOrString::Int(0)) => return Some(port.port),
        Some(IntOrString::Int(number)) => return Some(*number),
        Some(IntOrString::String(name)) => name,
    };
    let port_protocol = protocol(port.protocol.as_deref());
    let mut ports = pod.ports.iter();
    ports.find(|port| port.name == *name && port.protocol == port_protocol).map(|port| port.number)
}

fn protocol(protocol: Option<&str>) -> &str {
    protocol.filter(|protocol| !protocol.is_empty()).unwrap_or("TCP")
}
