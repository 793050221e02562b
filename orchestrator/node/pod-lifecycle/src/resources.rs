//! Resource accounting for pod requests and node allocatable.
//!
//! Units are millicores, bytes, and whole items for other resources. Unparsable quantities count as zero, since
//! validation rejects them earlier. Sums saturate.

use std::collections::BTreeMap;

use podium_types::k8s::api::core::v1::{Container, ContainerPort, Node, Pod, PodSpec};
use podium_types::k8s::apimachinery::pkg::api::resource::Quantity;

/// Amounts by resource name, where absent means zero. CPU is in millicores, everything else in whole units.
///
/// CPU, memory and the pod count have dedicated fields, so that comparing a pod with thousands of nodes is fast.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Resources {
    cpu_milli: i64,
    memory_bytes: i64,
    pods: i64,
    /// Other resources by name. Zero amounts are not stored.
    others: BTreeMap<String, i64>,
}

impl Resources {
    /// The amount of one resource.
    #[must_use]
    pub fn get(&self, name: &str) -> i64 {
        match name {
            "cpu" => self.cpu_milli,
            "memory" => self.memory_bytes,
            "pods" => self.pods,
            _ => self.others.get(name).copied().unwrap_or_default(),
        }
    }

    /// CPU in millicores.
    #[must_use]
    pub fn cpu_milli(&self) -> i64 {
        self.cpu_milli
    }

    /// Bytes of memory.
    #[must_use]
    pub fn memory_bytes(&self) -> i64 {
        self.memory_bytes
    }

    /// The maximum number of pods. Nonzero only in a node's resources.
    #[must_use]
    pub fn pods(&self) -> i64 {
        self.pods
    }

    /// Every resource that is not zero, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, i64)> {
        let fields = [("cpu", self.cpu_milli), ("memory", self.memory_bytes), ("pods", self.pods)];
        let others = self.others.iter().map(|(name, amount)| (name.as_str(), *amount));
        let mut amounts: Vec<_> = fields.into_iter().filter(|(_, amount)| *amount != 0).collect();
        amounts.extend(others);
        amounts.sort_unstable();
        amounts.into_iter()
    }

    /// Whether a request fits in addition to `taken`. Resources that are not requested may be overcommitted.
    #[must_use]
    pub fn fits(&self, taken: &Self, requested: &Self) -> bool {
        let fits = |capacity: i64, taken, requested| {
            requested <= 0 || requested <= capacity.saturating_sub(taken)
        };
        fits(self.cpu_milli, taken.cpu_milli, requested.cpu_milli)
            && fits(self.memory_bytes, taken.memory_bytes, requested.memory_bytes)
            && fits(self.pods, taken.pods, requested.pods)
            && requested
                .others
                .iter()
                .all(|(name, amount)| fits(self.get(name), taken.get(name), *amount))
    }

    /// Sets the amount of one resource.
    pub fn set(&mut self, name: &str, amount: i64) {
        match name {
            "cpu" => self.cpu_milli = amount,
            "memory" => self.memory_bytes = amount,
            "pods" => self.pods = amount,
            _ if amount == 0 => drop(self.others.remove(name)),
            _ => drop(self.others.insert(name.to_owned(), amount)),
        }
    }

    /// Adds other amounts to these.
    pub fn add(&mut self, other: &Self) {
        self.combine(other, i64::saturating_add);
    }

    fn subtract(&mut self, other: &Self) {
        self.combine(other, i64::saturating_sub);
    }

    /// Raises each amount to the one in `other`, if that is larger.
    pub fn raise(&mut self, other: &Self) {
        self.combine(other, i64::max);
    }

    /// Combines amounts pairwise. `with(x, 0)` must equal `x`.
    fn combine(&mut self, other: &Self, with: impl Fn(i64, i64) -> i64) {
        self.cpu_milli = with(self.cpu_milli, other.cpu_milli);
        self.memory_bytes = with(self.memory_bytes, other.memory_bytes);
        self.pods = with(self.pods, other.pods);
        for (name, amount) in &other.others {
            self.set(name, with(self.get(name), *amount));
        }
    }
}

impl From<&BTreeMap<String, Quantity>> for Resources {
    fn from(list: &BTreeMap<String, Quantity>) -> Self {
        let mut resources = Self::default();
        for (name, quantity) in list {
            resources.set(name, amount(name, &quantity.0));
        }
        resources
    }
}

/// A container's type, which determines how its requests count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerRole {
    /// Runs for the lifetime of the pod.
    Main,
    /// Runs to completion before the main containers.
    Init,
    /// Starts in init container order and runs until the pod terminates.
    Sidecar,
    /// Runs once when added for debugging. Reserves no resources.
    Ephemeral,
}

impl ContainerRole {
    /// The role of an entry in `initContainers`.
    pub(crate) fn of_init(container: &Container) -> Self {
        if container.restart_policy.as_deref() == Some("Always") {
            Self::Sidecar
        } else {
            Self::Init
        }
    }
}

/// A pod's effective requests: the sum over its containers or, if larger, an init container's requests plus those of
/// earlier sidecars. Pod-level requests replace the sum, and overhead is added.
///
/// Init containers and sidecars must be in spec order.
#[must_use]
pub fn reserved(
    containers: impl IntoIterator<Item = (ContainerRole, Resources)>,
    pod_level: &Resources,
    overhead: &Resources,
) -> Resources {
    let mut total = Resources::default();
    let mut sidecars = Resources::default();
    let mut largest_init = Resources::default();
    for (role, requests) in containers {
        match role {
            ContainerRole::Main => total.add(&requests),
            ContainerRole::Ephemeral => {}
            ContainerRole::Sidecar => {
                sidecars.add(&requests);
                largest_init.raise(&sidecars);
            }
            ContainerRole::Init => {
                let mut with_sidecars = requests;
                with_sidecars.add(&sidecars);
                largest_init.raise(&with_sidecars);
            }
        }
    }
    total.add(&sidecars);
    total.raise(&largest_init);
    for (name, amount) in pod_level.iter() {
        total.set(name, amount);
    }
    total.add(overhead);
    total
}

/// A pod's effective requests; see [`reserved`].
#[must_use]
pub fn pod_requests(pod: &Pod) -> Resources {
    let Some(spec) = &pod.spec else { return Resources::default() };
    let init = spec
        .init_containers
        .iter()
        .flatten()
        .map(|container| (ContainerRole::of_init(container), container_requests(container)));
    let main = spec
        .containers
        .iter()
        .map(|container| (ContainerRole::Main, container_requests(container)));
    let pod_level = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    let pod_level = pod_level.map(Resources::from).unwrap_or_default();
    let overhead = spec.overhead.as_ref().map(Resources::from).unwrap_or_default();
    reserved(init.chain(main), &pod_level, &overhead)
}

fn container_requests(container: &Container) -> Resources {
    let requests = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    requests.map(Resources::from).unwrap_or_default()
}

/// A node's allocatable resources.
#[must_use]
pub fn allocatable(node: &Node) -> Resources {
    let status = node.status.as_ref();
    let list = status.and_then(|status| status.allocatable.as_ref().or(status.capacity.as_ref()));
    list.map(Resources::from).unwrap_or_default()
}

/// A host port used by a pod.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    pub port: i32,
    /// `TCP`, `UDP`, `SCTP`.
    pub protocol: String,
    /// The host IP, or `0.0.0.0` for all addresses.
    pub address: String,
}

impl HostPort {
    /// Whether the two host ports conflict.
    #[must_use]
    pub fn conflicts(&self, other: &Self) -> bool {
        let any = |port: &Self| matches!(port.address.as_str(), "0.0.0.0" | "::");
        self.port == other.port
            && self.protocol == other.protocol
            && (any(self) || any(other) || self.address == other.address)
    }
}

/// The host port of a container port, if any. With `hostNetwork`, every container port is a host port.
#[must_use]
pub fn host_port(port: &ContainerPort, on_host: bool) -> Option<HostPort> {
    let number = port.host_port.filter(|port| *port > 0);
    let address = port.host_ip.clone().filter(|address| !address.is_empty());
    Some(HostPort {
        port: number.or(on_host.then_some(port.container_port))?,
        protocol: port.protocol.clone().unwrap_or_else(|| "TCP".into()),
        address: address.unwrap_or_else(|| "0.0.0.0".into()),
    })
}

/// The host ports that a pod uses.
#[must_use]
pub fn host_ports(spec: &PodSpec) -> Vec<HostPort> {
    let on_host = spec.host_network == Some(true);
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    ports.filter_map(|port| host_port(port, on_host)).collect()
}

/// One pod's resource requests and host ports.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodRequests {
    pub requests: Resources,
    pub host_ports: Vec<HostPort>,
}

/// The combined requests of a node's pods.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Usage {
    pub requests: Resources,
    /// The number of pods.
    pub pods: usize,
    /// The host ports in use, with the number of pods that use each.
    pub host_ports: BTreeMap<HostPort, usize>,
}

impl Usage {
    /// Adds a pod.
    pub fn add(&mut self, pod: &Pod) {
        let host_ports = pod.spec.as_ref().map(host_ports).unwrap_or_default();
        self.take(&PodRequests { requests: pod_requests(pod), host_ports });
    }

    /// Adds a pod with these requests.
    pub fn take(&mut self, needs: &PodRequests) {
        self.pods += 1;
        self.requests.add(&needs.requests);
        for port in &needs.host_ports {
            *self.host_ports.entry(port.clone()).or_default() += 1;
        }
    }

    /// Removes a previously added pod.
    pub fn release(&mut self, needs: &PodRequests) {
        self.pods = self.pods.saturating_sub(1);
        self.requests.subtract(&needs.requests);
        for port in &needs.host_ports {
            if let Some(count) = self.host_ports.get_mut(port) {
                *count -= 1;
                if *count == 0 {
                    self.host_ports.remove(port);
                }
            }
        }
    }
}

/// Parses a quantity into the unit of its resource, rounding up as Kubernetes does for reservations.
fn amount(name: &str, quantity: &str) -> i64 {
    // Validation rejects an unparsable quantity before a pod is stored.
    let quantity = podium_types::quantity::Quantity::parse(quantity).unwrap_or(ZERO);
    if name == "cpu" { quantity.milli_value() } else { quantity.value() }
}

const ZERO: podium_types::quantity::Quantity = podium_types::quantity::Quantity::ZERO;
