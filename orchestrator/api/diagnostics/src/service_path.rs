//! Static connectivity trace from a pod to a Service, which finds where connections are dropped.
//!
//! ```text
//!  pod ─► DNS ──► port ─► endpoints ─► egress ─► ingress ─► node
//!                 └──────────────── for each port ─────────────┘
//! ```
//!
//! No packet is sent. The trace uses the code that nodes use to program the kernel: [`podium_types::backends`] selects
//! the endpoints, and [`podium_network_policy::judge`] evaluates NetworkPolicies. It cannot detect whether a container
//! is listening.

mod endpoints;
mod limits;
mod start;

use std::net::IpAddr;

use podium_network_policy::Policy;
use podium_remedy::Remedy;
use podium_types::cidr::AllocatableCidr;
use podium_types::object;
use serde::Serialize;
use serde_json::{Value, json};

use crate::objects::{Node, Pod, Service};

/// The objects needed to trace a connection from a pod to a Service. Objects that the user may not read are omitted,
/// and the trace reports what it could not check.
#[derive(Debug, Clone, Default)]
pub struct PathInputs {
    /// The client pod.
    pub pod: Value,
    /// The destination Service.
    pub service: Value,
    /// The Service port to trace, by name or number. `None` traces all ports.
    pub port: Option<String>,
    /// The Service's EndpointSlices.
    pub slices: Vec<Value>,
    /// The pods in the Service's namespace.
    pub pods: Vec<Value>,
    /// The pods of the client's namespace on the client's node, which share its NetworkPolicy limits.
    pub neighbours: Vec<Value>,
    /// The namespaces of the client and the Service, and `kube-system`.
    pub namespaces: Vec<Value>,
    /// The NetworkPolicies in the namespaces of the client and the Service.
    pub policies: Option<Vec<Value>>,
    /// All nodes.
    pub nodes: Option<Vec<Value>>,
    /// The cluster's DNS address.
    pub names: Option<IpAddr>,
}

/// A stage that a connection from a pod to a Service passes through.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Stage {
    /// The client pod.
    Pod,
    /// DNS resolution of the Service's name.
    Name,
    /// The Service's address and port.
    Port,
    /// Endpoint selection on the client's node.
    Endpoints,
    /// The client's egress NetworkPolicies.
    Egress,
    /// The endpoints' ingress NetworkPolicies.
    Ingress,
    /// The network path between the nodes.
    Node,
}

/// The effect of a stage on connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Outcome {
    /// All connections that reach the stage pass.
    Passes,
    /// The outcome cannot be determined.
    Unknown,
    /// Some connections fail or may fail.
    Partly,
    /// All connections fail.
    Ends,
}

/// The result of checking one stage of a connection's path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Step {
    pub stage: Stage,
    pub outcome: Outcome,
    /// A one-sentence explanation.
    pub said: String,
    /// The remedy, or empty if none is needed.
    pub next: String,
    /// The commands in the remedy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<podium_remedy::Step>,
}

impl Step {
    /// Whether connections fail at this step.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        matches!(self.outcome, Outcome::Partly | Outcome::Ends)
    }
}

/// Traces a connection and returns the steps in order. After a DNS failure, continues as if the client knew the
/// address.
#[must_use]
pub fn walk(inputs: &PathInputs) -> Vec<Step> {
    let objects = TypedInputs {
        client: inputs.pod.clone().into(),
        service: inputs.service.clone().into(),
        service_pods: inputs.pods.iter().cloned().map(Pod::from).collect(),
        client_neighbors: inputs.neighbours.iter().cloned().map(Pod::from).collect(),
        nodes: inputs.nodes.iter().flatten().cloned().map(Node::from).collect(),
    };
    let policies = inputs.policies.iter().flatten().map(Policy::parse).collect();
    let mut trace = PathTrace { inputs, objects: &objects, policies, steps: Vec::new() };
    if trace.check_client() && trace.check_dns() {
        for port in trace.select_ports() {
            if let Some(source) = trace.select_source_address(&port) {
                trace.check_endpoints(&port, source);
            }
        }
    }
    trace.steps
}

/// The views of the objects in [`PathInputs`].
struct TypedInputs {
    client: Pod,
    service: Service,
    service_pods: Vec<Pod>,
    client_neighbors: Vec<Pod>,
    nodes: Vec<Node>,
}

struct PathTrace<'a> {
    inputs: &'a PathInputs,
    objects: &'a TypedInputs,
    policies: Vec<Policy>,
    steps: Vec<Step>,
}

impl<'a> PathTrace<'a> {
    fn record_pass(&mut self, stage: Stage, message: String) {
        self.record(stage, Outcome::Passes, message, Remedy::default());
    }

    fn record_unknown(&mut self, stage: Stage, message: String) {
        self.record(stage, Outcome::Unknown, message, Remedy::default());
    }

    fn record(&mut self, stage: Stage, outcome: Outcome, message: String, next: Remedy) {
        let steps = next.steps().to_vec();
        self.steps.push(Step { stage, outcome, said: message, next: next.into(), steps });
    }

    /// The name of the client's node.
    fn client_node(&self) -> &'a str {
        &self.objects.client.spec.node_name
    }

    fn node(&self, name: &str) -> Option<&'a Node> {
        self.objects.nodes.iter().find(|node| node.name() == name)
    }

    /// The address that the client's node has in its own pod CIDR.
    fn client_node_address(&self, ipv6: bool) -> Option<IpAddr> {
        let node = self.node(self.client_node())?;
        let mut ranges =
            node.spec.pod_cidrs.iter().filter_map(|range| range.parse::<AllocatableCidr>().ok());
        ranges.find(|range| range.is_ipv6() == ipv6).map(AllocatableCidr::first)
    }

    /// Returns a Namespace. If it is not readable, returns a stub with only the name label, which every namespace has.
    fn namespace(&self, name: &str) -> Value {
        let stored = self
            .inputs
            .namespaces
            .iter()
            .find(|namespace| object::name(namespace) == name)
            .cloned();
        stored.unwrap_or_else(
            || json!({"metadata": {"name": name, "labels": {"kubernetes.io/metadata.name": name}}}),
        )
    }
}

/// Formats the first few names and a count of the rest.
fn format_names(names: &[impl AsRef<str>]) -> String {
    const NAMED_MAX: usize = 4;
    let first: Vec<&str> = names.iter().take(NAMED_MAX).map(AsRef::as_ref).collect();
    match names.len() - first.len() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

#[cfg(test)]
mod tests;
