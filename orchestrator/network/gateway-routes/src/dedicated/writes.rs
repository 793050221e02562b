//! The API writes that create, update and release the Services of Gateways and IngressClasses.
//!
//! A Service whose owner is gone stays as a ClusterIP Service without endpoints. It remembers its addresses, which the
//! allocator then gives out last, so that an owner with the same name gets them back.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use jiff::Timestamp;
use podium_types::gateway::class::{
    ADDRESS_POOL, ADDRESSES, CREATED_FOR, CREATED_FOR_CLASS, MANAGED, UNUSED_SINCE,
};
use podium_types::kind::resources::SERVICES;
use podium_types::kinds::podium::address_pool::PUBLISHED;
use podium_types::trash::PREVIOUS_ADDRESSES;
use podium_types::{Propagation, Step, namespace, object};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::request::ServiceRequest;
use super::{Dedicated, NODE_PORTS};
use crate::Cluster;
use crate::addresses::{self, Network, Service};
use crate::class_address::ClassAddresses;
use crate::gateway::{Gateway, Listener, TransportPort};
use crate::settings::split_list;
use crate::status::has_fields;

/// The most Services that are kept for deleted owners.
const UNUSED_MAX: usize = 64;
/// A Service must have a port. This is that of the Discard Protocol.
const UNUSED_PORT: u16 = 9;
/// The annotation of an unused Service with the source ranges that an administrator had given it.
const PREVIOUS_RANGES: &str = "gateway.podium.dev/previous-source-ranges";

/// The parts of a Service that were requested, and are removed when they no longer are. An administrator's stay.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Managed {
    annotations: Vec<String>,
    labels: Vec<String>,
    source_ranges: bool,
}

impl Managed {
    fn read(service: &Value) -> Self {
        let recorded =
            object::annotation(service, MANAGED).and_then(|text| serde_json::from_str(text).ok());
        let is_for_class = object::annotation(service, CREATED_FOR)
            .is_some_and(|owner| owner.starts_with(CREATED_FOR_CLASS));
        // Release 0.4.0 sets these for an IngressClass, and records nothing.
        let of_class = || Self {
            annotations: vec![ADDRESS_POOL.to_owned(), ADDRESSES.to_owned()],
            labels: Vec::new(),
            source_ranges: true,
        };
        is_for_class.then(of_class).or(recorded).unwrap_or_default()
    }

    /// Returns the merge patch that removes these parts.
    fn to_removal(&self) -> Value {
        let remove_all = |names: &[String]| -> Value {
            names.iter().map(|name| (name.clone(), Value::Null)).collect()
        };
        let mut patch = json!({
            "metadata": {"annotations": remove_all(&self.annotations), "labels": remove_all(&self.labels)},
            "spec": {},
        });
        if self.source_ranges {
            patch["spec"]["loadBalancerSourceRanges"] = Value::Null;
        }
        patch
    }
}

/// Adds the API writes for all these Services and their EndpointSlices.
pub(crate) fn plan(
    cluster: &dyn Cluster,
    (gateways, classes): (&[Gateway], &ClassAddresses),
    now: Timestamp,
    steps: &mut Vec<Step>,
) {
    let of_gateways = gateways.iter().flat_map(|gateway| &gateway.dedicated);
    let services = of_gateways.chain(classes.values().map(|class| &class.dedicated));
    let allocated = services.clone().flat_map(|dedicated| dedicated.node_ports.values());
    let listened =
        gateways.iter().flat_map(|gateway| &gateway.listeners).map(|listener| &listener.port);
    let mut used: BTreeSet<u16> = allocated.chain(listened).copied().collect();
    steps.extend(gateways.iter().filter_map(|gateway| write_for_gateway(gateway, &mut used)));
    steps.extend(classes.values().filter_map(|class| class.write_service(&mut used)));
    let mut owned_names = BTreeSet::new();
    let mut nodes = None;
    for dedicated in services {
        owned_names.insert(dedicated.key.name.as_str());
        if let Some(service) = &dedicated.service {
            let nodes = nodes.get_or_insert_with(|| addresses::list_ready_nodes(cluster));
            addresses::plan_slices(cluster, service, nodes, Network::Pods, steps);
        }
    }
    let mut orphans = cluster.list(&SERVICES, Some(namespace::SYSTEM));
    orphans.retain(|service| {
        object::annotation(service, CREATED_FOR).is_some()
            && !owned_names.contains(object::name(service))
            && object::deletion_timestamp(service).is_none()
    });
    release_all(cluster, orphans, now, steps);
}

/// If the Gateway has no accepted listener, its Service stays unchanged, so that a mistake does not release its address.
fn write_for_gateway(gateway: &Gateway, used: &mut BTreeSet<u16>) -> Option<Step> {
    let accepted = gateway.listeners.iter().filter(|listener| listener.rejection.is_none());
    let ports: BTreeSet<_> = accepted.map(Listener::transport_port).collect();
    if ports.is_empty() {
        return None;
    }
    gateway.dedicated.as_ref()?.write(gateway.request.as_ref()?, &ports, used)
}

/// Returns the addresses that a Service has, or else the ones that it had last.
fn find_last_addresses(service: &Service) -> Option<String> {
    let mut current = service.list_load_balancer_addresses();
    current.retain(|address| address.parse::<std::net::IpAddr>().is_ok());
    let previous = object::annotation(&service.object, PREVIOUS_ADDRESSES).map(str::to_owned);
    if current.is_empty() { previous } else { Some(current.join(",")) }
}

fn to_patch(service: &Value, mut patch: Value) -> Step {
    patch["metadata"]["uid"] = object::uid(service).into();
    patch["metadata"]["resourceVersion"] = object::resource_version(service).into();
    Step::Patch { key: object::key_of(SERVICES, service), subresource: None, patch }
}

/// Releases the addresses of the Services without an owner. Those that had none, and the oldest, are deleted.
fn release_all(
    cluster: &dyn Cluster,
    mut orphans: Vec<Value>,
    now: Timestamp,
    steps: &mut Vec<Step>,
) {
    let read_time = |service: &Value| {
        object::annotation(service, UNUSED_SINCE).and_then(|text| text.parse::<Timestamp>().ok())
    };
    orphans.sort_by_cached_key(|service| Reverse(read_time(service).unwrap_or(Timestamp::MAX)));
    for (index, service) in orphans.into_iter().map(Service::decode).enumerate() {
        let Some(addresses) = find_last_addresses(&service).filter(|_| index < UNUSED_MAX) else {
            steps.push(Step::Delete {
                key: object::key_of(SERVICES, &service.object),
                uid: object::uid(&service.object).to_owned(),
                grace_seconds: None,
                propagation: Propagation::Background,
            });
            continue;
        };
        addresses::plan_slices(cluster, &service, &[], Network::Pods, steps);
        if read_time(&service.object).is_some() {
            continue;
        }
        let managed = Managed::read(&service.object);
        let mut patch = managed.to_removal();
        let own_ranges = Some(&service.spec.load_balancer_source_ranges)
            .filter(|ranges| !ranges.is_empty() && !managed.source_ranges);
        patch["metadata"]["annotations"][PREVIOUS_RANGES] =
            json!(own_ranges.map(|ranges| ranges.join(",")));
        patch["metadata"]["annotations"][UNUSED_SINCE] =
            now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string().into();
        patch["metadata"]["annotations"][PREVIOUS_ADDRESSES] = addresses.into();
        set_type(&mut patch["spec"], true);
        patch["spec"]["ports"] = json!([{"name": "unused", "port": UNUSED_PORT, "protocol": "TCP", "targetPort": UNUSED_PORT}]);
        steps.push(to_patch(&service.object, patch));
    }
}

fn set_type(spec: &mut Value, is_internal: bool) {
    spec["type"] = json!(if is_internal { "ClusterIP" } else { "LoadBalancer" });
    spec["externalTrafficPolicy"] = json!((!is_internal).then_some("Local"));
    if is_internal {
        for field in
            ["allocateLoadBalancerNodePorts", "healthCheckNodePort", "loadBalancerSourceRanges"]
        {
            spec[field] = Value::Null;
        }
    }
}

impl Dedicated {
    /// Returns the API write that gives the Service what is requested, unless it has it. Each port targets a port on
    /// the nodes: the one it already has, or a free one, which is added to `used`. Also returns `None` if none is free.
    pub(crate) fn write(
        &self,
        request: &ServiceRequest,
        listener_ports: &BTreeSet<TransportPort>,
        used: &mut BTreeSet<u16>,
    ) -> Option<Step> {
        let mut service = self.build_patch(request);
        let is_current =
            self.service.as_ref().is_some_and(|present| has_fields(&present.object, &service));
        if is_current && listener_ports.iter().eq(self.node_ports.keys()) {
            return None;
        }
        service["spec"]["ports"] = self.assign_ports(listener_ports, used)?;
        if let Some(present) = &self.service {
            return Some(to_patch(&present.object, service));
        }
        object::ensure_map(&mut service["metadata"]["annotations"])
            .retain(|_, value| !value.is_null());
        service["apiVersion"] = json!("v1");
        service["kind"] = json!("Service");
        service["metadata"]["name"] = json!(self.key.name);
        service["metadata"]["namespace"] = json!(self.key.namespace);
        Some(Step::Create { resource: SERVICES, object: service })
    }

    /// Returns a merge patch for all but the ports.
    fn build_patch(&self, request: &ServiceRequest) -> Value {
        let present = self.service.as_ref().map_or(&Value::Null, |service| &service.object);
        let mut patch = Managed::read(present).to_removal();
        let managed = Managed {
            annotations: request.annotations.keys().cloned().collect(),
            labels: request.labels.keys().cloned().collect(),
            source_ranges: request.source_ranges.is_some(),
        };
        for (field, pairs) in [("annotations", &request.annotations), ("labels", &request.labels)] {
            let pairs = pairs.iter().map(|(name, value)| (name.clone(), json!(value)));
            object::ensure_map(&mut patch["metadata"][field]).extend(pairs);
        }
        let last_addresses = self.service.as_ref().and_then(find_last_addresses);
        let annotations = &mut patch["metadata"]["annotations"];
        annotations[CREATED_FOR] = json!(self.owner);
        annotations[MANAGED] =
            json!((managed != Managed::default()).then(|| json!(managed).to_string()));
        annotations[PREVIOUS_ADDRESSES] =
            json!(last_addresses.as_ref().or(request.previous_addresses.as_ref()));
        annotations[UNUSED_SINCE] = Value::Null;
        annotations[PREVIOUS_RANGES] = Value::Null;
        let spec = &mut patch["spec"];
        if let Some(ranges) = object::annotation(present, PREVIOUS_RANGES) {
            spec["loadBalancerSourceRanges"] = split_list(ranges).collect();
        }
        if let Some(ranges) = &request.source_ranges {
            spec["loadBalancerSourceRanges"] = json!(ranges);
        }
        // A node port would be reachable on the node addresses. An address from an AddressPool needs none.
        if !request.may_have_node_ports || object::annotation(present, PUBLISHED).is_some() {
            spec["allocateLoadBalancerNodePorts"] = json!(false);
        }
        if request.list_addresses().iter().any(std::net::IpAddr::is_ipv6) {
            spec["ipFamilyPolicy"] = json!("PreferDualStack");
        }
        set_type(spec, request.is_internal);
        patch
    }

    fn assign_ports(
        &self,
        listener_ports: &BTreeSet<TransportPort>,
        used: &mut BTreeSet<u16>,
    ) -> Option<Value> {
        // Each Service starts its search elsewhere, so that a released port is rarely reused while a node still has its
        // old routes.
        let start = self
            .key
            .name
            .bytes()
            .fold(0, |sum, byte| (sum * 31 + usize::from(byte)) % NODE_PORTS.len());
        let mut free = NODE_PORTS.skip(start).chain(NODE_PORTS).filter(|port| used.insert(*port));
        let mut ports = Vec::new();
        for port in listener_ports {
            let target = self.node_ports.get(port).copied().or_else(|| free.next())?;
            let protocol = port.protocol();
            let name = format!("{}-{}", protocol.to_lowercase(), port.number);
            ports.push(json!({"name": name, "port": port.number, "protocol": protocol, "targetPort": target}));
        }
        Some(Value::Array(ports))
    }
}
