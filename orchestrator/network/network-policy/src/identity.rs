//! Pod identity: the namespace, labels and named ports that a NetworkPolicy can match.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::object::{self, list_at};
use podium_types::selector::{Operator, Requirement};
use podium_types::{LabelSelector, namespace};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// No label has this key; see [`Identity::other_labels`].
pub(crate) const ANY_KEY: &str = "*";

/// The labels of a pod or a namespace.
pub type Labels = BTreeMap<String, String>;

/// The labels of any object.
#[must_use]
pub fn labels_of(object: &Value) -> Labels {
    object::labels(object).map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// The protocols that have ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
#[allow(missing_docs, reason = "each is the protocol of that name")]
pub enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    /// Parses an API protocol name. An empty name means TCP.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        match name {
            "" | "TCP" => Some(Self::Tcp),
            "UDP" => Some(Self::Udp),
            "SCTP" => Some(Self::Sctp),
            _ => None,
        }
    }

    /// Returns the protocol of a container port or policy port.
    pub(crate) fn from_port(port: &Value) -> Option<Self> {
        Self::named(port["protocol"].as_str().unwrap_or_default())
    }
}

/// A named container port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NamedPort {
    pub name: String,
    pub protocol: Protocol,
    pub port: u16,
}

/// The pod attributes that a NetworkPolicy can match.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Identity {
    /// The pod's namespace.
    pub namespace: String,
    /// The labels whose values are known.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: Labels,
    /// The keys of labels whose values are unknown. A selector that depends on such a value never matches. The key `*`
    /// stands for a list that is too long, so no key is known to be absent.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub other_labels: BTreeSet<String>,
    /// The named ports of the pod's containers and sidecars.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<NamedPort>,
}

impl Identity {
    /// Extracts the identity of a Pod.
    #[must_use]
    pub fn from_pod(pod: &Value) -> Self {
        let init_containers = list_at(pod, &["spec", "initContainers"]).iter();
        let sidecars = init_containers.filter(|container| container["restartPolicy"] == "Always");
        let containers = list_at(pod, &["spec", "containers"]).iter().chain(sidecars);
        let parse_named_port = |port: &Value| {
            let name = port["name"].as_str().filter(|name| !name.is_empty())?.to_owned();
            let number = u16::try_from(port["containerPort"].as_u64()?).ok()?;
            Some(NamedPort { name, protocol: Protocol::from_port(port)?, port: number })
        };
        Self {
            namespace: object::namespace(pod).to_owned(),
            labels: labels_of(pod),
            other_labels: BTreeSet::new(),
            ports: containers
                .flat_map(|container| list_at(container, &["ports"]))
                .filter_map(parse_named_port)
                .collect(),
        }
    }

    /// The pod identity (namespace and labels) that NetworkPolicy ingress rules match for traffic from a node's gateway
    /// proxy.
    #[must_use]
    pub fn gateway() -> Self {
        Self::system_pod("app.kubernetes.io/name", "podium-gateway")
    }

    /// The pod identity that NetworkPolicy rules match for traffic to and from cluster DNS. It equals that of the
    /// kube-dns (CoreDNS) pods in a standard cluster.
    #[must_use]
    pub fn names() -> Self {
        let port = |name: &str, protocol| NamedPort { name: name.to_owned(), protocol, port: 53 };
        let ports = vec![port("dns", Protocol::Udp), port("dns-tcp", Protocol::Tcp)];
        Self { ports, ..Self::system_pod("k8s-app", "kube-dns") }
    }

    fn system_pod(key: &str, value: &str) -> Self {
        let labels = Labels::from([(key.to_owned(), value.to_owned())]);
        Self { namespace: namespace::SYSTEM.to_owned(), labels, ..Self::default() }
    }

    /// Returns the port numbers with this name. Several containers may use the same name.
    pub fn ports_named<'a>(
        &'a self,
        name: &'a str,
        protocol: Protocol,
    ) -> impl Iterator<Item = u16> + 'a {
        self.ports
            .iter()
            .filter(move |port| port.name == name && port.protocol == protocol)
            .map(|port| port.port)
    }

    /// Returns whether the pod's labels are known to match a selector.
    pub(crate) fn matches_selector(&self, selector: &LabelSelector) -> bool {
        let known = |key: &str| self.labels.get(key).map(String::as_str);
        let may_have_any = self.other_labels.contains(ANY_KEY);
        let is_undecidable = |Requirement { key, operator, .. }: &Requirement| {
            let has_unknown_value =
                self.other_labels.contains(key) && *operator != Operator::Exists;
            has_unknown_value || (may_have_any && known(key).is_none())
        };
        !selector.requirements().iter().any(is_undecidable)
            && selector
                .matches_labels(|key| known(key).or(self.other_labels.contains(key).then_some("")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_with_unknown_value_matches_only_the_exists_operator() {
        let pod = Identity { other_labels: ["tier".to_owned()].into(), ..Identity::default() };
        for (selector, matches_selector) in [
            ("tier", true),
            ("!tier", false),
            ("tier=", false),
            ("tier!=web", false),
            ("zone!=a", true),
            ("!zone", true),
        ] {
            let parsed = LabelSelector::parse(selector).expect(selector);
            assert_eq!(pod.matches_selector(&parsed), matches_selector, "{selector}");
        }
    }
}
