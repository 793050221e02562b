//! Static connectivity trace from a pod to a Service, which finds where connections are dropped.
//!
//! ```text
//!  pod ─► DNS ──► port ─► endpoints ─► egress ─► ingress ─► node
//!                 └──────────────── for each port ─────────────┘
//! ```
//!
//! No packet is sent. The trace uses the code that nodes use to program the kernel: [`podium_types::backends`] selects the endpoints, and
//! [`podium_network_policy::judge`] evaluates NetworkPolicies. It cannot detect whether a container is listening.

mod endpoints;
mod limits;
mod start;

use std::net::IpAddr;

use podium_network_policy::Policy;
use podium_types::cidr::Cidr;
use podium_types::object::{self, list_at};
use serde::Serialize;
use serde_json::{Value, json};

use crate::summary::text;

/// The objects needed to trace a connection from a pod to a Service. Objects that the user may not read are omitted, and the trace reports
/// what it could not check.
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
}

impl Step {
    /// Whether connections fail at this step.
    #[must_use]
    pub fn is_wrong(&self) -> bool {
        matches!(self.outcome, Outcome::Partly | Outcome::Ends)
    }
}

/// Traces a connection and returns the steps in order. After a DNS failure, continues as if the client knew the address.
#[must_use]
pub fn walk(facts: &PathInputs) -> Vec<Step> {
    let policies = facts.policies.iter().flatten().map(Policy::of).collect();
    let mut walk = PathTrace { facts, policies, steps: Vec::new() };
    if walk.pod() && walk.name() {
        for port in walk.ports() {
            if let Some(from) = walk.port(&port) {
                walk.endpoints(&port, from);
            }
        }
    }
    walk.steps
}

struct PathTrace<'a> {
    facts: &'a PathInputs,
    policies: Vec<Policy>,
    steps: Vec<Step>,
}

impl<'a> PathTrace<'a> {
    fn passes(&mut self, stage: Stage, said: String) {
        self.record(stage, Outcome::Passes, said, String::new());
    }

    fn record(&mut self, stage: Stage, outcome: Outcome, said: String, next: String) {
        self.steps.push(Step { stage, outcome, said, next });
    }

    /// The name of the client's node.
    fn client_node(&self) -> &'a str {
        text(&self.facts.pod, &["spec", "nodeName"])
    }

    fn node(&self, name: &str) -> Option<&'a Value> {
        self.facts.nodes.iter().flatten().find(|node| object::name(node) == name)
    }

    /// The address that the client's node has in its own pod CIDR.
    fn client_node_address(&self, ipv6: bool) -> Option<IpAddr> {
        let parts = list_at(self.node(self.client_node())?, &["spec", "podCIDRs"]).iter();
        let mut parts = parts.filter_map(|part| part.as_str()?.parse::<Cidr>().ok());
        parts.find(|part| part.is_ipv6() == ipv6).map(Cidr::first)
    }

    /// Returns a Namespace. If it is not readable, returns a stub with only the name label, which every namespace has.
    fn namespace(&self, name: &str) -> Value {
        let read = self.facts.namespaces.iter().find(|it| object::name(it) == name).cloned();
        read.unwrap_or_else(
            || json!({"metadata": {"name": name, "labels": {"kubernetes.io/metadata.name": name}}}),
        )
    }
}

fn addresses(pod: &Value) -> impl Iterator<Item = IpAddr> {
    list_at(pod, &["status", "podIPs"]).iter().filter_map(|it| it["ip"].as_str()?.parse().ok())
}

fn has_terminated(pod: &Value) -> bool {
    matches!(text(pod, &["status", "phase"]), "Succeeded" | "Failed")
}

/// Formats the first few names and a count of the rest.
fn listed(names: &[impl AsRef<str>]) -> String {
    const NAMED_MAX: usize = 4;
    let first: Vec<&str> = names.iter().take(NAMED_MAX).map(AsRef::as_ref).collect();
    match names.len() - first.len() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

#[cfg(test)]
mod tests;
