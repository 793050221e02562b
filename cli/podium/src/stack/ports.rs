//! A stack's published ports: the AddressPool that puts them on every machine, and their addresses.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use podium_client::exit::ExitReason;
use podium_compose::{PublishedPort, names};
use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;
use podium_types::kinds::podium::address_pool::AddressPool;
use podium_views::PortRef;
use serde::Serialize;
use serde_json::{Value, json};

use super::namespace::{Namespace, POLL_INTERVAL, collection_path, may_create};
use super::objects::Object;
use crate::cluster::objects::{Pod, Service, ServicePort};
use crate::connect::api::decode;
use crate::progress;

/// The controller assigns addresses at once, if it can.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(15);
const ADDRESSES_SHOWN: usize = 3;

/// The pool of node addresses for one stack. It serves only Services of that namespace that request it, and only on the ports that an
/// administrator has deployed. Otherwise everyone who can edit the namespace could take any port of the machines.
pub(super) struct Pool<'a> {
    namespace: &'a Namespace<'a>,
    name: String,
    is_manageable: bool,
}

/// A published port.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Endpoint {
    service: String,
    port: u16,
    target_port: IntOrString,
    protocol: String,
    /// No addresses means every machine. `None` stands for a machine whose address a pod's status lacks.
    addresses: Vec<Option<String>>,
    /// Whether a load balancer has no address yet.
    pending: bool,
}

impl<'a> Pool<'a> {
    pub(super) fn new(namespace: &'a Namespace<'a>) -> anyhow::Result<Self> {
        let is_manageable = may_create(namespace.api, "addresspools", "")?;
        Ok(Self { namespace, name: format!("stack-{}", namespace.name), is_manageable })
    }

    /// Returns the pool for Services to request. Without one, they get an address from any pool that serves the namespace.
    pub(super) fn choose(&self, live: &[Object]) -> Option<String> {
        let services = || live.iter().filter_map(Object::as_service);
        let is_requested = services().any(|service| service.address_pool() == self.name);
        let has_other_address = live.iter().any(|object| {
            object.belongs_to(self.namespace.name)
                && object.as_service().is_some_and(Service::has_address)
        });
        (is_requested || (self.is_manageable && !has_other_address)).then(|| self.name.clone())
    }

    /// Lists the ports of the Services that request the pool.
    fn list_requested_ports<'o>(
        &self,
        objects: impl IntoIterator<Item = &'o Object>,
    ) -> BTreeSet<i32> {
        let services = objects.into_iter().filter_map(Object::as_service);
        let requesting = services.filter(|service| service.address_pool() == self.name);
        requesting.flat_map(|service| &service.spec.ports).map(|port| port.port.into()).collect()
    }

    fn path(&self) -> String {
        format!("{}/{}", collection_path("AddressPool", None), self.name)
    }

    /// Creates the pool, or adds the ports that the `desired` Services request. A pool that allows any port stays as it is.
    pub(super) fn grow(&self, desired: &[&Object]) -> anyhow::Result<()> {
        let requested = self.list_requested_ports(desired.iter().copied());
        if !self.is_manageable || requested.is_empty() {
            return Ok(());
        }
        let Some(pool) = self.namespace.api.find_as(&self.path())? else {
            let pool = json!({"apiVersion": "podium.dev/v1", "kind": "AddressPool",
                "metadata": {"name": self.name, "labels": {names::STACK: self.namespace.name}},
                "spec": {"nodeAddresses": true, "onRequest": true, "ports": requested,
                    "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": self.namespace.name}}}});
            self.namespace.api.send("POST", &collection_path("AddressPool", None), &pool)?;
            return Ok(());
        };
        let ports = &list_allowed_ports(&pool)? | &requested;
        self.set_ports(pool, &ports)
    }

    /// Removes the ports that no Service requests any more, and deletes the pool with the last one.
    pub(super) fn shrink(&self) -> anyhow::Result<()> {
        if !self.is_manageable {
            return Ok(());
        }
        let Some(pool) = self.namespace.api.find_as::<Object>(&self.path())? else { return Ok(()) };
        if !pool.belongs_to(self.namespace.name) {
            return Ok(());
        }
        let allowed = list_allowed_ports(&pool)?;
        let mut ports = self.list_requested_ports(&self.namespace.list(&["Service"])?);
        ports.retain(|port| allowed.is_empty() || allowed.contains(port));
        if ports.is_empty() {
            self.namespace.api.send("DELETE", &self.path(), &Value::Null)?;
            return Ok(());
        }
        self.set_ports(pool, &ports)
    }

    fn set_ports(&self, mut pool: Object, ports: &BTreeSet<i32>) -> anyhow::Result<()> {
        let allowed = list_allowed_ports(&pool)?;
        if !allowed.is_empty() && allowed != *ports {
            pool.json["spec"]["ports"] = json!(ports);
            self.namespace.api.send("PUT", &self.path(), &pool.json)?;
        }
        Ok(())
    }

    /// Refuses a port that the user cannot add to the pool. Its Service would lose its other ports too.
    pub(super) fn check_new_ports(
        &self,
        live: &[Object],
        ports: &[PublishedPort],
    ) -> anyhow::Result<()> {
        let granted = self.list_requested_ports(live);
        if self.is_manageable || granted.is_empty() {
            return Ok(());
        }
        for port in ports.iter().filter(|port| port.needs_load_balancer()) {
            let number = port.published.unwrap_or_default();
            ensure!(
                granted.contains(&number),
                "{}: only an administrator can add port {number} to AddressPool {}; have one deploy this file, or publish a port from \
                 30000 to 32767",
                port.location,
                self.name
            );
        }
        Ok(())
    }
}

/// Returns the ports to which a pool is restricted. None means any.
fn list_allowed_ports(pool: &Object) -> anyhow::Result<BTreeSet<i32>> {
    Ok(decode::<AddressPool>(&pool.json)?.spec.ports.into_iter().collect())
}

/// Waits until each of the stack's LoadBalancer Services has an address, and returns all its Services.
pub(super) fn wait_for_addresses(namespace: &Namespace<'_>) -> anyhow::Result<Vec<Service>> {
    let is_pending =
        |service: &Service| service.spec.r#type == "LoadBalancer" && !service.has_address();
    let mut services = Vec::new();
    progress::until(ADDRESS_TIMEOUT, POLL_INTERVAL, || {
        services = namespace.list_own_services()?;
        Ok((!services.iter().any(is_pending)).then_some(()))
    })?;
    let Some(pending) = services.iter().find(|service| is_pending(service)) else {
        return Ok(services);
    };
    let mut lines = vec![format!(
        "the services run, but the ports of {} are not published",
        pending.metadata.service()
    )];
    lines.extend(namespace.diagnose("Service", &pending.metadata.name));
    if pending.address_pool().is_empty() {
        lines.push("  An administrator must create an AddressPool for this namespace, such as one with `nodeAddresses: true`.".to_owned());
    }
    Err(ExitReason::Trouble.because(lines.join("\n")))
}

/// Lists the published ports of Services and pods.
pub(super) fn list_endpoints(services: &[Service], pods: &[Pod]) -> Vec<Endpoint> {
    let mut endpoints = Vec::new();
    for service in services {
        let is_load_balancer = match service.spec.r#type.as_str() {
            "LoadBalancer" => true,
            "NodePort" => false,
            _ => continue,
        };
        for port in &service.spec.ports {
            endpoints.push(Endpoint {
                service: service.metadata.service().to_owned(),
                port: if is_load_balancer { port.port } else { port.node_port.unwrap_or_default() },
                target_port: find_target_port(service, port, pods),
                protocol: port.protocol.clone(),
                addresses: service.list_addresses().map(|ip| Some(ip.to_owned())).collect(),
                pending: is_load_balancer && !service.has_address(),
            });
        }
    }
    for pod in pods.iter().filter(|pod| pod.status.phase == "Running") {
        for port in &pod.container().ports {
            let Some(host_port) = port.host_port else { continue };
            endpoints.push(Endpoint {
                service: pod.metadata.service().to_owned(),
                port: host_port,
                target_port: IntOrString::Int(port.container_port.into()),
                protocol: port.protocol.clone(),
                addresses: vec![if port.is_loopback() {
                    port.host_ip.clone()
                } else {
                    pod.status.host_ip.clone()
                }],
                pending: false,
            });
        }
    }
    endpoints
}

/// Returns the number that a Service's named target port has in its pods, or the name if it has none.
fn find_target_port(service: &Service, port: &ServicePort, pods: &[Pod]) -> IntOrString {
    let name = match &port.target_port {
        PortRef::Name(name) => name,
        PortRef::Number(number) => return IntOrString::Int((*number).into()),
        PortRef::Unset => return IntOrString::default(),
    };
    let own_pods = pods.iter().filter(|Pod { metadata, .. }| {
        metadata.service() == service.metadata.service() && !metadata.is_terminating()
    });
    let mut container_ports = own_pods.flat_map(|pod| &pod.container().ports);
    match container_ports.find(|container_port| container_port.name.as_ref() == Some(name)) {
        Some(named) => IntOrString::Int(named.container_port.into()),
        None => IntOrString::String(name.clone()),
    }
}

pub(super) fn format_endpoints(endpoints: &[Endpoint]) -> String {
    crate::output::format_rows(
        ["SERVICE", "PORT", "PUBLISHED AT"],
        endpoints.iter().map(format_endpoint),
    )
}

fn format_endpoint(endpoint: &Endpoint) -> [String; 3] {
    let port = endpoint.port;
    let shown = endpoint.addresses.iter().flatten().take(ADDRESSES_SHOWN);
    let mut addresses: Vec<String> = shown
        .map(|ip| if ip.contains(':') { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") })
        .collect();
    match endpoint.addresses.len() {
        0 if endpoint.pending => addresses.push(format!("port {port} is pending")),
        0 => addresses.push(format!("port {port} of every machine")),
        count if count > ADDRESSES_SHOWN => {
            addresses.push(format!("and {} more", count - ADDRESSES_SHOWN));
        }
        _ => {}
    }
    let protocol = endpoint.protocol.to_ascii_lowercase();
    let target = match endpoint.target_port {
        IntOrString::Int(number) => format!("{number}/{protocol}"),
        IntOrString::String(_) => format!("-/{protocol}"),
    };
    [endpoint.service.clone(), target, addresses.join(", ")]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_come_from_load_balancers_node_ports_and_host_ports() {
        let metadata = json!({"labels": {names::SERVICE: "web"}});
        let service = |r#type: &str, target: Value, ingress: Value| {
            let ports =
                json!([{"port": 80, "nodePort": 30080, "protocol": "TCP", "targetPort": target}]);
            json!({"metadata": metadata, "spec": {"type": r#type, "ports": ports}, "status": {"loadBalancer": {"ingress": ingress}}})
        };
        let services = [
            service("LoadBalancer", json!("http"), json!([{"ip": "fd00::1"}])),
            service("LoadBalancer", json!("unknown"), Value::Null),
            service("NodePort", json!(81), Value::Null),
            service("ClusterIP", json!(81), Value::Null),
        ];
        let ports = json!([{"name": "http", "containerPort": 8080}, {"containerPort": 53, "hostPort": 5353, "protocol": "UDP"}]);
        let pod = json!({"metadata": metadata, "spec": {"containers": [{"ports": ports}]}, "status": {"phase": "Running", "hostIP": "10.0.0.1"}});
        let services = services.map(|service| decode(&service).unwrap());
        let endpoints = list_endpoints(&services, &[decode(&pod).unwrap()]);
        assert_eq!(
            endpoints.iter().map(format_endpoint).collect::<Vec<_>>(),
            [
                ["web", "8080/tcp", "[fd00::1]:80"],
                ["web", "-/tcp", "port 80 is pending"],
                ["web", "81/tcp", "port 30080 of every machine"],
                ["web", "53/udp", "10.0.0.1:5353"],
            ]
        );
        assert_eq!(
            json!(endpoints[1]).to_string(),
            r#"{"addresses":[],"pending":true,"port":80,"protocol":"TCP","service":"web","targetPort":"unknown"}"#
        );
    }
}
