//! A NetworkPolicy, read. What cannot be read in one allows nothing.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use podium_types::LabelSelector;
use podium_types::kinds::networking::network_policy::block;
use podium_types::object::{self, list_at};
use serde_json::Value;

use crate::{Identity, Labels, Protocol};

/// Which end of a connection a pod is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// Others open it to the pod.
    Ingress,
    /// The pod opens it.
    Egress,
}

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    pods: LabelSelector,
    ingress: Option<Vec<Rule>>,
    egress: Option<Vec<Rule>>,
}

/// Allows what has one of its peers at the other end, and goes to one of its ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// Without a list, anybody.
    pub peers: Option<Vec<Peer>>,
    /// Without a list, any port, and protocols that have none.
    pub ports: Option<Vec<Port>>,
}

/// Some who may be at the other end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Peer {
    /// By who they are.
    Pods(Selection),
    /// By their addresses, be they pods or not.
    Block(IpBlock),
}

/// Pods, by their labels and those of their namespaces.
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
    /// Its first and last address.
    pub whole: RangeInclusive<IpAddr>,
    /// What is left out of those.
    pub except: Vec<RangeInclusive<IpAddr>>,
}

/// Ports of a connection's server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Port {
    /// By number.
    Numbers(Protocol, RangeInclusive<u16>),
    /// By what the server calls it.
    Named(Protocol, String),
}

impl Policy {
    /// From the object, with its defaults.
    #[must_use]
    pub fn of(object: &Value) -> Self {
        let (spec, namespace) = (&object["spec"], object::namespace(object));
        let rules = |kind: &str, list: &str, peers: &str| {
            let rule = |rule: &Value| Rule {
                peers: some(rule, peers, |peer| Peer::of(peer, namespace)),
                ports: some(rule, "ports", Port::of),
            };
            let is_meant = list_at(spec, &["policyTypes"]).iter().any(|it| it == kind);
            is_meant.then(|| list_at(spec, &[list]).iter().map(rule).collect())
        };
        Self {
            namespace: namespace.to_owned(),
            name: object::name(object).to_owned(),
            pods: selector(&spec["podSelector"]).unwrap_or_else(LabelSelector::everything),
            ingress: rules("Ingress", "ingress", "from"),
            egress: rules("Egress", "egress", "to"),
        }
    }

    /// What it allows a pod, if it isolates the pod in this direction.
    #[must_use]
    pub fn rules_for(&self, pod: &Identity, direction: Direction) -> Option<&[Rule]> {
        let rules = match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        };
        rules.filter(|_| pod.namespace == self.namespace && pod.meets(&self.pods))
    }
}

/// What can be read of a list that is not empty.
fn some<T>(rule: &Value, field: &str, read: impl Fn(&Value) -> Option<T>) -> Option<Vec<T>> {
    let list = list_at(rule, &[field]);
    (!list.is_empty()).then(|| list.iter().filter_map(read).collect())
}

/// One that is left out selects everything.
fn selector(object: &Value) -> Option<LabelSelector> {
    match object {
        Value::Null => Some(LabelSelector::everything()),
        _ => LabelSelector::from_object(object).ok(),
    }
}

impl Rule {
    /// Whether the other end may be at this address. If it is a pod: with this identity, and these labels of its namespace.
    #[must_use]
    pub fn has_peer(&self, address: IpAddr, pod: Option<(&Identity, &Labels)>) -> bool {
        let is = |peer: &Peer| match peer {
            Peer::Pods(selection) => pod.is_some_and(|(pod, labels)| selection.has(pod, labels)),
            Peer::Block(block) => block.has(address),
        };
        self.peers.as_ref().is_none_or(|peers| peers.iter().any(is))
    }

    /// Whether a connection may go to this port of a server, which has an identity if it is a pod.
    #[must_use]
    pub fn has_port(&self, protocol: Protocol, number: u16, server: Option<&Identity>) -> bool {
        let is = |port: &Port| match port {
            Port::Numbers(of, numbers) => *of == protocol && numbers.contains(&number),
            Port::Named(of, name) => {
                *of == protocol
                    && server
                        .is_some_and(|it| it.ports_named(name, protocol).any(|it| it == number))
            }
        };
        self.ports.as_ref().is_none_or(|ports| ports.iter().any(is))
    }
}

impl Peer {
    fn of(peer: &Value, namespace: &str) -> Option<Self> {
        if let Some(cidr) = peer["ipBlock"]["cidr"].as_str() {
            let except = list_at(peer, &["ipBlock", "except"]).iter();
            let except = except.map(|it| block(it.as_str()?)).collect::<Option<_>>()?;
            return Some(Self::Block(IpBlock { whole: block(cidr)?, except }));
        }
        let namespaces = match &peer["namespaceSelector"] {
            Value::Null if peer["podSelector"].is_null() => return None,
            Value::Null => Namespaces::Named(namespace.to_owned()),
            labelled => Namespaces::Labelled(selector(labelled)?),
        };
        Some(Self::Pods(Selection { namespaces, pods: selector(&peer["podSelector"])? }))
    }
}

impl Selection {
    /// Whether it has a pod whose namespace has these labels.
    #[must_use]
    pub fn has(&self, pod: &Identity, namespace: &Labels) -> bool {
        let is_within = match &self.namespaces {
            Namespaces::Named(name) => *name == pod.namespace,
            Namespaces::Labelled(selector) => {
                selector.matches_labels(|key| namespace.get(key).map(String::as_str))
            }
        };
        is_within && pod.meets(&self.pods)
    }
}

impl IpBlock {
    /// Whether it has an address.
    #[must_use]
    pub fn has(&self, address: IpAddr) -> bool {
        self.whole.contains(&address) && !self.except.iter().any(|it| it.contains(&address))
    }
}

impl Port {
    fn of(port: &Value) -> Option<Self> {
        let protocol = Protocol::of(port)?;
        let number = |value: &Value| u16::try_from(value.as_u64()?).ok();
        Some(match (&port["port"], &port["endPort"]) {
            (Value::Null, _) => Self::Numbers(protocol, 0..=u16::MAX),
            (Value::String(name), _) => Self::Named(protocol, name.clone()),
            (only, Value::Null) => Self::Numbers(protocol, number(only)?..=number(only)?),
            (first, last) => Self::Numbers(protocol, number(first)?..=number(last)?),
        })
    }
}
