//! A stack's published ports: the AddressPool that puts them on every machine, and their addresses.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use podium_client::exit::ExitReason;
use podium_compose::{PublishedPort, names};
use serde_json::{Value, json};

use super::namespace::{
    Namespace, POLL_INTERVAL, annotation, belongs_to, collection_path, is_terminating, label,
    may_create, name_of,
};
use crate::cluster::objects::{list, text};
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

impl<'a> Pool<'a> {
    pub(super) fn new(namespace: &'a Namespace<'a>) -> anyhow::Result<Self> {
        let is_manageable = may_create(namespace.api, "addresspools", "")?;
        Ok(Self { namespace, name: format!("stack-{}", namespace.name), is_manageable })
    }

    /// Returns the pool for Services to request. Without one, they get an address from any pool that serves the namespace.
    pub(super) fn choose(&self, live: &[Value]) -> Option<String> {
        let is_requested = live.iter().any(|object| self.is_requested_by(object));
        let has_other_address = live.iter().any(|object| {
            belongs_to(object, self.namespace.name)
                && !list(object, "/status/loadBalancer/ingress").is_empty()
        });
        (is_requested || (self.is_manageable && !has_other_address)).then(|| self.name.clone())
    }

    fn is_requested_by(&self, service: &Value) -> bool {
        annotation(service, names::ADDRESS_POOL) == self.name
    }

    /// Lists the ports of the Services that request the pool.
    fn list_requested_ports(&self, objects: &[Value]) -> BTreeSet<i64> {
        let services = objects.iter().filter(|object| self.is_requested_by(object));
        let ports = services.flat_map(|service| list(service, "/spec/ports"));
        ports.filter_map(|port| port["port"].as_i64()).collect()
    }

    fn path(&self) -> String {
        format!("{}/{}", collection_path("AddressPool", None), self.name)
    }

    /// Creates the pool, or adds the ports that the `desired` Services request. A pool that allows any port stays as it is.
    pub(super) fn grow(&self, desired: &[Value]) -> anyhow::Result<()> {
        let requested = self.list_requested_ports(desired);
        if !self.is_manageable || requested.is_empty() {
            return Ok(());
        }
        let Some(pool) = self.namespace.api.find(&self.path())? else {
            let pool = json!({"apiVersion": "podium.dev/v1", "kind": "AddressPool",
                "metadata": {"name": self.name, "labels": {names::STACK: self.namespace.name}},
                "spec": {"nodeAddresses": true, "onRequest": true, "ports": requested,
                    "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": self.namespace.name}}}});
            self.namespace.api.send("POST", &collection_path("AddressPool", None), &pool)?;
            return Ok(());
        };
        let ports = &list_allowed_ports(&pool) | &requested;
        self.set_ports(pool, &ports)
    }

    /// Removes the ports that no Service requests any more, and deletes the pool with the last one.
    pub(super) fn shrink(&self) -> anyhow::Result<()> {
        if !self.is_manageable {
            return Ok(());
        }
        let Some(pool) = self.namespace.api.find(&self.path())? else { return Ok(()) };
        if !belongs_to(&pool, self.namespace.name) {
            return Ok(());
        }
        let allowed = list_allowed_ports(&pool);
        let mut ports = self.list_requested_ports(&self.namespace.list(&["Service"])?);
        ports.retain(|port| allowed.is_empty() || allowed.contains(port));
        if ports.is_empty() {
            self.namespace.api.send("DELETE", &self.path(), &Value::Null)?;
            return Ok(());
        }
        self.set_ports(pool, &ports)
    }

    fn set_ports(&self, mut pool: Value, ports: &BTreeSet<i64>) -> anyhow::Result<()> {
        let allowed = list_allowed_ports(&pool);
        if !allowed.is_empty() && allowed != *ports {
            pool["spec"]["ports"] = json!(ports);
            self.namespace.api.send("PUT", &self.path(), &pool)?;
        }
        Ok(())
    }

    /// Refuses a port that the user cannot add to the pool. Its Service would lose its other ports too.
    pub(super) fn check_new_ports(
        &self,
        live: &[Value],
        ports: &[PublishedPort],
    ) -> anyhow::Result<()> {
        let granted = self.list_requested_ports(live);
        if self.is_manageable || granted.is_empty() {
            return Ok(());
        }
        for port in ports.iter().filter(|port| port.needs_load_balancer()) {
            let number = port.published.unwrap_or_default();
            ensure!(
                granted.contains(&number.into()),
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
fn list_allowed_ports(pool: &Value) -> BTreeSet<i64> {
    list(pool, "/spec/ports").iter().filter_map(Value::as_i64).collect()
}

/// Waits until each of the stack's LoadBalancer Services has an address, and returns all its Services.
pub(super) fn wait_for_addresses(namespace: &Namespace<'_>) -> anyhow::Result<Vec<Value>> {
    let is_pending = |service: &Value| {
        service["spec"]["type"] == "LoadBalancer"
            && list(service, "/status/loadBalancer/ingress").is_empty()
    };
    let mut services = Vec::new();
    progress::until(ADDRESS_TIMEOUT, POLL_INTERVAL, || {
        services = namespace.list_labelled(&["Service"])?;
        Ok((!services.iter().any(is_pending)).then_some(()))
    })?;
    let Some(pending) = services.iter().find(|service| is_pending(service)) else {
        return Ok(services);
    };
    let mut lines = vec![format!(
        "the services run, but the ports of {} are not published",
        label(pending, names::SERVICE)
    )];
    lines.extend(namespace.diagnose("Service", name_of(pending)));
    if annotation(pending, names::ADDRESS_POOL).is_empty() {
        lines.push("  An administrator must create an AddressPool for this namespace, such as one with `nodeAddresses: true`.".to_owned());
    }
    Err(ExitReason::Trouble.because(lines.join("\n")))
}

/// Lists the published ports of Services and pods, as `{service, port, targetPort, protocol, addresses}`. No addresses means every machine.
pub(super) fn list_endpoints(services: &[Value], pods: &[Value]) -> Vec<Value> {
    let mut endpoints = Vec::new();
    for service in services {
        let field = match text(service, "/spec/type") {
            "LoadBalancer" => "port",
            "NodePort" => "nodePort",
            _ => continue,
        };
        let addresses: Vec<&str> = list(service, "/status/loadBalancer/ingress")
            .iter()
            .map(|ingress| text(ingress, "/ip"))
            .collect();
        for port in list(service, "/spec/ports") {
            endpoints.push(json!({"service": label(service, names::SERVICE), "port": port[field], "targetPort": find_target_port(service, port, pods),
                "protocol": port["protocol"], "addresses": addresses, "pending": field == "port" && addresses.is_empty()}));
        }
    }
    for pod in pods.iter().filter(|pod| pod["status"]["phase"] == "Running") {
        for port in
            list(pod, "/spec/containers/0/ports").iter().filter(|port| !port["hostPort"].is_null())
        {
            endpoints.push(json!({"service": label(pod, names::SERVICE), "port": port["hostPort"], "targetPort": port["containerPort"],
                "protocol": port["protocol"], "addresses": [pod["status"]["hostIP"]], "pending": false}));
        }
    }
    endpoints
}

/// Returns the number that a Service's named target port has in its pods, or the name if it has none.
fn find_target_port<'a>(service: &Value, port: &'a Value, pods: &'a [Value]) -> &'a Value {
    let own_pods = pods.iter().filter(|pod| {
        label(pod, names::SERVICE) == label(service, names::SERVICE) && !is_terminating(pod)
    });
    let mut container_ports = own_pods.flat_map(|pod| list(pod, "/spec/containers/0/ports"));
    let named = container_ports.find(|container_port| container_port["name"] == port["targetPort"]);
    named.map_or(&port["targetPort"], |container_port| &container_port["containerPort"])
}

pub(super) fn format_endpoints(endpoints: &[Value]) -> String {
    let row = |endpoint: &Value| {
        let port = &endpoint["port"];
        let all = list(endpoint, "/addresses");
        let shown = all.iter().filter_map(Value::as_str).take(ADDRESSES_SHOWN);
        let mut addresses: Vec<String> =
            shown
                .map(|ip| {
                    if ip.contains(':') { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") }
                })
                .collect();
        match all.len() {
            0 if endpoint["pending"] == true => addresses.push(format!("port {port} is pending")),
            0 => addresses.push(format!("port {port} of every machine")),
            count if count > ADDRESSES_SHOWN => {
                addresses.push(format!("and {} more", count - ADDRESSES_SHOWN));
            }
            _ => {}
        }
        let target = format!(
            "{}/{}",
            endpoint["targetPort"].as_u64().map_or_else(|| "-".to_owned(), |port| port.to_string()),
            text(endpoint, "/protocol").to_ascii_lowercase()
        );
        [text(endpoint, "/service").to_owned(), target, addresses.join(", ")]
    };
    crate::output::format_rows(["SERVICE", "PORT", "PUBLISHED AT"], endpoints.iter().map(row))
}
