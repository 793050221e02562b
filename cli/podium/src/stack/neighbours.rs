//! Checks of a stack against objects that are not its own. Those that need other namespaces are made only for users who may list them.

use std::collections::BTreeSet;

use anyhow::bail;
use podium_compose::{ExternalNetwork, PublishedPort, Stack};
use podium_types::k8s::api::networking::v1::{NetworkPolicyPeer, NetworkPolicySpec};
use serde::Deserialize;

use super::namespace::{Namespace, POLICY, if_permitted, list_kinds};
use super::objects::{CLAIM, Object};
use super::project::warn;
use crate::cluster::objects::Metadata;
use crate::connect::api::decode;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Policy {
    metadata: Metadata,
    spec: NetworkPolicySpec,
}

/// Refuses a port of the machines that another stack or the gateway has.
pub(super) fn check_ports(
    namespace: &Namespace<'_>,
    ports: &[PublishedPort],
) -> anyhow::Result<()> {
    let ports: Vec<&PublishedPort> =
        ports.iter().filter(|port| port.is_host_port || port.needs_load_balancer()).collect();
    if ports.is_empty() {
        return Ok(());
    }
    let own: Vec<Object> = namespace.list_labelled(&["Service", "Pod"])?;
    let others: Vec<Object> =
        [namespace.list_in_other_stacks("Service")?, namespace.list_in_other_stacks("Pod")?]
            .concat();
    for port in ports {
        if own.iter().any(|object| has_port(object, port)) {
            continue;
        }
        let location = &port.location;
        let number = port.published.unwrap_or_default();
        // The scheduler keeps two host ports apart.
        let mut rivals =
            others.iter().filter(|object| !(port.is_host_port && object.kind == "Pod"));
        if let Some(rival) = rivals.find(|object| has_port(object, port)) {
            bail!(
                "{location}: stack {} has port {number}; publish another one",
                rival.metadata.stack()
            );
        }
        if port.protocol == "TCP" && [80, 443].contains(&number) {
            let routes: Option<Vec<Object>> =
                if_permitted(list_kinds(namespace.api, &["Ingress", "Gateway"], None, ""))?;
            if let Some(route) = routes.unwrap_or_default().first() {
                bail!(
                    "{location}: port {number} of the machines serves {} in namespace {}; publish another port, and add an Ingress for it",
                    route.describe(),
                    route.metadata.namespace
                );
            }
        }
    }
    Ok(())
}

/// Whether a stack's Service or pod has taken this port on the machines.
fn has_port(object: &Object, port: &PublishedPort) -> bool {
    let number = port.published.unwrap_or_default();
    if let Some(pod) = object.as_pod() {
        let mut entries = pod.container().ports.iter();
        return entries
            .any(|entry| entry.host_port == Some(number) && entry.protocol == port.protocol);
    }
    object.as_service().is_some_and(|service| {
        let mut entries = service.spec.ports.iter();
        service.address_pool().starts_with("stack-")
            && entries.any(|entry| entry.port == number && entry.protocol == port.protocol)
    })
}

/// Refuses an external network on which another stack admits only its own pods.
pub(super) fn check_external_networks(
    namespace: &Namespace<'_>,
    networks: &[ExternalNetwork],
) -> anyhow::Result<()> {
    if networks.is_empty() {
        return Ok(());
    }
    let policies = namespace.list_in_other_stacks(POLICY)?;
    for network in networks {
        if let Some(stack) = find_closed_stack(&policies, &network.label) {
            bail!(
                "{}: stack {stack} has this network, but admits only its own services; declare it with `external: true` and this `name` \
                 there too, and deploy that stack first",
                network.location
            );
        }
    }
    Ok(())
}

/// Returns a stack that uses a network, and never as an external one. The policies of its old revisions may still exist.
fn find_closed_stack<'a>(policies: &'a [Policy], network_label: &str) -> Option<&'a str> {
    let mut closed = BTreeSet::new();
    let mut open = BTreeSet::new();
    for policy in policies {
        let first_rule = policy.spec.ingress.iter().flatten().take(1);
        let peers = first_rule.flat_map(|rule| rule.from.iter().flatten());
        for peer in peers.filter(|peer| selects_network(peer, network_label)) {
            let stacks = if peer.namespace_selector.is_none() { &mut closed } else { &mut open };
            stacks.insert(policy.metadata.stack());
        }
    }
    closed.difference(&open).next().copied()
}

fn selects_network(peer: &NetworkPolicyPeer, network_label: &str) -> bool {
    let labels = peer.pod_selector.as_ref().and_then(|selector| selector.match_labels.as_ref());
    labels.and_then(|labels| labels.get(network_label)).is_some_and(|value| value == "true")
}

/// NetworkPolicies add up, so another one can open what the stack's networks close.
pub(super) fn warn_of_other_policies(
    live: &[Object],
    stack: &Stack,
    name: &str,
) -> anyhow::Result<()> {
    if stack.workloads.len() < 2 {
        return Ok(());
    }
    for object in live.iter().filter(|object| object.kind == POLICY) {
        let policy: Policy = decode(&object.json)?;
        if !policy.metadata.belongs_to(name) && policy.spec.ingress.is_some() {
            warn(&format!(
                "{} also applies, and may connect services that share no network",
                object.describe()
            ));
        }
    }
    Ok(())
}

/// Warns if a new stack looks like a removed one under a new name, because its volumes start empty.
pub(super) fn warn_of_renamed_stack(
    namespace: &Namespace<'_>,
    live: &[Object],
    stack: &Stack,
) -> anyhow::Result<()> {
    let new_claims = stack.objects.iter().filter(|object| object.kind() == CLAIM);
    let new_claims: Vec<Object> = new_claims.map(Object::from_desired).collect::<Result<_, _>>()?;
    if new_claims.is_empty() || live.iter().any(|object| object.kind == CLAIM) {
        return Ok(());
    }
    let other_claims: Vec<Object> = namespace.list_in_other_stacks(CLAIM)?;
    let mut stacks: BTreeSet<&str> =
        other_claims.iter().map(|claim| claim.metadata.stack()).collect();
    for service in namespace.list_in_other_stacks::<Object>("Service")? {
        stacks.remove(service.metadata.stack());
    }
    for other_stack in stacks {
        let has_counterpart = |new_claim: &Object| {
            other_claims.iter().any(|claim| {
                claim.metadata.stack() == other_stack
                    && claim.name() == new_claim.name()
                    && claim.metadata.source() == new_claim.metadata.source()
            })
        };
        if new_claims.iter().all(has_counterpart) {
            warn(&format!(
                "the removed stack {other_stack} has volumes of the same names, but this stack starts with new ones; deploy as {other_stack} to use that data"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use podium_compose::names;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn stack_is_closed_until_one_of_its_policies_admits_other_namespaces() {
        let policy = |namespaces: Value| {
            let peer = json!({"podSelector": {"matchLabels": {"shared": "true"}}, "namespaceSelector": namespaces});
            json!({"metadata": {"labels": {names::STACK: "proxy"}}, "spec": {"ingress": [{"from": [peer]}]}})
        };
        let policies = [Value::Null, json!({})].map(|selector| decode(&policy(selector)).unwrap());
        assert_eq!(find_closed_stack(&policies[..1], "shared"), Some("proxy"));
        assert_eq!(find_closed_stack(&policies[..1], "other"), None);
        assert_eq!(find_closed_stack(&policies, "shared"), None);
    }
}
