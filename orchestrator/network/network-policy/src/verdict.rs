//! Whether one connection may be opened.

use std::net::IpAddr;

use serde_json::Value;

use crate::{Direction, Identity, Labels, Policy, Protocol, Rule, labels_of};

/// One end of a connection. Of a server behind a Service it is the endpoint that counts, with its own address and port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionEnd {
    address: IpAddr,
    /// With the labels of its namespace.
    pod: Option<(Identity, Labels)>,
    /// Whether policies can be for it, and not only name it.
    is_subject: bool,
}

impl ConnectionEnd {
    /// A Pod of this Namespace, at one of its addresses. One in its node's network is an address like any other.
    #[must_use]
    pub fn pod(pod: &Value, namespace: &Value, address: IpAddr) -> Self {
        if pod["spec"]["hostNetwork"] == true {
            return Self::address(address);
        }
        Self { address, pod: Some((Identity::of(pod), labels_of(namespace))), is_subject: true }
    }

    /// The node's own part that policies know as a pod of this Namespace: [`Identity::gateway`], [`Identity::names`].
    #[must_use]
    pub fn part_of_node(identity: Identity, namespace: &Value, address: IpAddr) -> Self {
        Self { address, pod: Some((identity, labels_of(namespace))), is_subject: false }
    }

    /// Somebody who is no pod. What a pod's own node sends it is not judged at all.
    #[must_use]
    pub fn address(address: IpAddr) -> Self {
        Self { address, pod: None, is_subject: false }
    }

    fn identity(&self) -> Option<&Identity> {
        self.pod.as_ref().map(|(identity, _)| identity)
    }
}

/// What the policies of one end say. They are named within that end's namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyDecision {
    /// None is for it.
    Open,
    /// This one allows the connection.
    Allowed(String),
    /// These isolate it, and none of them allows the connection.
    Denied(Vec<String>),
}

/// What the policies of both ends say.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// The client's.
    pub egress: PolicyDecision,
    /// The server's.
    pub ingress: PolicyDecision,
}

impl Verdict {
    /// Whether the connection is opened.
    #[must_use]
    pub fn passes(&self) -> bool {
        ![&self.egress, &self.ingress].iter().any(|it| matches!(it, PolicyDecision::Denied(_)))
    }
}

/// Whether a client may open a connection to a port of a server. It takes the policies of both their namespaces; others do no harm.
#[must_use]
pub fn judge(
    policies: &[Policy],
    client: &ConnectionEnd,
    server: &ConnectionEnd,
    protocol: Protocol,
    port: u16,
) -> Verdict {
    let ruling = |own: &ConnectionEnd, other: &ConnectionEnd, direction| {
        // Nothing keeps a pod from itself.
        let Some(pod) = own.identity().filter(|_| own.is_subject && own.address != other.address)
        else {
            return PolicyDecision::Open;
        };
        let peer = other.pod.as_ref().map(|(identity, labels)| (identity, labels));
        let allows = |rule: &Rule| {
            rule.has_peer(other.address, peer) && rule.has_port(protocol, port, server.identity())
        };
        let mut isolating = Vec::new();
        for policy in policies {
            match policy.rules_for(pod, direction) {
                Some(rules) if rules.iter().any(allows) => {
                    return PolicyDecision::Allowed(policy.name.clone());
                }
                Some(_) => isolating.push(policy.name.clone()),
                None => {}
            }
        }
        if isolating.is_empty() { PolicyDecision::Open } else { PolicyDecision::Denied(isolating) }
    };
    Verdict {
        egress: ruling(client, server, Direction::Egress),
        ingress: ruling(server, client, Direction::Ingress),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_verdict_names_the_policy_that_allows_or_all_that_isolate() {
        let pod = |app: &str, last: u8| {
            let pod = json!({"metadata": {"namespace": "shop", "labels": {"app": app}},
                "spec": {"containers": [{"ports": [{"name": "sql", "containerPort": 5432}]}]}});
            ConnectionEnd::pod(&pod, &json!({}), IpAddr::from([10, 244, 0, last]))
        };
        let policy = |name: &str, rules: Value| {
            let spec = json!({"policyTypes": ["Ingress"], "ingress": rules});
            Policy::of(&json!({"metadata": {"namespace": "shop", "name": name}, "spec": spec}))
        };
        let web = json!([{"from": [{"podSelector": {"matchLabels": {"app": "web"}}}], "ports": [{"port": "sql"}]}]);
        let policies = [policy("nobody", json!([])), policy("web", web)];
        let ask = |client: &ConnectionEnd, port| {
            judge(&policies, client, &pod("db", 2), Protocol::Tcp, port)
        };
        let allowed = Verdict {
            egress: PolicyDecision::Open,
            ingress: PolicyDecision::Allowed("web".into()),
        };
        assert_eq!(ask(&pod("web", 3), 5432), allowed);
        let denied = PolicyDecision::Denied(vec!["nobody".into(), "web".into()]);
        assert_eq!(ask(&pod("web", 3), 80).ingress, denied);
        assert_eq!(ask(&pod("job", 4), 5432).ingress, denied);
        assert!(ask(&pod("db", 2), 80).passes());
    }
}
