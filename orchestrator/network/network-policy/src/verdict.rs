//! NetworkPolicy verdict for a single connection.

use std::net::{IpAddr, Ipv4Addr};

use serde_json::Value;

use crate::{Direction, GatewayPort, Identity, Labels, Policy, Protocol, Rule, labels_of};

/// One end of a connection. For a Service, use the endpoint's own address and port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionEnd {
    address: IpAddr,
    /// The pod's identity and its namespace's labels.
    pod: Option<(Identity, Labels)>,
    /// True if policies can select and isolate this end of the connection. If false, they can only match it as a peer.
    is_subject: bool,
    /// The cluster DNS address, if this end is that server.
    dns_address: Option<IpAddr>,
    gateway: Option<GatewayEnd>,
}

/// The gateway as a server, at a node's address in the pod network.
#[derive(Clone, Debug, PartialEq, Eq)]
struct GatewayEnd {
    port: GatewayPort,
    system_labels: Labels,
    machines: Vec<IpAddr>,
}

impl ConnectionEnd {
    /// Creates a connection end for a Pod in this Namespace, at one of its addresses. A hostNetwork pod is treated as a
    /// plain address.
    #[must_use]
    pub fn pod(pod: &Value, namespace: &Value, address: IpAddr) -> Self {
        if pod["spec"]["hostNetwork"] == true {
            return Self::address(address);
        }
        let pod = Some((Identity::from_pod(pod), labels_of(namespace)));
        Self { pod, is_subject: true, ..Self::address(address) }
    }

    /// A node component that policies treat as a pod in this Namespace: [`Identity::gateway`] or [`Identity::names`].
    #[must_use]
    pub fn part_of_node(identity: Identity, namespace: &Value, address: IpAddr) -> Self {
        Self { pod: Some((identity, labels_of(namespace))), ..Self::address(address) }
    }

    /// The cluster DNS server that answers the pod `client` at `dns_address`. Policies see it at the last address of
    /// its node's /24.
    #[must_use]
    pub fn dns(namespace: &Value, dns_address: IpAddr, client: Ipv4Addr) -> Self {
        let address = Ipv4Addr::from_bits(client.to_bits() | 0xff).into();
        Self {
            dns_address: Some(dns_address),
            ..Self::part_of_node(Identity::names(), namespace, address)
        }
    }

    /// An address that is not a pod. Traffic to a pod from its own node is never subject to policy.
    #[must_use]
    pub fn address(address: IpAddr) -> Self {
        Self { address, pod: None, is_subject: false, dns_address: None, gateway: None }
    }

    /// An endpoint of a Gateway or class with its own address. `namespace` is `kube-system`.
    #[must_use]
    pub fn gateway(
        namespace: &Value,
        address: IpAddr,
        port: GatewayPort,
        machines: Vec<IpAddr>,
    ) -> Self {
        let gateway = Some(GatewayEnd { port, system_labels: labels_of(namespace), machines });
        Self { gateway, ..Self::address(address) }
    }

    fn identity(&self) -> Option<&Identity> {
        self.pod.as_ref().map(|(identity, _)| identity)
    }

    fn is_peer_of(&self, rule: &Rule) -> bool {
        if self
            .gateway
            .as_ref()
            .is_some_and(|gateway| rule.excludes_nodes(self.address, &gateway.machines))
        {
            return false;
        }
        let pod = self.pod.as_ref().map(|(identity, labels)| (identity, labels));
        rule.has_peer(self.address, pod)
            || self.dns_address.is_some_and(|service| rule.has_dns_address(service, self.address))
    }
}

/// The decision for one end of a connection. Policy names refer to that end's namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyDecision {
    /// No policy selects this end.
    Open,
    /// The named policy allows the connection.
    Allowed(String),
    /// The named policies isolate the pod, and none allows the connection.
    Denied(Vec<String>),
}

/// The decisions for both ends of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// The decision of the client's policies.
    pub egress: PolicyDecision,
    /// The decision of the server's policies.
    pub ingress: PolicyDecision,
}

impl Verdict {
    /// Returns whether the connection is allowed.
    #[must_use]
    pub fn passes(&self) -> bool {
        ![&self.egress, &self.ingress]
            .iter()
            .any(|decision| matches!(decision, PolicyDecision::Denied(_)))
    }
}

/// Evaluates a connection from a client to a server port. `policies` must include those of both namespaces; others are
/// ignored.
#[must_use]
pub fn evaluate(
    policies: &[Policy],
    client: &ConnectionEnd,
    server: &ConnectionEnd,
    protocol: Protocol,
    port: u16,
) -> Verdict {
    let matches_port = |rule: &Rule| rule.has_port(protocol, port, server.identity());
    Verdict {
        egress: decide(policies, client, server, Direction::Egress, matches_port),
        ingress: decide(policies, server, client, Direction::Ingress, matches_port),
    }
}

/// Evaluates the policies that select the pod at the end `own` of a connection, for its traffic with `other`. The
/// result is open if none isolates the pod, allowed with the first policy that permits it, or denied with all that
/// isolate it.
fn decide(
    policies: &[Policy],
    own: &ConnectionEnd,
    other: &ConnectionEnd,
    direction: Direction,
    matches_port: impl Fn(&Rule) -> bool,
) -> PolicyDecision {
    // A pod can always reach itself.
    if !own.is_subject || own.address == other.address {
        return PolicyDecision::Open;
    }
    let Some(pod) = own.identity() else { return PolicyDecision::Open };
    if direction == Direction::Egress
        && let Some(server) = other.identity().filter(|_| other.is_subject)
        && let Some(barrier) = policies.iter().find(|policy| {
            policy.namespace == pod.namespace
                && policy.denied_namespace() == Some(&server.namespace)
        })
    {
        return PolicyDecision::Denied(vec![barrier.name.clone()]);
    }
    let mut isolating = Vec::new();
    for policy in policies {
        let Some(rules) = policy.rules_for(pod, direction) else { continue };
        let allows_gateway = |rule: &Rule| {
            other
                .gateway
                .as_ref()
                .is_some_and(|gateway| rule.allows_gateway(&gateway.port, &gateway.system_labels))
        };
        if rules
            .iter()
            .any(|rule| (other.is_peer_of(rule) && matches_port(rule)) || allows_gateway(rule))
        {
            return PolicyDecision::Allowed(policy.name.clone());
        }
        isolating.push(policy.name.clone());
    }
    if isolating.is_empty() { PolicyDecision::Open } else { PolicyDecision::Denied(isolating) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn verdict_names_allowing_policy_or_all_isolating_policies() {
        let pod = |app: &str, last: u8| {
            let pod = json!({"metadata": {"namespace": "shop", "labels": {"app": app}},
                "spec": {"containers": [{"ports": [{"name": "sql", "containerPort": 5432}]}]}});
            ConnectionEnd::pod(&pod, &json!({}), IpAddr::from([10, 244, 0, last]))
        };
        let policy = |name: &str, rules: Value| {
            let spec = json!({"policyTypes": ["Ingress"], "ingress": rules});
            Policy::parse(&json!({"metadata": {"namespace": "shop", "name": name}, "spec": spec}))
        };
        let web = json!([{"from": [{"podSelector": {"matchLabels": {"app": "web"}}}], "ports": [{"port": "sql"}]}]);
        let policies = [policy("nobody", json!([])), policy("web", web)];
        let ask = |client: &ConnectionEnd, port| {
            evaluate(&policies, client, &pod("db", 2), Protocol::Tcp, port)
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
