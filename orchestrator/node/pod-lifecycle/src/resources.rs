//! What pods ask for and what nodes have, as numbers that can be added.
//!
//! Units are the smallest that Kubernetes reserves: thousandths of a CPU, bytes, and whole items of anything else.
//! Quantities that do not parse count as zero: validation refuses them before they get here. Sums saturate.

use std::collections::BTreeMap;

use podium_types::k8s::api::core::v1::{Container, ContainerPort, Node, Pod, PodSpec};
use podium_types::k8s::apimachinery::pkg::api::resource::Quantity;

/// Amounts by name of the resource; absent is zero. CPU is in thousandths, everything else in whole units.
///
/// What every pod asks for, and how many pods there may be, have fields of their own: whoever compares a pod with thousands of
/// nodes compares numbers.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Resources {
    cpu_milli: i64,
    memory_bytes: i64,
    pods: i64,
    /// By name; none is zero.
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

    /// Thousandths of a CPU.
    #[must_use]
    pub fn cpu_milli(&self) -> i64 {
        self.cpu_milli
    }

    /// Bytes of memory.
    #[must_use]
    pub fn memory_bytes(&self) -> i64 {
        self.memory_bytes
    }

    /// How many pods a node takes; nothing else has any.
    #[must_use]
    pub fn pods(&self) -> i64 {
        self.pods
    }

    /// Every resource that is not zero, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, i64)> {
        let fields = [("cpu", self.cpu_milli), ("memory", self.memory_bytes), ("pods", self.pods)];
        let others = self.others.iter().map(|(name, amount)| (name.as_str(), *amount));
        let mut all: Vec<_> = fields.into_iter().filter(|(_, amount)| *amount != 0).collect();
        all.extend(others);
        all.sort_unstable();
        all.into_iter()
    }

    /// Whether `asked` fits into this beside what is `taken`. What is not asked for may be overcommitted.
    #[must_use]
    pub fn fits(&self, taken: &Self, asked: &Self) -> bool {
        let fits = |all: i64, taken, asked| asked <= 0 || asked <= all.saturating_sub(taken);
        fits(self.cpu_milli, taken.cpu_milli, asked.cpu_milli)
            && fits(self.memory_bytes, taken.memory_bytes, asked.memory_bytes)
            && fits(self.pods, taken.pods, asked.pods)
            && asked
                .others
                .iter()
                .all(|(name, amount)| fits(self.get(name), taken.get(name), *amount))
    }

    /// Makes the amount of one resource so much.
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

    /// Makes each amount at least that of the other.
    pub fn raise(&mut self, other: &Self) {
        self.combine(other, i64::max);
    }

    /// `with` leaves an amount as it is beside zero.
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

/// When a container runs, which is how its requests count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerRole {
    /// As long as the pod does.
    Main,
    /// By itself, before those.
    Init,
    /// From its turn among the init containers to the end.
    Sidecar,
    /// Once, from when somebody adds it to debug the pod. It reserves nothing.
    Ephemeral,
}

impl ContainerRole {
    /// That of one of a pod's `initContainers`.
    pub(crate) fn of_init(container: &Container) -> Self {
        if container.restart_policy.as_deref() == Some("Always") {
            Self::Sidecar
        } else {
            Self::Init
        }
    }
}

/// What a pod reserves: its containers' requests together or, where larger, what an init container needs beside the
/// sidecars started before it; plus its overhead. Requests of the pod as a whole replace the sum.
///
/// Init containers and sidecars are given in their order.
#[must_use]
pub fn reserved(
    containers: impl IntoIterator<Item = (ContainerRole, Resources)>,
    whole: &Resources,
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
                let mut beside = requests;
                beside.add(&sidecars);
                largest_init.raise(&beside);
            }
        }
    }
    total.add(&sidecars);
    total.raise(&largest_init);
    for (name, amount) in whole.iter() {
        total.set(name, amount);
    }
    total.add(overhead);
    total
}

/// What a pod reserves; see [`reserved`].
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
    let whole = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    let whole = whole.map(Resources::from).unwrap_or_default();
    let overhead = spec.overhead.as_ref().map(Resources::from).unwrap_or_default();
    reserved(init.chain(main), &whole, &overhead)
}

fn container_requests(container: &Container) -> Resources {
    let requests = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    requests.map(Resources::from).unwrap_or_default()
}

/// What a node offers to pods.
#[must_use]
pub fn allocatable(node: &Node) -> Resources {
    let status = node.status.as_ref();
    let list = status.and_then(|status| status.allocatable.as_ref().or(status.capacity.as_ref()));
    list.map(Resources::from).unwrap_or_default()
}

/// A port of the node that a pod takes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    /// Number.
    pub port: i32,
    /// `TCP`, `UDP`, `SCTP`.
    pub protocol: String,
    /// The address it is taken on; `0.0.0.0` for all.
    pub address: String,
}

impl HostPort {
    /// Whether both cannot be taken at once.
    #[must_use]
    pub fn conflicts(&self, other: &Self) -> bool {
        let any = |port: &Self| matches!(port.address.as_str(), "0.0.0.0" | "::");
        self.port == other.port
            && self.protocol == other.protocol
            && (any(self) || any(other) || self.address == other.address)
    }
}

/// The port of the node that a container's port takes, if it takes one. Whatever a pod in the node's own network listens on does.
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

/// The host ports a pod takes.
#[must_use]
pub fn host_ports(spec: &PodSpec) -> Vec<HostPort> {
    let on_host = spec.host_network == Some(true);
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    ports.filter_map(|port| host_port(port, on_host)).collect()
}

/// What one pod takes of its node.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodRequests {
    /// What it reserves.
    pub requests: Resources,
    /// The ports of the node that it takes.
    pub host_ports: Vec<HostPort>,
}

/// What the pods of one node take together.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Usage {
    /// The sum of their requests.
    pub requests: Resources,
    /// How many pods.
    pub pods: usize,
    /// The ports of the node that they take, and how many pods each.
    pub host_ports: BTreeMap<HostPort, usize>,
}

impl Usage {
    /// Counts a pod in.
    pub fn add(&mut self, pod: &Pod) {
        let host_ports = pod.spec.as_ref().map(host_ports).unwrap_or_default();
        self.take(&PodRequests { requests: pod_requests(pod), host_ports });
    }

    /// Counts a pod in that needs this.
    pub fn take(&mut self, needs: &PodRequests) {
        self.pods += 1;
        self.requests.add(&needs.requests);
        for port in &needs.host_ports {
            *self.host_ports.entry(port.clone()).or_default() += 1;
        }
    }

    /// Counts a pod out that was counted in.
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

/// The number a quantity stands for, in the unit of its resource, rounded up as Kubernetes rounds reservations.
fn amount(name: &str, quantity: &str) -> i64 {
    let quantity = podium_types::quantity::Quantity::parse(quantity).unwrap_or(ZERO);
    if name == "cpu" { quantity.milli_value() } else { quantity.value() }
}

const ZERO: podium_types::quantity::Quantity = podium_types::quantity::Quantity::ZERO;
