//! All that policies can ask of a pod.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::object::{self, list_at};
use podium_types::selector::{Operator, Requirement};
use podium_types::{LabelSelector, namespace};
use serde::{Deserialize, Serialize};
use serde_json::Value;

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
    /// By the API's word for it; where nothing is said, it is TCP.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        match name {
            "" | "TCP" => Some(Self::Tcp),
            "UDP" => Some(Self::Udp),
            "SCTP" => Some(Self::Sctp),
            _ => None,
        }
    }

    /// That of a port of a container or a policy.
    pub(crate) fn of(port: &Value) -> Option<Self> {
        Self::named(port["protocol"].as_str().unwrap_or_default())
    }
}

/// A port of a container that has a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NamedPort {
    /// Its name.
    pub name: String,
    /// Its protocol.
    pub protocol: Protocol,
    /// Its number.
    pub port: u16,
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Identity {
    /// The pod's namespace.
    pub namespace: String,
    /// Its labels, as far as their values are known.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: Labels,
    /// The keys of the rest. Whoever asks for such a value does not select the pod, whatever they ask.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub other_labels: BTreeSet<String>,
    /// The named ports of its containers and sidecars.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<NamedPort>,
}

impl Identity {
    /// That of a Pod.
    #[must_use]
    pub fn of(pod: &Value) -> Self {
        let first = list_at(pod, &["spec", "initContainers"]).iter();
        let sidecars = first.filter(|container| container["restartPolicy"] == "Always");
        let lasting = list_at(pod, &["spec", "containers"]).iter().chain(sidecars);
        let named = |port: &Value| {
            let name = port["name"].as_str().filter(|name| !name.is_empty())?.to_owned();
            let number = u16::try_from(port["containerPort"].as_u64()?).ok()?;
            Some(NamedPort { name, protocol: Protocol::of(port)?, port: number })
        };
        Self {
            namespace: object::namespace(pod).to_owned(),
            labels: labels_of(pod),
            other_labels: BTreeSet::new(),
            ports: lasting.flat_map(|it| list_at(it, &["ports"])).filter_map(named).collect(),
        }
    }

    /// Whom rules for ingress see in a node's gateway.
    #[must_use]
    pub fn gateway() -> Self {
        Self::of_the_system("app.kubernetes.io/name", "podium-gateway")
    }

    /// Whom rules for egress see at the cluster's DNS address: the pods that answer there in other clusters.
    #[must_use]
    pub fn names() -> Self {
        let port = |name: &str, protocol| NamedPort { name: name.to_owned(), protocol, port: 53 };
        let ports = vec![port("dns", Protocol::Udp), port("dns-tcp", Protocol::Tcp)];
        Self { ports, ..Self::of_the_system("k8s-app", "kube-dns") }
    }

    fn of_the_system(key: &str, value: &str) -> Self {
        let labels = Labels::from([(key.to_owned(), value.to_owned())]);
        Self { namespace: namespace::SYSTEM.to_owned(), labels, ..Self::default() }
    }

    /// The numbers of its ports of a name; several containers may have one.
    pub fn ports_named<'a>(
        &'a self,
        name: &'a str,
        protocol: Protocol,
    ) -> impl Iterator<Item = u16> + 'a {
        self.ports
            .iter()
            .filter(move |it| it.name == name && it.protocol == protocol)
            .map(|it| it.port)
    }

    /// Whether its labels are known to meet a selector.
    pub(crate) fn meets(&self, selector: &LabelSelector) -> bool {
        let known = |key: &str| self.labels.get(key).map(String::as_str);
        let is_open = |it: &Requirement| {
            self.other_labels.contains(&it.key) && it.operator != Operator::Exists
        };
        !selector.requirements().iter().any(is_open)
            && selector
                .matches_labels(|key| known(key).or(self.other_labels.contains(key).then_some("")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_whose_value_is_not_known_is_there_and_meets_nothing_else() {
        let pod = Identity { other_labels: ["tier".to_owned()].into(), ..Identity::default() };
        for (selector, meets) in [
            ("tier", true),
            ("!tier", false),
            ("tier=", false),
            ("tier!=web", false),
            ("zone!=a", true),
            ("!zone", true),
        ] {
            let parsed = LabelSelector::parse(selector).expect(selector);
            assert_eq!(pod.meets(&parsed), meets, "{selector}");
        }
    }
}
