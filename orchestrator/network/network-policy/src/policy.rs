//! NetworkPolicy parsing and matching. A part that cannot be parsed allows nothing.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use podium_types::LabelSelector;
use podium_types::kinds::networking::network_policy::{DENY_NAMESPACE, block};
use podium_types::object::{self, list_at};
use podium_types::selector::Operator;
use serde_json::Value;

use crate::allow_list::Omission;
use crate::{Identity, Labels, Protocol};

/// The direction of a connection, relative to a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// Connections to the pod.
    Ingress,
    /// Connections from the pod.
    Egress,
}

/// A parsed NetworkPolicy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    pub namespace: String,
    pub name: String,
    pods: LabelSelector,
    ingress: Option<Vec<Rule>>,
    egress: Option<Vec<Rule>>,
    /// The value of [`DENY_NAMESPACE`]. Such a policy has no rules.
    denied_namespace: Option<String>,
}

/// An ingress or egress rule. Allows connections that match one of its peers and one of its ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The peers that the rule allows. `None` matches every peer.
    pub peers: Option<Vec<Peer>>,
    /// The ports that the rule allows. `None` matches every port, and protocols without ports.
    pub ports: Option<Vec<Port>>,
}

/// A NetworkPolicyPeer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Peer {
    /// Pods, selected by identity.
    Pods(Selection),
    /// An address range, which may include pods.
    Block(IpBlock),
}

/// A pod selector combined with a namespace selector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection {
    namespaces: Namespaces,
    pods: LabelSelector,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Namespaces {
    Named(String),
    Labelled(LabelSelector),
}

/// An `ipBlock`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IpBlock {
    /// The block's full address range.
    pub range: RangeInclusive<IpAddr>,
    /// The excluded ranges.
    pub except: Vec<RangeInclusive<IpAddr>>,
}

/// Destination ports of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Port {
    /// A range of port numbers.
    Numbers(Protocol, RangeInclusive<u16>),
    /// A named port of the destination pod.
    Named(Protocol, String),
}

impl Policy {
    /// Parses a NetworkPolicy whose defaults have been applied.
    #[must_use]
    pub fn parse(object: &Value) -> Self {
        let spec = &object["spec"];
        let namespace = object::namespace(object);
        let denied_namespace = object::annotation(object, DENY_NAMESPACE).map(str::to_owned);
        let has_rules = denied_namespace.is_none();
        Self {
            namespace: namespace.to_owned(),
            name: object::name(object).to_owned(),
            // The API server rejects an invalid selector. Selecting every pod would keep the policy's isolation.
            pods: parse_selector(&spec["podSelector"]).unwrap_or_else(LabelSelector::everything),
            ingress: parse_rules(spec, namespace, Direction::Ingress).filter(|_| has_rules),
            egress: parse_rules(spec, namespace, Direction::Egress).filter(|_| has_rules),
            denied_namespace,
        }
    }

    /// Returns the namespace to whose pods those of the policy's namespace may not connect.
    #[must_use]
    pub fn denied_namespace(&self) -> Option<&str> {
        self.denied_namespace.as_deref().filter(|denied| *denied != self.namespace)
    }

    /// Returns the pods with which this policy denies the connections of `namespace`. Both ends enforce that, because
    /// each node learns of the other's new pods with a delay.
    #[must_use]
    pub fn find_denied_peers(&self, namespace: &str, direction: Direction) -> Option<Selection> {
        let (own, peer) = match direction {
            Direction::Egress => (&*self.namespace, self.denied_namespace()?),
            Direction::Ingress => (self.denied_namespace()?, &*self.namespace),
        };
        (own == namespace).then(|| Selection {
            namespaces: Namespaces::Named(peer.to_owned()),
            pods: LabelSelector::everything(),
        })
    }

    /// Returns the rules for a pod, if this policy isolates the pod in this direction.
    #[must_use]
    pub fn rules_for(&self, pod: &Identity, direction: Direction) -> Option<&[Rule]> {
        let rules = match direction {
            Direction::Ingress => self.ingress.as_deref()?,
            Direction::Egress => self.egress.as_deref()?,
        };
        (pod.namespace == self.namespace && pod.matches_selector(&self.pods)).then_some(rules)
    }

    /// Returns a pod that has just the labels that the policy's `podSelector` requires.
    #[must_use]
    pub fn example_pod(&self) -> Identity {
        let labels = self.pods.requirements().iter().filter_map(|requirement| {
            let value = match &requirement.operator {
                Operator::In(values) => values.first()?.clone(),
                Operator::Exists => String::new(),
                _ => return None,
            };
            Some((requirement.key.clone(), value))
        });
        Identity {
            namespace: self.namespace.clone(),
            labels: labels.collect(),
            ..Identity::default()
        }
    }

    /// Removes the rules that a node does not fully apply.
    pub fn omit(&mut self, omission: &Omission) {
        let rules = match omission.direction {
            Direction::Ingress => &mut self.ingress,
            Direction::Egress => &mut self.egress,
        };
        if let Some(rules) = rules {
            rules.truncate(omission.applied_rules);
        }
    }
}

/// Returns `None` if the policy does not isolate pods in this direction.
fn parse_rules(spec: &Value, namespace: &str, direction: Direction) -> Option<Vec<Rule>> {
    let (policy_type, rules_field, peers_field) = match direction {
        Direction::Ingress => ("Ingress", "ingress", "from"),
        Direction::Egress => ("Egress", "egress", "to"),
    };
    if !list_at(spec, &["policyTypes"]).iter().any(|listed| listed == policy_type) {
        return None;
    }
    let parse_rule = |rule: &Value| Rule {
        peers: parse_list(rule, peers_field, |peer| Peer::parse(peer, namespace)),
        ports: parse_list(rule, "ports", Port::parse),
    };
    Some(list_at(spec, &[rules_field]).iter().map(parse_rule).collect())
}

/// Returns the valid entries of a list field, or `None` if the list is empty.
fn parse_list<T>(rule: &Value, field: &str, read: impl Fn(&Value) -> Option<T>) -> Option<Vec<T>> {
    let list = list_at(rule, &[field]);
    (!list.is_empty()).then(|| list.iter().filter_map(read).collect())
}

/// Parses a label selector. An absent selector matches everything.
fn parse_selector(object: &Value) -> Option<LabelSelector> {
    match object {
        Value::Null => Some(LabelSelector::everything()),
        _ => LabelSelector::from_object(object).ok(),
    }
}

impl Rule {
    /// Returns whether the rule matches the peer at this address. For a pod, pass its identity and its namespace's
    /// labels.
    #[must_use]
    pub fn has_peer(&self, address: IpAddr, pod: Option<(&Identity, &Labels)>) -> bool {
        let matches = |peer: &Peer| match peer {
            Peer::Pods(selection) => pod.is_some_and(|(pod, labels)| selection.has(pod, labels)),
            Peer::Block(block) => block.has(address),
        };
        self.peers.as_ref().is_none_or(|peers| peers.iter().any(matches))
    }

    /// Returns whether an `ipBlock` names the cluster DNS address `service`. A block that also spans the server's
    /// address in the pod network does not, because its exceptions apply to that address, as they would to a CoreDNS
    /// pod.
    #[must_use]
    pub fn has_dns_address(&self, service: IpAddr, pod: IpAddr) -> bool {
        let is_dns_block = |peer: &Peer| match peer {
            Peer::Block(block) => block.has(service) && !block.range.contains(&pod),
            Peer::Pods(_) => false,
        };
        self.peers.iter().flatten().any(is_dns_block)
    }

    /// Returns whether the rule matches this destination port. `server` is the destination's identity if it is a pod.
    #[must_use]
    pub fn has_port(&self, protocol: Protocol, number: u16, server: Option<&Identity>) -> bool {
        let matches = |port: &Port| match port {
            Port::Numbers(port_protocol, numbers) => {
                *port_protocol == protocol && numbers.contains(&number)
            }
            Port::Named(port_protocol, name) => {
                *port_protocol == protocol
                    && server.is_some_and(|server| {
                        server.ports_named(name, protocol).any(|named| named == number)
                    })
            }
        };
        self.ports.as_ref().is_none_or(|ports| ports.iter().any(matches))
    }
}

impl Peer {
    fn parse(peer: &Value, namespace: &str) -> Option<Self> {
        if let Some(cidr) = peer["ipBlock"]["cidr"].as_str() {
            let except = list_at(peer, &["ipBlock", "except"]).iter();
            let except = except.map(|cidr| block(cidr.as_str()?)).collect::<Option<_>>()?;
            return Some(Self::Block(IpBlock { range: block(cidr)?, except }));
        }
        let namespaces = match &peer["namespaceSelector"] {
            Value::Null if peer["podSelector"].is_null() => return None,
            Value::Null => Namespaces::Named(namespace.to_owned()),
            labelled => Namespaces::Labelled(parse_selector(labelled)?),
        };
        Some(Self::Pods(Selection { namespaces, pods: parse_selector(&peer["podSelector"])? }))
    }
}

impl Selection {
    /// Returns whether a pod is selected, given its namespace's labels.
    #[must_use]
    pub fn has(&self, pod: &Identity, namespace: &Labels) -> bool {
        let is_within = match &self.namespaces {
            Namespaces::Named(name) => *name == pod.namespace,
            Namespaces::Labelled(selector) => {
                selector.matches_labels(|key| namespace.get(key).map(String::as_str))
            }
        };
        is_within && pod.matches_selector(&self.pods)
    }
}

impl IpBlock {
    /// Returns whether the address is in the block and not excluded.
    #[must_use]
    pub fn has(&self, address: IpAddr) -> bool {
        self.range.contains(&address) && !self.except.iter().any(|range| range.contains(&address))
    }
}

impl Port {
    fn parse(port: &Value) -> Option<Self> {
        let protocol = Protocol::from_port(port)?;
        let number = |value: &Value| u16::try_from(value.as_u64()?).ok();
        Some(match (&port["port"], &port["endPort"]) {
            (Value::Null, _) => Self::Numbers(protocol, 0..=u16::MAX),
            (Value::String(name), _) => Self::Named(protocol, name.clone()),
            (only, Value::Null) => Self::Numbers(protocol, number(only)?..=number(only)?),
            (first, last) => Self::Numbers(protocol, number(first)?..=number(last)?),
        })
    }
}
