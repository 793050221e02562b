//! The way of a pod's connection to a Service, and where it ends.
//!
//! ```text
//!  pod ─► name ─► port ─► endpoints ─► egress ─► ingress ─► node
//!                 └──────────────── for each port ─────────────┘
//! ```
//!
//! No packet is sent. The walk asks what nodes ask when they program their kernels: [`podium_types::backends`] which endpoints, and
//! [`podium_network_policy::judge`] whether. Whether a container listens, it cannot know.

mod endpoints;
mod start;

use std::net::IpAddr;

use podium_network_policy::Policy;
use podium_types::cidr::Cidr;
use podium_types::object::{self, list_at};
use serde::Serialize;
use serde_json::{Value, json};

use crate::summary::text;

/// The objects that a walk rests on. What the asker may not read is left out, and the walk says what it could not look at.
#[derive(Debug, Clone, Default)]
pub struct PathInputs {
    /// The client.
    pub pod: Value,
    /// Where it connects to.
    pub service: Value,
    /// One of its ports, by name or number; else all.
    pub port: Option<String>,
    /// Its EndpointSlices.
    pub slices: Vec<Value>,
    /// The pods of its namespace.
    pub pods: Vec<Value>,
    /// The namespaces of both, and `kube-system`.
    pub namespaces: Vec<Value>,
    /// The NetworkPolicies of both their namespaces.
    pub policies: Option<Vec<Value>>,
    /// All nodes.
    pub nodes: Option<Vec<Value>>,
    /// The cluster's DNS address.
    pub names: Option<IpAddr>,
}

/// What a connection passes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Stage {
    /// The client itself.
    Pod,
    /// The Service's name is looked up.
    Name,
    /// The Service's address and port.
    Port,
    /// Its node chooses among the endpoints.
    Endpoints,
    /// The policies of the client.
    Egress,
    /// The policies of the endpoints.
    Ingress,
    /// The way between the nodes.
    Node,
}

/// What becomes of connections there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Outcome {
    /// All that came so far go on.
    Passes,
    /// It cannot be told.
    Unknown,
    /// Some end here, or may.
    Partly,
    /// All end here.
    Ends,
}

/// One thing that is said of a stage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Step {
    /// Of which.
    pub stage: Stage,
    /// What becomes of connections.
    pub outcome: Outcome,
    /// In a sentence.
    pub said: String,
    /// What to do; empty if nothing.
    pub next: String,
}

impl Step {
    /// Whether connections are lost here.
    #[must_use]
    pub fn is_wrong(&self) -> bool {
        matches!(self.outcome, Outcome::Partly | Outcome::Ends)
    }
}

/// The steps in a connection's order. After a name that is not found it goes on as a client would that knows the address.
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
        self.say(stage, Outcome::Passes, said, String::new());
    }

    fn say(&mut self, stage: Stage, outcome: Outcome, said: String, next: String) {
        self.steps.push(Step { stage, outcome, said, next });
    }

    /// The name of the client's node.
    fn home(&self) -> &'a str {
        text(&self.facts.pod, &["spec", "nodeName"])
    }

    fn node(&self, name: &str) -> Option<&'a Value> {
        self.facts.nodes.iter().flatten().find(|node| object::name(node) == name)
    }

    /// The address that the client's node has among its pods.
    fn home_address(&self, ipv6: bool) -> Option<IpAddr> {
        let parts = list_at(self.node(self.home())?, &["spec", "podCIDRs"]).iter();
        let mut parts = parts.filter_map(|part| part.as_str()?.parse::<Cidr>().ok());
        parts.find(|part| part.is_ipv6() == ipv6).map(Cidr::first)
    }

    /// Of one that may not be read, only the label is known that every namespace has.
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

fn has_ended(pod: &Value) -> bool {
    matches!(text(pod, &["status", "phase"]), "Succeeded" | "Failed")
}

/// The first few, and how many more.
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
